"""Keep a run from overtaking a step on a thread whose caller was cancelled, as by a race or a `TaskGroup`.

`cancellation.py` does the same for the cancel of a whole run.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakSet

from tallystick.runs.call import Call
from tallystick.runs.changes.candidates import is_of_program
from tallystick.runs.threads import POOL_TASK, AwaitedThread
from tallystick.workflows.cancellation import THREAD_STEPS_S, Cancellation, is_cancel
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.values import Cancelled

_LOOK_AGAIN_S: Final = 0.05


class AbandonedThreads:
    """The steps of one execution that still work on threads, although nothing awaits them any longer."""

    def __init__(self, cancellation: Cancellation, suspension: Suspension) -> None:
        self._cancellation, self._suspension = cancellation, suspension
        self._blocking: dict[Call, AwaitedThread] = {}
        """The blocking steps that are in an attempt, abandoned or not."""
        self._cancelled: set[Call] = set()
        """The async steps that were cancelled while they had work on a thread."""
        self._stopped: Final[WeakSet[AwaitedThread]] = WeakSet()

    def stop_loser(self, call: Call) -> None:
        """Raise `Cancelled` in the first new call that the thread of a race's loser makes after the race's cancel."""
        task = POOL_TASK.get() if call.caller.is_thread and call.has_lost else None
        if task and task.thread.is_abandoned and task.thread not in self._stopped and not call.has_outcome:
            self._stopped.add(task.thread)
            call.contestants[0].loose_ends.warn_of_stopped_thread(call)
            raise Cancelled

    def attempt_begins(self, call: Call) -> None:
        """Record that the function of a step is called."""
        if call.caller.is_thread and (task := POOL_TASK.get()):
            self._blocking[call] = task.thread

    def attempt_ends(self, call: Call) -> None:
        """Record that this function has returned or raised."""
        self._blocking.pop(call, None)

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call. An adapter sees to the threads of its own tools."""
        if is_cancel(error) and self._cancellation.open_job(call.name) and is_of_program(call.caller.scope, call.label):
            self._cancelled.add(call)

    async def wait_before(self, call: Call) -> None:
        """Let a cleanup wait for the abandoned steps, and any other effect for those that are effects too."""
        if not (self._blocking or self._cancelled):
            return
        run = call.caller.scope.run
        until_s = run.loop.time() + THREAD_STEPS_S
        while not self._suspension.over.done() and (earlier := self._still_ahead_of(call)):
            if run.loop.time() < until_s:
                await asyncio.wait([self._suspension.over], timeout=_LOOK_AGAIN_S)
                continue
            self._blocking.pop(earlier, None)
            self._cancelled.discard(earlier)
            run.replay.notes.warn(
                f"{call.label} no longer waits for the cancelled step {earlier.label}, which still works on a thread "
                f"after {THREAD_STEPS_S:g} seconds. Check in which order they have taken effect"
            )

    def _still_ahead_of(self, call: Call) -> Call | None:
        scope, task = call.caller.scope, POOL_TASK.get()
        is_effect, around = scope.run.replay.is_effect, {each.inside for each in scope.chain}
        if call.caller.is_thread and task and task.thread.is_abandoned:
            return None  # Two such threads would wait for each other.
        self._cancelled = {each for each in self._cancelled if self._cancellation.open_job(each.name)}
        abandoned = [*self._cancelled, *(each for each, thread in self._blocking.items() if thread.is_abandoned)]
        is_cleanup = is_cancel(call.caller.handling) or call.has_lost
        ahead = (each for each in abandoned if is_cleanup or (is_effect(call) and is_effect(each)))
        return next((each for each in ahead if each.name not in around), None)
