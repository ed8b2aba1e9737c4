"""What a workflow adds to each call of its run: the limits, the cancel, the suspension and the output."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from typing import Final, cast

from tallystick._model.json import JSON
from tallystick._util.task_cancels import clear_cancels
from tallystick.errors import QuotaExceeded, Reason, Unavailable, Undecided
from tallystick.runs.call import Call
from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.runs.identity import LIMIT, WAITS
from tallystick.runs.labels import is_of_program
from tallystick.runs.lanes import count_call
from tallystick.runs.previews import with_stored_path
from tallystick.runs.retries.failed_calls import may_undo
from tallystick.runs.retry import exit_as_error, mark_ordinary
from tallystick.runs.scope import Scope
from tallystick.runs.threads import POOL_TASK
from tallystick.v1 import workflow_pb2
from tallystick.workflows.abandoned_threads import AbandonedThreads
from tallystick.workflows.call_order import CallOrder
from tallystick.workflows.cancellation import Cancellation, is_cancel
from tallystick.workflows.code import Code, suspended
from tallystick.workflows.cut_waits import CutWaits
from tallystick.workflows.delays import Delays
from tallystick.workflows.direct_model_calls import DirectModelCalls
from tallystick.workflows.ending import Ending
from tallystick.workflows.failed_cleanups import (
    FailedCleanups,
    check_cancelled_attempt,
    check_cleanup_call,
    is_in_loser,
)
from tallystick.workflows.late_spending import LateSpending
from tallystick.workflows.restores import Restore
from tallystick.workflows.skipped_cleanups import SkippedCleanups
from tallystick.workflows.step_output import StepOutput
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.uncounted_calls import counts_models, watching_calls
from tallystick.workflows.values import Cancelled, Suspended

RUN_CALLS: Final = 10_000
"""Maximum number of calls in one run of a workflow, since each wake-up replays them."""


class WorkflowControl:
    """The `Control` of one execution. `runs/replay.py` says when each method is called."""

    def __init__(
        self,
        stored: workflow_pb2.RunInfo,
        store: WorkflowStore,
        output: StepOutput,
        delays: Delays,
        code: Code,
        suspension: Suspension,
        cancellation: Cancellation,
        cuts: CutWaits | None = None,
        restore: Restore | None = None,
    ) -> None:
        self._stored, self._store, self._output, self._delays = stored, store, output, delays
        self._code, self._suspension, self._cancellation = code, suspension, cancellation
        self._cuts, self._restore = cuts, restore
        self.abandoned: Final = AbandonedThreads(cancellation, suspension)
        self.skipped_cleanups: Final = SkippedCleanups()
        self.failed_cleanups: Final = FailedCleanups()
        self._call_count = 0
        self.late_spending: Final = LateSpending(stored, output, delays)
        self.direct_model_calls: Final = DirectModelCalls(suspension)
        self._late_cancels: dict[Call, asyncio.CancelledError] = {}
        """A step that has returned stores its result before its caller gets the cancel of its task or of a budget."""
        self.ending: Final = Ending(suspension, cancellation, has_budget=bool(stored.budgeted))
        self._order = CallOrder(code)

    @property
    def output(self) -> StepOutput:
        """The output of the steps, for an adapter that has scopes of its own."""
        return self._output

    async def call_begins(self, call: Call) -> None:
        self._count_call(call, 1)
        self.abandoned.call_begins(call)
        await self._suspension.check_not_over()
        main = self._code.main
        if self._cancellation.is_delivered and main is not None and asyncio.current_task() is main:
            if main.cancelling():
                await asyncio.sleep(0)  # A `TaskGroup` that has raised other errors leaves the cancel pending.
            main.uncancel()  # Otherwise `asyncio.timeout` in the cleanup would take its own cancel for this one.
        self._order.check(call)
        if not self._call_count and call.caller.scope.run.replay.has_blocks:
            from tallystick.runs.limits.permits import permits_of

            permits_of(call.caller.scope.run)  # The code may no longer have the block whose permit the run holds.
        self._call_count += call.label != LIMIT
        if self._call_count > RUN_CALLS:
            raise QuotaExceeded(
                f"run {self._stored.id!r} has made {RUN_CALLS} calls, the maximum. "
                "A longer loop starts its successor and returns",
                reason=Reason.RUN_QUOTA,
                metadata={"limit": str(RUN_CALLS)},
            )

    def call_is_identified(self, call: Call) -> None:
        self._cancellation.call_begins(call)

    def cancel_seq(self, call: Call) -> int:
        return self._cancellation.stored_seq(call)

    async def replay_cancel(self, call: Call) -> None:
        await self._cancellation.replay(call)

    async def admit(self, call: Call) -> None:
        if call.caller.scope.inside:
            await self._output.keep_order(call)
        self.abandoned.check(call)
        if not call.has_outcome:
            await self._cancellation.admit(call)
            if may_undo(call) and not self._cancellation.is_delivered:
                await self.abandoned.wait_before(call)
            if self._cuts:
                await self._cuts.withdraw_questions()
            await self.ending.hold(call)
            await self._suspension.before_making(call.caller.scope)
            if self._restore:
                self._restore.call_is_made(call)

    @asynccontextmanager
    async def queueing(self, call: Call, lock: asyncio.Lock) -> AsyncGenerator[None]:
        with self._suspension.queueing() if lock.locked() and not call.caller.scope.inside else nullcontext():
            await lock.acquire()
        try:
            await self._suspension.check_not_over()
            yield
        finally:
            lock.release()

    async def resume_attempts(self, call: Call) -> int:
        if not self._stored.has_run_before:
            return 0
        if self._delays.is_pausing(call):
            await self._wait_for_attempt(call, 0)
            call.has_paused = True
        return self._delays.failed_attempts(call)

    async def wait_for_threads(self, call: Call) -> bool:
        return await self.abandoned.wait_for_earlier(call)

    @contextmanager
    def attempting(self, call: Call) -> Iterator[None]:
        with self.ending.attempting(call), self.abandoned.attempting(call):
            yield

    async def attempt(self, call: Call, scope: Scope, function: Callable[[], Awaitable[JSON]]) -> JSON:
        self.ending.enters(call, scope)
        self.late_spending.admit(scope, call.label)
        if (self._cancellation.is_delivered or call.has_lost) and is_of_program(scope, call.label):
            clear_cancels()  # A library in this step, such as Pydantic AI, would raise the cancel again.
        await self._output.withdraw_interrupted(call)
        self._output.begin_attempt(scope, int(call.found is not None))
        is_parallel = asyncio.current_task() is not self._code.main  # `Code` guards the function's own task.
        is_cleanup = self._cancellation.is_delivered or is_in_loser(scope)
        is_outermost = not (call.caller.scope.inside or FRAMEWORK_LOOPS.get())  # Other steps are already watched.
        has_budget = is_outermost and counts_models(self._stored.budgeted) and is_of_program(scope, call.label)
        try:
            with (
                self._suspension.in_step(scope, is_thread=call.caller.is_thread),
                self.in_users_code(),
                exit_as_error(call.label) if is_parallel else nullcontext(),
                watching_calls(scope, f"step {call.label}", has_budget=has_budget),
            ):
                result = await function()
        except Exception as error:
            if not is_cleanup and (self._cancellation.is_delivered or is_in_loser(scope)):
                check_cancelled_attempt(scope, call.label, error)
            raise
        finally:
            await self._suspension.check_not_held(scope)
        try:
            await self._output.flush(scope)
            await scope.run.replay.notes.write()
        except asyncio.CancelledError as cancel:
            if self._suspension.over.done() or (self._cancellation.is_delivered and not self._stored.budgeted):
                raise
            self._late_cancels[call] = cancel  # A sibling's error or the step's own usage can cause it.
            await self._output.flush(scope)
            await scope.run.replay.notes.write()
        await self._suspension.check_not_over()
        return result

    async def pause(self, call: Call, failed: int, error: str, pause_s: float) -> None:
        if cancel := self._late_cancels.pop(call, None):
            raise cancel
        error = with_stored_path(error, self._store.calls.runtime.stored_path)
        await self._delays.store_pause(call, failed, error, pause_s)
        await self._wait_for_attempt(call, pause_s)

    async def call_was_made(self, call: Call, error: BaseException | None) -> None:
        cancel = self._late_cancels.pop(call, None)
        if isinstance(error, Suspended) and not self._suspension.over.done():
            await self.ending.hold(call)
        if isinstance(error, Unavailable | Undecided) and self._store.calls.is_source_of(error) is False:
            mark_ordinary(error)
        self._suspension.raise_if_lost(error)
        if cancel and isinstance(error, Exception | None):
            raise cancel
        if isinstance(error, Exception):
            await self._output.withdraw(call)
        if isinstance(error, Exception | None):
            await self._cancellation.note_outcome(call)
        elif isinstance(error, asyncio.CancelledError) and call.label not in WAITS:
            self._output.was_cancelled(call)
            self._cancellation.note_if_own(call, error)

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        if call.failure is not None and isinstance(error, Unavailable | Undecided):
            mark_ordinary(error)  # No other outage is stored.
        try:
            self._suspension.raise_if_lost(error)  # The look-up may have failed.
            if is_cancel(error):
                self._cancellation.note_cancel(call)
            if error is None:
                self.skipped_cleanups.call_returns(call)
            elif self._is_final_cancel(error):
                self.skipped_cleanups.call_is_cancelled(call, error, may_undo=may_undo(call))
            if call.caller.handling is not None and may_undo(call) and not self._suspension.over.done():
                check_cleanup_call(call, error, is_run_cancelled=self._cancellation.is_delivered)
                # In the function's own task or thread, only its code can have dropped an error.
                is_parallel = (
                    POOL_TASK.get() if call.caller.is_thread else asyncio.current_task() is not self._code.main
                )
                if self._cancellation.is_delivered and is_parallel:
                    self.failed_cleanups.call_ends(call, error)
        finally:
            self.abandoned.call_ends(call, error)
            self._cancellation.call_ends(call, error)
            self._count_call(call, -1)

    def _is_final_cancel(self, error: BaseException) -> bool:
        """Return whether an error is the run's cancel or that of a thread, and not part of a suspension."""
        is_final = isinstance(error, Cancelled) or (is_cancel(error) and self._cancellation.is_delivered)
        return is_final and not self._suspension.over.done()

    def _count_call(self, call: Call, change: int) -> None:
        self.direct_model_calls.check_captured(call.caller.scope)
        self._suspension.count_call(call.caller.scope, change)
        if call.caller.scope.inside:  # `Code` counts those outside steps.
            count_call(change)

    @asynccontextmanager
    async def calling(self, scope: Scope) -> AsyncGenerator[None]:
        with self._suspension.calling(scope):
            await self._suspension.check_not_held(scope)
            await self._suspension.check_not_over()
            yield

    def open_calls(self, scope: Scope) -> int:
        return scope.open_calls if scope.inside else self._suspension.calls

    async def check_not_over(self) -> None:
        await self._suspension.check_not_over()

    def unwinding(self) -> BaseException:
        return suspended()

    def is_cut(self, call: Call) -> bool:
        return not self._suspension.over.done() and self._cancellation.is_cut(call)

    def replays_cancel(self, label: str) -> bool:
        return self._cancellation.is_delivered or label in WAITS or label in self._cancellation.own_errors

    def emit(self, scope: Scope, kind: workflow_pb2.OutputKind.ValueType, value: object) -> None:
        """Add an event to the output. Any thread may call this."""
        if self._suspension.over.done() and not scope.run.has_ended:
            raise Suspended
        if kind != workflow_pb2.OUTPUT_KIND_USAGE or not scope.inside or self._suspension.over.done():
            scope.run.check_running()  # The run's end waits for a step on a thread, and counts its usage.
        if kind == workflow_pb2.OUTPUT_KIND_VALUE and scope.inside:
            self._cancellation.raise_in_thread(scope.inside)
        self._output.add(scope, kind, value)
        is_new_cleanup = self._cancellation.is_delivered and not self._cancellation.is_replaying
        if kind == workflow_pb2.OUTPUT_KIND_USAGE and (scope.inside or is_new_cleanup):  # Replays repeat other reports.
            self.late_spending.report(scope, cast("dict[str, float]", value))

    @contextmanager
    def in_users_code(self) -> Iterator[None]:
        """Let an outage in the block count as an ordinary error, unless it is one of the run's own store."""
        try:
            yield
        except (Unavailable, Undecided) as error:
            if not (self._store.calls.closed or self._store.calls.is_source_of(error)):
                mark_ordinary(error)
            raise

    async def _wait_for_attempt(self, call: Call, pause_s: float) -> None:
        self._cancellation.rests(call)
        await self._delays.wait(call, pause_s)
        if call.caller.is_thread:
            await self._cancellation.admit(call)
