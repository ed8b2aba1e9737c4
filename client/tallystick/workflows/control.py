"""What a workflow adds to each call of its run: the limits, the cancel, the suspension and the output."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from functools import partial
from typing import Final, Protocol, cast

from tallystick._model.json import JSON
from tallystick._util.blocks import within
from tallystick._util.lazy import lazy
from tallystick._util.task_cancels import clear_cancels
from tallystick.errors import QuotaExceeded, Reason, Unavailable, Undecided
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import LIMIT, WAITS
from tallystick.runs.call_identity.labels import is_of_program
from tallystick.runs.call_identity.lanes import count_call
from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.runs.notes import BEGUN
from tallystick.runs.previews import with_stored_path
from tallystick.runs.retries.failed_calls import may_undo
from tallystick.runs.retry import exit_as_error, mark_ordinary
from tallystick.runs.run import Run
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


class Parts(Protocol):
    """The parts of an execution. Some are created when they are first used."""

    @property
    def run(self) -> Run: ...
    @property
    def store(self) -> WorkflowStore: ...
    @property
    def suspension(self) -> Suspension: ...
    @property
    def cancellation(self) -> Cancellation: ...
    @property
    def step_output(self) -> StepOutput: ...
    @property
    def delays(self) -> Delays: ...
    @property
    def cuts(self) -> CutWaits: ...
    @property
    def restore(self) -> Restore: ...


class WorkflowControl:
    """The `Control` of one execution. `runs/replay.py` says when each method is called.

    Attributes:
        output: that of the steps, for an adapter that has scopes of its own.
        makes_calls: False if the execution only checks the code.
    """

    makes_calls = True

    def __init__(self, execution: Parts, stored: workflow_pb2.RunInfo, code: Code) -> None:
        self._execution, self._stored, self._store, self._code = execution, stored, execution.store, code
        self._suspension, self._cancellation = execution.suspension, execution.cancellation
        self._notes = execution.run.replay.notes
        self.output: Final[StepOutput] = execution.step_output
        self.skipped_cleanups: Final = SkippedCleanups()
        self.failed_cleanups: Final = FailedCleanups()
        self._call_count = 0
        self._has_budget = bool(stored.budgeted)
        self.direct_model_calls: Final = DirectModelCalls(self._suspension)
        self._late_cancels: dict[Call, asyncio.CancelledError] = {}
        """A step that has returned stores its result before its caller gets the cancel of its task or of a budget."""
        self.ending: Final = Ending(self._suspension, self._cancellation, has_budget=self._has_budget)
        self._order = CallOrder(code)

    @lazy
    def abandoned(self) -> AbandonedThreads:
        return AbandonedThreads(self._cancellation, self._suspension)

    @lazy
    def late_spending(self) -> LateSpending:
        return LateSpending(self._stored, self.output, self._execution.delays)

    async def call_begins(self, call: Call) -> None:
        self._count_call(call.caller.scope, 1)
        if call.caller.is_thread:
            self._cancellation.has_threads = True
            self.abandoned.call_begins(call)
        if self._suspension.is_stopping:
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
                "A longer loop calls agent.continue_as from time to time",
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
        scope, cancellation = call.caller.scope, self._cancellation
        if scope.inside:
            await self.output.keep_order(call)
        if call.caller.is_thread:
            self.abandoned.check(call)
        if call.has_outcome:
            return
        await cancellation.admit(call)
        if cancellation.has_threads and may_undo(call) and not cancellation.is_delivered:
            await self.abandoned.wait_before(call)
        if self.makes_calls and BEGUN in self._notes.kinds:
            await self._execution.cuts.withdraw_questions()
        if self._suspension.is_stopping:
            await self.ending.hold(call)
            await self._suspension.before_making(scope)
        if self.makes_calls and self._execution.restore.concerns_run:
            self._execution.restore.call_is_made(call)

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
        if self._execution.delays.is_pausing(call):
            await self._wait_for_attempt(call, 0)
            call.has_paused = True
        return self._execution.delays.failed_attempts(call)

    async def wait_for_threads(self, call: Call) -> bool:
        return not self._cancellation.has_threads or await self.abandoned.wait_for_earlier(call)

    def attempt_begins(self, call: Call) -> None:
        if self._suspension.is_ending:
            self.ending.check(call)
        if call.caller.is_thread:
            self.abandoned.attempt_begins(call)
        self.ending.attempt_begins(call)

    def attempt_ends(self, call: Call) -> None:
        if call.caller.is_thread:
            self.abandoned.attempt_ends(call)
        self.ending.attempt_ends(call)

    async def attempt(self, call: Call, scope: Scope, function: Callable[[], Awaitable[JSON]]) -> JSON:
        cancellation, suspension, output = self._cancellation, self._suspension, self.output
        self.ending.enters(call, scope)
        if self._has_budget or cancellation.is_wanted:
            self.late_spending.admit(scope, call.label)
        if (cancellation.is_delivered or (call.contestants and call.has_lost)) and is_of_program(scope, call.label):
            clear_cancels()  # A library in this step, such as Pydantic AI, would raise the cancel again.
        if self._stored.outputs > self._stored.link.outputs:
            await output.withdraw_interrupted(call)
        output.begin_attempt(scope, int(call.found is not None))
        is_cleanup = cancellation.is_delivered or (scope.run.replay.has_races and is_in_loser(scope))
        try:
            result = await suspension.in_step(
                scope, self._guarded(call, scope, function), is_thread=call.caller.is_thread
            )
        except Exception as error:
            self._mark_if_ordinary(error)
            if not is_cleanup and (cancellation.is_delivered or is_in_loser(scope)):
                check_cancelled_attempt(scope, call.label, error)
            raise
        finally:
            if suspension.is_stopping:
                await suspension.check_not_held(scope)
        try:
            await output.flush(scope)
            if self._notes.unwritten:
                await self._notes.write()
        except asyncio.CancelledError as cancel:
            if suspension.over.done() or (cancellation.is_delivered and not self._has_budget):
                raise
            self._late_cancels[call] = cancel  # A sibling's error or the step's own usage can cause it.
            await output.flush(scope)
            await self._notes.write()
        if suspension.is_stopping:
            await suspension.check_not_over()
        return result

    def _guarded(
        self, call: Call, scope: Scope, function: Callable[[], Awaitable[JSON]]
    ) -> Callable[[], Awaitable[JSON]]:
        """Return the function of a step within the checks that apply to it."""
        is_outermost = not (call.caller.scope.inside or FRAMEWORK_LOOPS.get())  # Other steps are already watched.
        has_budget = self._has_budget and is_outermost and counts_models(self._stored.budgeted)
        if has_budget and is_of_program(scope, call.label):
            function = partial(within, watching_calls(scope, f"step {call.label}", has_budget=True), function)
        if asyncio.current_task() is not self._code.main:  # `Code` guards the function's own task.
            function = partial(within, exit_as_error(call.label), function)
        return function

    async def pause(self, call: Call, failed: int, error: str, pause_s: float) -> None:
        if cancel := self._late_cancels.pop(call, None):
            raise cancel
        error = with_stored_path(error, self._store.calls.runtime.stored_path)
        await self._execution.delays.store_pause(call, failed, error, pause_s)
        await self._wait_for_attempt(call, pause_s)

    async def call_was_made(self, call: Call, error: BaseException | None) -> None:
        cancel = self._late_cancels.pop(call, None)
        if error is None and cancel is None and not self._cancellation.is_wanted:
            return
        if isinstance(error, Suspended) and not self._suspension.over.done():
            await self.ending.hold(call)
        if isinstance(error, Unavailable | Undecided) and self._store.calls.is_source_of(error) is False:
            mark_ordinary(error)
        self._suspension.raise_if_lost(error)
        if cancel and isinstance(error, Exception | None):
            raise cancel
        if isinstance(error, Exception):
            await self.output.withdraw(call)
        if isinstance(error, Exception | None):
            await self._cancellation.note_outcome(call)
        elif isinstance(error, asyncio.CancelledError) and call.label not in WAITS:
            self.output.was_cancelled(call)
            self._cancellation.note_if_own(call, error)

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        if call.failure is not None and isinstance(error, Unavailable | Undecided):
            mark_ordinary(error)  # No other outage is stored.
        try:
            if error is None:
                self.skipped_cleanups.call_returns(call)
            else:
                self._suspension.raise_if_lost(error)  # The look-up may have failed.
                if is_cancel(error):
                    self._cancellation.note_cancel(call)
                if self._is_final_cancel(error):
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
            if self._cancellation.has_threads:
                self.abandoned.call_ends(call, error)
            self._cancellation.call_ends(call, error)
            self._count_call(call.caller.scope, -1)

    def _is_final_cancel(self, error: BaseException) -> bool:
        """Return whether an error is the run's cancel or that of a thread, and not part of a suspension."""
        is_final = isinstance(error, Cancelled) or (is_cancel(error) and self._cancellation.is_delivered)
        return is_final and not self._suspension.over.done()

    def _count_call(self, scope: Scope, change: int) -> None:
        if self.direct_model_calls.captured:
            self.direct_model_calls.check_captured(scope)
        self._suspension.count_call(scope, change)
        if scope.inside:  # `Code` counts those outside steps.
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
        self.output.add(scope, kind, value)
        is_new_cleanup = self._cancellation.is_delivered and not self._cancellation.is_replaying
        if kind == workflow_pb2.OUTPUT_KIND_USAGE and (scope.inside or is_new_cleanup):  # Replays repeat other reports.
            self.late_spending.report(scope, cast("dict[str, float]", value))

    @contextmanager
    def in_users_code(self) -> Iterator[None]:
        """Let an outage in the block count as an ordinary error, unless it is one of the run's own store."""
        try:
            yield
        except (Unavailable, Undecided) as error:
            self._mark_if_ordinary(error)
            raise

    def _mark_if_ordinary(self, error: Exception) -> None:
        calls = self._store.calls
        if isinstance(error, Unavailable | Undecided) and not (calls.closed or calls.is_source_of(error)):
            mark_ordinary(error)

    async def _wait_for_attempt(self, call: Call, pause_s: float) -> None:
        self._cancellation.rests(call)
        await self._execution.delays.wait(call, pause_s)
        if call.caller.is_thread:
            await self._cancellation.admit(call)
