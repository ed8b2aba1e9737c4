"""Notice that changed code may have swapped the equal calls of parallel tasks.

Only their order says which stored call is whose, and stored results return in their first order to keep it. A new step
takes its task out of that order. So a call is late if its stored outcome is older than a result that its task has got.
"""

from __future__ import annotations

from typing import Final
from weakref import WeakSet

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.changes.replaced_steps import is_parallel
from tallystick.runs.identity import LIMIT, RECEIVE
from tallystick.runs.lanes import Moment, are_parallel, here
from tallystick.runs.retries.lost_tasks import CLAIM_LABEL
from tallystick.runs.swappable_calls import is_known_by_order
from tallystick.runs.threads import calling_task

_WITH_OWN_OUTCOMES: Final = (RECEIVE, CLAIM_LABEL, "agent.random_id")
"""Unlike a sleep or a read, each of these gives its task something that no other task gets."""


class DelayedTasks:
    """Follows the parallel tasks in one replay of a workflow."""

    def __init__(self) -> None:
        self._delayed: WeakSet[object] = WeakSet()
        self._late: dict[tuple[str, str], Moment] = {}
        """Where a late call was first made, by its digest and that of its other arguments."""

    def call_ends(self, call: Call) -> None:
        """Record that the code gets the outcome of a call."""
        if call.step and not call.has_outcome and _is_followed(call):
            self._delayed.add(calling_task())

    def check(self, call: Call) -> None:
        """Warn if a late call may have got the outcome of this one. `lost_mutex.py` checks the blocks of limits."""
        is_counted = call.label == LIMIT or call.label in _WITH_OWN_OUTCOMES or is_known_by_order(call)
        if not (is_counted and _is_followed(call) and (now := here())):
            return
        key = call.digest, call.given
        if (late := self._late.get(key)) and are_parallel(late, now):
            call.is_overtaken = True
            if call.label != LIMIT:
                _warn(call)
        # With any code, a retry makes new calls in front of those that were stored before it.
        has_place = call.outcome_seq and not call.caller.scope.run.replay.notes.precedes_retry(call.outcome_seq)
        if has_place and (call.after_seq > call.outcome_seq or calling_task() in self._delayed):
            self._late.setdefault(key, now)
            call.is_late = True


def _is_followed(call: Call) -> bool:
    """A race needs no check, since it stores whose calls are whose."""
    scope = call.caller.scope
    return bool(scope.run.workflow) and is_parallel(scope) and not call.contestants


def _warn(call: Call) -> None:
    run = call.caller.scope.run
    run.replay.notes.warn(
        f"two parallel tasks of workflow {run.workflow} make equal calls of {call.label}, and a changed or added step "
        "may have changed their order, so check whether they have swapped their results. Give such calls different "
        "arguments, or start a child run for each task",
        digest_of(["delayed", call.label]),
    )
