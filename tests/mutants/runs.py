"""The rules by which a continued run takes the same way. The generated programs of `tests/programs/` need each."""

from __future__ import annotations

from tallystick.runs.child_runs import ChildCall
from tallystick.runs.counts import Counts
from tallystick.runs.identity import ASK
from tallystick.runs.journal import Journal
from tallystick.runs.notes import FAILURE, Notes
from tallystick.runs.retries.failures import Failures
from tallystick.runs.scope import ResultOrder
from tests.mutants.guard import Guard, replaced
from tests.programs.histories import run_seed

_SECOND_WAY = ("outcome", "arguments", "way", "repeat", "alarm", "error")
_get = Notes.get


def _run(seed: int) -> str | None:
    failure = run_seed(seed)
    return None if failure is None else failure.problem


def _without_failures(*, of_questions: bool):
    def get(notes, kind, key):
        note = _get(notes, kind, key)
        return None if note is not None and kind == FAILURE and (note.value["step"] == ASK) == of_questions else note

    return replaced(Notes, "get", get)


async def _nothing(*_):
    pass


GUARDS = (
    Guard("run-failures", _without_failures(of_questions=False), _run, _SECOND_WAY),
    Guard("run-timeouts", _without_failures(of_questions=True), _run, _SECOND_WAY),
    Guard("run-forgetting", replaced(Failures, "forgotten_by", lambda *_: []), _run, ("recovery",)),
    Guard("run-order", replaced(ResultOrder, "wait", _nothing), _run, _SECOND_WAY),
    Guard("run-counts", replaced(Counts, "next", lambda *_: 1), _run, _SECOND_WAY),
    Guard("run-children", replaced(ChildCall, "keep", _nothing), _run, _SECOND_WAY),
)
