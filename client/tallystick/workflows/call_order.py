"""Notice equal calls of parallel tasks or threads. They differ only in their order, which a replay may change."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final
from weakref import WeakSet

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import ASK, EDIT_CONTEXT, LIMIT, READ_CONTEXT, RECEIVE, SLEEP, call_name
from tallystick.runs.call_identity.swappable_calls import is_known_by_order, swap_problem, warn_of_swap
from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.runs.notes import DIVERGED
from tallystick.runs.races.contestants import contestants_in, contestants_of
from tallystick.runs.races.first import FIRST
from tallystick.runs.scope import write_notes_beside
from tallystick.runs.threads import POOL_TASK
from tallystick.workflows.code import Code

_SURVEYS_AT_ONCE: Final = 16
"""Further blocks in one iteration of the event loop share a survey, so that a large `gather` doesn't stall the loop."""

_COUNTED: Final = frozenset(
    {RECEIVE, SLEEP, FIRST, "agent.now", "agent.random_id", "agent.read", EDIT_CONTEXT, READ_CONTEXT}
)
"""Equal calls of these have different outcomes, and only their order says which one is whose."""
_REMEDIES: Final = {
    RECEIVE: "Call it in one of them",
    "agent.read": "Call it in one of them",
    LIMIT: "Put the sleeps and threads that come before the block into steps",
}
"""What to do about a refusal, for the calls that no `key` can set apart."""


class CallOrder:
    """Checks the calls of one execution."""

    def __init__(self, code: Code) -> None:
        self._code = code
        self._overtaken: dict[str, WeakSet[object]] = {}
        """By the digest of a counted call, the tasks and threads that it may have overtaken."""
        self._entering: list[str] = []

    def check(self, call: Call) -> None:
        """Refuse a call, or warn of it, if an equal one has come first by chance."""
        if call.label in _COUNTED or call.is_exclusive:
            if not call.caller.scope.inside:
                self._check_counted(call)
        elif is_known_by_order(call):
            self._check_step_or_question(call)

    def _check_step_or_question(self, call: Call) -> None:
        """A survey for each step would cost too much, so these are compared by their lanes."""
        replay = call.caller.scope.run.replay
        swappable = replay.swappable
        if FRAMEWORK_LOOPS.get() or (replay.has_races and contestants_in(call.caller.scope)):
            swappable.check_replayed(call)
            return
        is_swappable = swappable.add(call)
        if (is_swappable and _may_refuse(call)) or (DIVERGED in replay.notes.kinds and self._was_refused(call)):
            raise self._refusal(call)
        if is_swappable:
            warn_of_swap(call)

    def _check_counted(self, call: Call) -> None:
        own: object = POOL_TASK.get() or asyncio.current_task()
        if own in self._overtaken.get(call.digest, ()) or self._was_refused(call):
            remedy = _REMEDIES.get(call.label, "Give each a `key`")
            raise self._refusal(call, f"{remedy}, or move it into a step with arguments")
        others: list[object] = [each for each in list(call.caller.scope.run.threads) if each is not self._code]
        if not self._code.is_blocking and own is not self._code.main:
            if call.is_exclusive:
                self._entering.append(call.digest)
            if not call.is_exclusive or len(self._entering) <= _SURVEYS_AT_ONCE:
                others += (waiting := self._code.survey().left_to_chance())
                if call.is_exclusive and len(self._entering) == 1:
                    asyncio.get_running_loop().call_soon(self._survey_for_blocks, waiting)
        callers = [each.caller for each in contestants_of(call.caller.scope, own)]  # They wait for this task's end.
        self._overtake(call.digest, [each for each in others if each is not own and each not in callers])

    def _survey_for_blocks(self, waited_before: Sequence[object]) -> None:
        """Make the shared survey. It runs before any task that was waiting while those blocks were entered."""
        digests, self._entering = set(self._entering[_SURVEYS_AT_ONCE:]), []
        waiting = [*waited_before, *self._code.survey().left_to_chance()] if digests else []
        for digest in digests:
            self._overtake(digest, waiting)

    def _overtake(self, digest: str, others: Sequence[object]) -> None:
        if others:
            self._overtaken.setdefault(digest, WeakSet()).update(others)

    def _refusal(self, call: Call, remedy: str = "") -> Invalid:
        """The run may be suspended before the error ends it, so a warning shows it, and keeps it for the replay."""
        run, problem = call.caller.scope.run, swap_problem(call, remedy)
        call.caller.scope.record_call(_next_name(call))  # In a replay, the rival that has made it is refused too.
        run.replay.notes.warn(problem, _refusal_key(call), code=WarningCode.CALL_ORDER)
        write_notes_beside(run)
        return Invalid(problem)

    def _was_refused(self, call: Call) -> bool:
        """Return whether a parallel call equals a refused one. In a replay, it could get the outcome of its rival."""
        notes = call.caller.scope.run.replay.notes
        is_main = not POOL_TASK.get() and (self._code.is_blocking or asyncio.current_task() is self._code.main)
        return not is_main and notes.has_any(DIVERGED) and notes.get(DIVERGED, _refusal_key(call)) is not None


def _may_refuse(call: Call) -> bool:
    """A new question or effect is refused, unless that may be a cleanup."""
    replay = call.caller.scope.run.replay
    matters = call.label == ASK or replay.is_effect(call)
    return matters and call.caller.handling is None and not replay.stored.find(_next_name(call))


def _next_name(call: Call) -> str:
    scope = call.caller.scope
    return call_name(scope.run.replay.run_name, call.label, call.digest, scope.counts.lowest_free(call.digest))


def _refusal_key(call: Call) -> str:
    return digest_of(["refused as swappable", call.digest, call.given, call.caller.scope.run.replay.retries])
