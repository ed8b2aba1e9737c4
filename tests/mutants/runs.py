"""The rules by which a continued run takes the same way. The generated programs of `tests/programs/` need each."""

from __future__ import annotations

from tallystick.runs.call_identity.counts import Counts
from tallystick.runs.call_identity.identity import ASK
from tallystick.runs.child_runs import ChildCall
from tallystick.runs.journal import Journal
from tallystick.runs.notes import FAILURE, Notes
from tallystick.runs.replay import Replay
from tallystick.runs.retries.failures import Failures
from tallystick.runs.scope import ResultOrder
from tests.mutants.guard import Guard, replaced
from tests.programs.histories import run_seed
from tests.programs.program import block_of

_SECOND_WAY = ("outcome", "arguments", "way", "repeat", "alarm", "error")
_get = Notes.get


def _in(history: str, *statements):
    """Return a run that gives one program one history, in the world of a seed."""

    def run(seed: int) -> str | None:
        failure = run_seed(seed, [history], block_of(*statements))
        return None if failure is None else failure.problem

    return run


def _without_failures(*, of_questions: bool):
    def get(notes, kind, key):
        note = _get(notes, kind, key)
        return None if note is not None and kind == FAILURE and (note.value["step"] == ASK) == of_questions else note

    return replaced(Notes, "get", get)


async def _nothing(*_):
    pass


async def _always(*_):
    return True


_FALLBACK = _in("late", ("try", ["plain", "ask_with_timeout"], ["keyed"]))
_WAIT = _in("late", ("wait", ["plain"], ["plain"], ["keyed"], ["keyed"]))
_CUT = _in("late", ("wait_for", ["stalled"], ["keyed"]))
_EFFECTS = ("plain", "keyed", "plain")

GUARDS = (
    Guard("run-failures", _without_failures(of_questions=False), _FALLBACK, _SECOND_WAY),
    Guard("run-timeouts", _without_failures(of_questions=True), _FALLBACK, _SECOND_WAY),
    Guard(
        "run-forgetting",
        replaced(Failures, "forgotten_by", lambda *_, **__: []),
        _in("recovered", *_EFFECTS),
        ("recovery",),
    ),
    Guard("run-order", replaced(ResultOrder, "wait", _nothing), _WAIT, _SECOND_WAY),
    Guard("run-first-order", replaced(Replay, "_return_in_order", _nothing), _WAIT, _SECOND_WAY),
    Guard("run-counts", replaced(Counts, "next", lambda *_: 1), _in("late", *_EFFECTS), _SECOND_WAY),
    Guard("run-children", replaced(ChildCall, "keep", _nothing), _in("late", ("child", ["plain"])), _SECOND_WAY),
    Guard("run-history-first", replaced(Journal, "turn", _nothing), _in("changed", *_EFFECTS), ("repeat",)),
    Guard("run-cuts", replaced(Journal, "call_is_cut", lambda *_: None), _CUT, _SECOND_WAY),
    Guard("run-patched", replaced(Journal, "patched", _always), _in("patched", *_EFFECTS), ("alarm",)),
)
