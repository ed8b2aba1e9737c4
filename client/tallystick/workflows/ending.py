"""Keeps a run from ending while one of its steps is in an attempt, as the siblings of a failed step in `gather` are.

Once the function has ended, the run stops as it does for a worker that stops. The attempts in progress finish, with
their inner calls, and nothing else begins. The other calls are held until the run has ended, since an error would make
their code take another way, which a retry could then find stored.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from tallystick._warnings import WarningCode
from tallystick.runs.call import Call
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.code import suspended
from tallystick.workflows.suspension import Suspension, Wait, only_waits
from tallystick.workflows.values import Suspended

LAST_ATTEMPTS_S: Final = 600.0
"""How long a run whose function has ended waits for the steps that are still in an attempt."""

_LOOK_AGAIN_S: Final = 0.1


class Ending:
    """The attempts in progress of one execution, each from before its begin until its outcome is stored."""

    def __init__(self, suspension: Suspension, cancellation: Cancellation, *, has_budget: bool) -> None:
        self._suspension, self._cancellation, self._has_budget = suspension, cancellation, has_budget
        self._tasks: dict[Call, Any] = {}
        """The task of each attempt."""
        self.scopes: dict[Call, Scope] = {}
        """The scope of each attempt whose function has been called."""
        self._cancelled: set[asyncio.Task[Any]] = set()
        self._has_returned = self._continues = False

    def attempt_begins(self, call: Call) -> None:
        """Count an attempt that `check` has let pass."""
        self._tasks[call] = asyncio.current_task()

    def attempt_ends(self, call: Call) -> None:
        del self._tasks[call]
        self.scopes.pop(call, None)

    def enters(self, call: Call, scope: Scope) -> None:
        """Record the scope in which the function of an attempt makes its calls."""
        self.scopes[call] = scope

    def check(self, call: Call) -> None:
        """Raise `Suspended` in a call that may not continue, so that it frees its permits and locks before `hold`."""
        if self._is_left(call):
            raise Suspended

    async def hold(self, call: Call) -> None:
        """Keep a call that may not continue from returning, and raise `Suspended` in the end."""
        if not self._is_left(call):
            return
        scope = call.caller.scope
        self._cancellation.rests(call)
        if self._has_returned and call.does_work and not scope.inside:
            warn_once(
                f"workflow {scope.run.workflow} has returned before its call of {call.label} was finished, so that "
                "call is dropped. Await or cancel its tasks before it returns",
                code=WarningCode.CALL_DROPPED,
            )
        if not scope.inside:  # Otherwise it may be on a thread for which the end waits.
            await self._suspension.before_making(scope)
        raise suspended()

    def begin(self, *, has_returned: bool, continues: bool) -> None:
        """Call this when the function has ended. The run's calls leave their queues, and take no more messages."""
        self._has_returned, self._continues = has_returned, continues
        self._suspension.wind_down()
        if self._suspension.waits:
            self._suspension.interrupt(Suspended(), self._takes_from_others)
        if self._cancellation.is_wanted and not self._cancellation.is_delivered:
            self.cancel()

    def cancel(self) -> None:
        """Cancel the async steps that are at work, once each, since no cancel reaches them through the function."""
        for call, task in self._tasks.items():
            if not (call.caller.is_thread or call.has_returned or task in self._cancelled or self._is_nested(call)):
                self._cancelled.add(task)
                task.cancel()

    async def wait(self, scope: Scope, ended_s: float) -> None:
        """Wait for the attempts that do more than wait. `ended_s` is the loop's time at the function's end."""
        over = self._suspension.over
        if self._has_returned and not (self._continues or self._has_budget or scope.run.replay.permits):
            return  # Nothing counts, repeats or follows its steps. One may be endless, as a heartbeat is.
        while not over.done() and (call := next(filter(self._is_at_work, self._tasks), None)):
            if scope.run.loop.time() >= ended_s + LAST_ATTEMPTS_S:
                scope.run.replay.notes.warn(
                    f"workflow {scope.run.workflow} has stopped waiting for step {call.label} {LAST_ATTEMPTS_S:g} "
                    "seconds after its function had ended, so that step's result and usage may be missing. Check its "
                    "effect, and await or cancel the function's tasks, as asyncio.TaskGroup does",
                    code=WarningCode.WORK_OUTLASTED,
                )
                self.cancel()
                return
            await asyncio.wait([over], timeout=_LOOK_AGAIN_S)

    def _is_at_work(self, call: Call) -> bool:
        if call.has_returned or (scope := self.scopes.get(call)) is None:
            return True
        # A graph stops before its next nodes, and only the counts of the whole run show that.
        return not (only_waits(scope, list(self._suspension.waits)) or (scope.may_suspend and self._suspension.rests))

    def _is_nested(self, call: Call) -> bool:
        scope = call.caller.scope
        return bool(scope.inside) and not set(scope.chain).isdisjoint(self.scopes.values())

    def _is_left(self, call: Call) -> bool:
        return self._suspension.is_ending and not self._is_nested(call)

    def _takes_from_others(self, wait: Wait) -> bool:
        is_left = self._is_left(wait.inner_call) if wait.inner_call else not wait.is_inside
        return is_left and (wait.is_at_limit or wait.wants_message)
