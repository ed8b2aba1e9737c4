"""Lets all tasks of a replay come back to the waits in which the run was suspended, before one of those waits ends.

A changed step delays its task. If another task continued meanwhile, it could cancel that one in front of the `try`
block in which it had waited, and so skip its cleanup. The contestants of `Agent.first` aren't held back, since that
could let one of them act after its deadline.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

from tallystick.runs.call import Call
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.identity import EVENT_WAITS
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.cancellation import SLOW_REPLAY_S, Cancellation
from tallystick.workflows.suspension import Suspension

_LOOK_AGAIN_S: Final = 0.05


class CatchUp:
    """Holds back the waits of one execution while changed steps are at work, for at most `SLOW_REPLAY_S`."""

    def __init__(self, cancellation: Cancellation, suspension: Suspension) -> None:
        self._cancellation, self._progress, self._suspension = cancellation, cancellation.progress, suspension
        self._watching: asyncio.Task[None] | None = None

    async def hold(self, call: Call) -> None:
        """Take a call that has no stored outcome, and return when it may be made."""
        if call.label not in EVENT_WAITS or call.all_contestants or call.caller.is_thread or is_dry_run():
            return
        if self._cancellation.is_wanted or not self._progress.has_waited_beside_others(call):
            return
        if self._watching is None:
            with outside_runs():
                self._watching = asyncio.create_task(self._watch(call.caller.scope))
        if not self._watching.done():
            await asyncio.wait([self._watching])

    async def _watch(self, scope: Scope) -> None:
        until_s, suspension = scope.run.loop.time() + SLOW_REPLAY_S, self._suspension
        while scope.run.loop.time() < until_s and not (suspension.over.done() or suspension.is_handed_back):
            await scope.order.wait(math.inf)  # By then, each task has got its stored results.
            if not (self._has_working_step() and self._progress.misses_wait()):
                return
            await asyncio.wait([suspension.over], timeout=_LOOK_AGAIN_S)

    def _has_working_step(self) -> bool:
        """A step that waits, as for a permit or an answer, may need the tasks that are held back."""
        waiting = self._cancellation.waiting_calls()
        return any(each.step and key not in waiting for key, each in self._progress.open.items())
