"""Keep a run from overtaking a step or a tool on a thread whose caller was cancelled, as by a race or a `TaskGroup`.

`cancellation.py` does the same for the cancel of a whole run.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from tallystick._warnings import WarningCode
from tallystick.errors import Conflict, Reason
from tallystick.runs.call import Call
from tallystick.runs.call_identity.labels import is_of_program, is_write
from tallystick.runs.races.loose_ends import warn_of_skipped_cleanup
from tallystick.runs.refusals import refuse
from tallystick.runs.scope import Scope
from tallystick.runs.threads import POOL_TASK, AwaitedThread
from tallystick.workflows.cancellation import THREAD_STEPS_S, Cancellation, is_cancel
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.values import Cancelled

_LOOK_AGAIN_S: Final = 0.05


class _Tool(NamedTuple):
    """A tool or a graph's task that was cut off. `step` is the name of the step that has started its threads."""

    scope: Scope
    label: str
    step: str


class AbandonedThreads:
    """The steps of one execution that still work on threads, although nothing awaits them any longer."""

    def __init__(self, cancellation: Cancellation, suspension: Suspension) -> None:
        self._cancellation, self._suspension = cancellation, suspension
        self._blocking: dict[Call, AwaitedThread] = {}
        """The blocking steps that are in an attempt, abandoned or not."""
        self._cancelled: set[Call] = set()
        """The async steps that were cancelled while they had work on a thread."""
        self._failed: set[Call] = set()
        """The steps that have ended without a result while they had such work, cancelled or not."""
        self._tools: set[_Tool] = set()
        self._awaited: set[Call] = set()
        """The calls in progress on threads that weren't abandoned when those calls began."""

    def call_begins(self, call: Call) -> None:
        """Record a call. It may be the cleanup of a thread that is already abandoned."""
        if call.caller.is_thread and not _is_abandoned(call):
            self._awaited.add(call)

    def check(self, call: Call) -> None:
        """Raise `Cancelled` in a call that was abandoned outside an attempt. Warn of an effect that began later."""
        scope, replay = call.caller.scope, call.caller.scope.run.replay
        if call.has_outcome or not _is_abandoned(call) or (scope.inside and not call.has_lost):
            return
        if scope.run.cancels.has_reached(POOL_TASK.get()):
            return  # The run's own cancel must not come twice.
        was_interrupted = replay.was_interrupted(call) and not call.attempts
        if was_interrupted:
            warn_of_skipped_cleanup(call, "a thread")
        if was_interrupted or call in self._awaited:
            raise Cancelled
        if replay.is_effect(call) and call.caller.handling is None:
            replay.notes.warn(
                f"a thread has called {call.label} after the wait for it was cancelled, since nothing can "
                "stop a thread. Unless that call is its cleanup, check the effect, and use a separate "
                "asyncio.to_thread for each step",
                code=WarningCode.WORK_OUTLASTED,
            )

    def attempt_begins(self, call: Call) -> None:
        """Record an attempt on a thread. That may have been abandoned during a pause or the wait for a permit."""
        self.check(call)
        if task := POOL_TASK.get():
            self._blocking[call] = task.thread

    def attempt_ends(self, call: Call) -> None:
        self._blocking.pop(call, None)

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call. An adapter reports its own tools with `add_tool`."""
        self._awaited.discard(call)
        if error is not None and self._cancellation.open_job(call.name):
            self._failed.add(call)
        if is_cancel(error) and self._cancellation.open_job(call.name) and is_of_program(call.caller.scope, call.label):
            self._cancelled.add(call)

    def add_tool(self, scope: Scope, label: str, step: str) -> None:
        """Record that a tool was cut off. It is waited for only once it has begun an effect, so that deadlines hold."""
        if self._cancellation.open_job(step):
            self._tools.add(_Tool(scope, label, step))

    async def wait_for_earlier(self, call: Call) -> bool:
        """Wait for the threads of a step's earlier attempts and of equal failed calls. Return whether they've ended."""
        if self._failed:
            self._failed = {each for each in self._failed if self._cancellation.open_job(each.name)}
        for name in [call.name, *(each.name for each in self._failed if each.digest == call.digest)]:
            if self._cancellation.open_job(name) and call.runs_program:
                await self._cancellation.wait_for_jobs(name)
                await self._suspension.check_not_over()
                if self._cancellation.open_job(name):
                    return False
        return True

    async def wait_before(self, call: Call) -> None:
        """Let a cleanup wait for the abandoned steps, and any other effect for those that are effects too."""
        if not (self._blocking or self._cancelled or self._tools):
            return
        run = call.caller.scope.run
        until_s = run.loop.time() + THREAD_STEPS_S
        while not self._suspension.over.done() and (earlier := self._still_ahead_of(call) or self._tool_ahead_of(call)):
            if run.loop.time() >= until_s:
                problem = Conflict(
                    f"{call.label} is refused, since the cancelled step {earlier.label} still works on a thread after "
                    f"{THREAD_STEPS_S:g} seconds, and could take effect after it",
                    reason=Reason.RUN_CONFLICT,
                    metadata={"step": earlier.label},
                    advice="Retry the run once that thread has ended, and give the call on that thread a timeout.",
                )
                await refuse(call.caller.scope, problem)
            await asyncio.wait([self._suspension.over], timeout=_LOOK_AGAIN_S)

    def _still_ahead_of(self, call: Call) -> Call | None:
        scope = call.caller.scope
        is_effect, around = scope.run.replay.is_effect, {each.inside for each in scope.chain}
        if _is_abandoned(call):
            return None  # Two such threads would wait for each other.
        self._cancelled = {each for each in self._cancelled if self._cancellation.open_job(each.name)}
        abandoned = [*self._cancelled, *(each for each, thread in self._blocking.items() if thread.is_abandoned)]
        is_cleanup = is_cancel(call.caller.handling) or call.has_lost
        ahead = (each for each in abandoned if is_cleanup or (is_effect(call) and is_effect(each)))
        return next((each for each in ahead if each.name not in around), None)

    def _tool_ahead_of(self, call: Call) -> _Tool | None:
        scope = call.caller.scope
        self._tools = {each for each in self._tools if self._cancellation.open_job(each.step)}
        around = {each.inside for each in scope.chain}
        if any(each.step in around for each in self._tools) or _is_abandoned(call):
            return None  # Two such tools would wait for each other.
        is_cleanup = is_cancel(call.caller.handling) or call.has_lost
        is_own = is_of_program(scope, call.label) or is_write(call.label)  # The adapter has to save the cut turn.
        if not (is_own and (is_cleanup or scope.run.replay.is_effect(call))):
            return None
        return next((each for each in self._tools if each.scope.has_effect), None)


def _is_abandoned(call: Call) -> bool:
    return call.caller.is_thread and (task := POOL_TASK.get()) is not None and task.thread.is_abandoned
