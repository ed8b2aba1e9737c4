"""One execution of a run by a worker: from the claim until the run ends, is suspended, or loses its lease.

It has a `Run`, so steps, questions and remembered failures work as they do in `Agent.run`. This module loads the run,
calls its function and stores how that has ended. The package's docstring lists the parts that it puts together. Most
runs need few of them, so each is created when it is first used, and the end of a run looks only at those that exist.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import inspect
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, cast
from weakref import proxy

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.for_run import WRITER, Writer
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, check_text
from tallystick._model.run_errors import without_call
from tallystick._util.lazy import lazy
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Conflict, Invalid, NotFound, Reason, Refused, StaleOwner, TallystickError
from tallystick.leases.lease import RELEASE_TIMEOUT_S
from tallystick.leases.watchdog import WORKFLOW
from tallystick.leases.worker_lease import ClaimedLease
from tallystick.leases.write_epoch import PauseGate
from tallystick.runs.asking import Asking, WaitForAnswer
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import NAMED_STEP, NOTE
from tallystick.runs.divergence import Difference
from tallystick.runs.errors.stored_errors import stored_error
from tallystick.runs.errors.tracebacks import stored_traceback
from tallystick.runs.log import AgentLog
from tallystick.runs.notes import AGAIN, DIVERGED, VERSION
from tallystick.runs.outliving_steps import lasting_calls
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.previews import error_line
from tallystick.runs.questions import CheckType, Question
from tallystick.runs.refusals import refusal, refuse
from tallystick.runs.replay import Replay
from tallystick.runs.retries.failed_calls import record_end
from tallystick.runs.retry import GiveUp
from tallystick.runs.run import Run, recorded
from tallystick.runs.scope import CURRENT, WAKE_ITERATIONS, Scope
from tallystick.runs.step_function import Unfreezing
from tallystick.runs.unsaved_turns import turn_warnings
from tallystick.v1 import workflow_pb2
from tallystick.workflows.budgets import budget_warnings
from tallystick.workflows.cancellation import Cancellation, is_cancel
from tallystick.workflows.chains import Continued, continued_by, refuse_caught
from tallystick.workflows.code import Code
from tallystick.workflows.control import WorkflowControl
from tallystick.workflows.cut_waits import CutWaits
from tallystick.workflows.delays import Delays
from tallystick.workflows.failed_children import FailedChildren
from tallystick.workflows.hold import Hold
from tallystick.workflows.last_use import after_last_use, ignore_ended
from tallystick.workflows.output import Output, OutputWriter
from tallystick.workflows.overwrites import ContextReads, Overwrites, ParallelWrites
from tallystick.workflows.restores import Restore
from tallystick.workflows.retry import HeldClaim, Retry
from tallystick.workflows.saves import Saves
from tallystick.workflows.step_output import StepOutput
from tallystick.workflows.store import Duration
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.tool_children import ToolChildren
from tallystick.workflows.values import Cancelled, Suspended, steps_name
from tallystick.workflows.waits import Waits

if TYPE_CHECKING:
    from tallystick._util.caller_thread import Submit
    from tallystick.runs.agent_step import Effect
    from tallystick.runs.limits.permits import Permits
    from tallystick.workflows.decorator import Workflow
    from tallystick.workflows.hung_steps import HungSteps

WAITING_S: Final = 2.0
"""How long a run may do nothing but wait before it gives up its worker."""

_UNWIND_S: Final = 5.0
"""How long the code may take to end after `Suspended`, before its task is cancelled."""

_CONTINUED: Final = workflow_pb2.RUN_STATUS_QUEUED
"""The status with which an execution ends if the run has a successor. The result is that one's arguments."""

logger = logging.getLogger(__name__)


class Blocking(NamedTuple):
    """What a worker of the blocking client needs: the blocking form of an agent, and the way to its event loop."""

    agent: Callable[[Any], object]
    submit: Submit[JSON]


class UnderTest(NamedTuple):
    """What `tallystick.testing.run` gives its workers. Their runs are suspended soon, and retry steps without a pause.

    Attributes:
        answer: replaces the wait for an answer.
        errors: gets the error of each failed run with its traceback, by the run's agent and id.
        results: gets what the function of each run has returned, before it becomes JSON.
        on_executed: is called after each execution, in the thread of its worker.
    """

    answer: WaitForAnswer
    errors: dict[tuple[str, str], Exception]
    results: dict[tuple[str, str], object]
    on_executed: Callable[[], object] = lambda: None


UNDER_TEST: Final[ContextVar[UnderTest | None]] = ContextVar("tallystick_under_test", default=None)


class Execution:
    """Executes one claimed run.

    Args:
        stored: the run as the claim returned it.
        log: has the agent that the function gets. Its writes carry the epoch of `lease`.
        blocking: set if the function is a plain one, which then gets a thread.
        on_change: called when it offers its place on the worker, or wants it back.
    """

    version = ""
    """The label of its worker."""
    successor: Continued | None = None
    """Is set once the code has called `Agent.continue_as`."""
    continued_as: Workflow[Any] | str = ""
    """The workflow of that successor, or its name, once the nodes may have it."""
    replay_class = Replay
    control_class: type[WorkflowControl] = WorkflowControl

    def __init__(
        self,
        stored: workflow_pb2.RunInfo,
        workflow: Workflow[Any],
        log: AgentLog,
        lease: ClaimedLease,
        writer: OutputWriter,
        blocking: Blocking | None,
        on_change: Callable[[], None],
    ) -> None:
        agent = log.agent
        self.store: Final = writer.store
        self.id: Final = stored.id
        self.number: Final = stored.number
        self.tenure: Final = stored.retries + stored.link.number
        """Grows with each retry and each successor. The run holds a claimed task only as long as this stays."""
        stored.retries -= stored.link.retries  # The code's history begins with its link of the chain.
        self.retries: Final = stored.retries
        self.agent: Final = (agent.namespace, agent.name, agent.branch)
        self.gate: Final = PauseGate()
        self.is_free_of_pause: Final = stored.is_free_of_pause
        self.budgeted: Final = stored.budgeted
        self.unpriced_calls: Final[set[str]] = set()
        """The labels of the calls that the code has asked for through adapters without a price."""
        self.claims: Final[list[HeldClaim]] = []
        self.is_end_stored = False
        self._was_stopped = self._has_given_up = False
        self._calls: ClientCalls = self.store.calls
        self._people = self.store.questions
        self._people.storing = self._storing_question
        self._stored, self._workflow, self._agent, self._agent_log = stored, workflow, agent, log
        self._lease, self._output_writer, self._blocking = lease, writer, blocking
        self._oldest_read: int | None = None
        self._ended_s = 0.0

        runtime, name = self._calls.runtime, steps_name(stored.token)
        test = UNDER_TEST.get()
        answer = test.answer if test else _answer
        self._replay = self.replay_class(self.agent[1], name, log, self.gate, runtime.rng, self._calls.guard)
        asking = Asking(self.agent, self._replay, runtime.unix_ms, answer, stored.token, self._people)
        submit = blocking.submit if blocking else None
        self.run: Final = Run(self.agent, self._replay, asking, submit, workflow=workflow.name, execution=self)
        self._scope = Scope(self.run)
        refused = partial(_refusal, self._scope)
        self._writer = Writer(self._calls, self.store.namespace, stored.token, lambda: lease.is_lost, refused)
        self._code = Code(self._scope, is_blocking=blocking is not None)
        self.suspension: Final = Suspension(
            stored, self._code, lease, self._replay.notes, WAITING_S, self._store_suspension, on_change
        )
        self.suspension.on_over, lease.on_lost = self.gate.open, self._on_lease_lost
        self.cancellation: Final = Cancellation(stored, self._scope, self._code, self.suspension)
        self.control: Final = self.control_class(proxy(self), stored, self._code)
        self._replay.stored_path = runtime.stored_path
        self._replay.control = self.control
        self._replay.journal.hold, self.run.survey = _hold_run, self._code.survey
        if test:
            self._replay.skips_pauses = True
            self.suspension.press()

    # The parts that are created when they are first used

    @lazy
    def waits(self) -> Waits:
        parts = self._lease, self._code, self.suspension, self.cancellation, self.cuts
        return Waits(self.run, self._stored, self.store, self._people, *parts)

    @lazy
    def cuts(self) -> CutWaits:
        return CutWaits(self.run, self._people, self.suspension, self.cancellation)

    @lazy
    def delays(self) -> Delays:
        return Delays(self._stored, self._replay.notes, self.waits, self.suspension)

    @lazy
    def output(self) -> Output:
        return Output(self._output_writer, self._stored, self.suspension.abandon, self.cancel)

    @lazy
    def step_output(self) -> StepOutput:
        return StepOutput(self._stored, self.store, self._agent_log, self.output)

    @lazy
    def restore(self) -> Restore:
        return Restore(self._stored, self._replay, self._calls.session.restored_unix_ms)

    @lazy
    def hold(self) -> Hold:
        return Hold(self.run, self._stored, self._people, self.waits, self.suspension, self.cancellation)

    @lazy
    def hung_steps(self) -> HungSteps:
        from tallystick.workflows.hung_steps import HungSteps

        return HungSteps(self._stored.epoch, self.control.ending, self.suspension, self.stop)

    @lazy
    def children(self) -> FailedChildren:
        return FailedChildren(self.store, self._stored)

    @lazy
    def tool_children(self) -> ToolChildren:
        return ToolChildren(self.store, self._replay.notes)

    @lazy
    def saves(self) -> Saves:
        return Saves(self._replay)

    @lazy
    def overwrites(self) -> Overwrites:
        return Overwrites(self._replay.stored)

    @lazy
    def parallel_writes(self) -> ParallelWrites:
        return ParallelWrites()

    @lazy
    def context_reads(self) -> ContextReads:
        return ContextReads()

    @lazy
    def _retry(self) -> Retry:
        return Retry(self._scope, self.id, self.children, self.claims)

    # For the worker

    async def execute(self) -> None:
        """Run the function, and store how it has ended unless the run was suspended."""
        WRITER.set(self._writer)
        after_last_use(self._break_cycles)
        deadline = None
        if (self._stored.deadline_unix_ms or self._stored.timeout_ms) and not self._stored.cancel:
            deadline = asyncio.create_task(self._watch_deadline())
            deadline.add_done_callback(partial(self._on_watcher_end, asyncio.current_task()))
        try:
            with suppress(Suspended):
                await self._run_to_end()
            if self._writer.token and self._writer.unchecked:
                with suppress(TallystickError):
                    if await self._is_gone():
                        self._writer.warn_of_unchecked()
        finally:
            if not self.run.has_ended:
                self.abandon()
            self.suspension.mark_over()
            self.cancellation.close()
            holding = self.hold.task if "hold" in vars(self) else None
            for task in (deadline, self._code.future, self.suspension.suspending, holding):
                if task is not None:
                    task.cancel()
            if self._code.main and self._code.main.done():
                ignore_ended(self._code.main)
            if deadline:
                await asyncio.wait([deadline])

    def cancel(self) -> None:
        """Give the code the cancel that is stored: now, or once it has got its kept results."""
        if self.suspension.is_ending and not self.cancellation.is_delivered:
            self.control.ending.cancel()
        self.cancellation.request()

    def hand_back(self) -> None:
        """Begin no further step, and suspend the run once those in progress have ended."""
        self.suspension.hand_back()

    def abandon(self) -> None:
        """Stop the code. The run is recovered once its lease has ended."""
        self.suspension.abandon()

    def stop(self) -> None:
        """Interrupt the code, because its worker stops in the orderly way."""
        self._was_stopped = not self.suspension.over.done()
        self.abandon()

    async def give_back(self) -> None:
        """Let another worker continue at once. After `stop`, that doesn't count as a lost worker."""
        if self._was_stopped and not self._calls.closed:
            store, epoch = self.store, self._stored.epoch
            request = workflow_pb2.SuspendRunRequest(
                agent=store.ref(self.agent[1]), number=self.number, epoch=epoch, wake_unix_ms=1, actor=store.actor
            )
            with suppress(TallystickError, TimeoutError):
                await asyncio.wait_for(store.write(lambda stub: stub.SuspendRun, request), RELEASE_TIMEOUT_S)
        else:
            await self._lease.give_back()

    # For the calls of the code

    async def keep_state(self, seq: int) -> None:
        """Keep retention from removing a state that may be older than the run, since each replay reads it again."""
        await self.tell_node(read_seq=seq + 1)

    async def tell_node(self, **fields: Any) -> None:
        """Send these fields of an `OutputBatch`."""
        request, ref = workflow_pb2.AddOutputRequest(), self.store.ref(self.agent[1])
        request.batches.add(agent=ref, number=self.number, epoch=self._stored.epoch, **fields)
        await self.store.write(lambda stub: stub.AddOutput, request)

    @property
    def package(self) -> str:
        """The top-level package of the workflow's function."""
        return (self._workflow.function.__module__ or "").partition(".")[0]  # `exec` may leave it None.

    @property
    def scheduled(self) -> datetime | None:
        """The time for which a schedule has started the run. The node has put it into the id, in seconds."""
        return datetime.fromtimestamp(int(self.id.split("-")[2]), UTC) if self._stored.schedule else None

    def new_permits(self) -> Permits:
        """Return what takes its permits, when the code first uses a limit."""
        from tallystick.workflows.permits import WorkflowPermits

        parts = self._scope, self.waits, self.suspension, self.cancellation, self.control.ending
        return WorkflowPermits(*parts, has_run_before=self._stored.has_run_before)

    def has_read(self, seq: int) -> None:
        """Record that the code has read the state at a seq, which a retry needs again."""
        self._oldest_read = seq if self._oldest_read is None else min(self._oldest_read, seq)

    async def sleep(self, until: datetime | Duration, key: str) -> None:
        """Wait for a duration or until a time. See `Agent.sleep`."""
        await self.waits.sleep(until, key)

    async def recorded_now(self, key: str) -> int:
        """Return cluster time as the first execution saw it here."""
        return cast("int", await recorded("agent.now", key, lambda _: self.waits.now_unix_ms()))

    async def random_id(self, key: str) -> str:
        """Return an id that is the same in every execution."""

        async def drawn(effect_key: str) -> JSON:
            # The key follows from the cluster's random id, and is the same after a restore from a backup.
            seed = effect_key or self._calls.runtime.new_key()
            return hashlib.sha256(f"random id {seed}".encode()).hexdigest()[:32]

        return cast("str", await recorded("agent.random_id", key, drawn))

    async def named_step(self, name: str, effect: Effect, run: Callable[[str, Effect], Awaitable[JSON]]) -> JSON:
        """Let `run` do what `Agent.step` does with an effect, as one of the run's calls."""
        check_text(step=name)
        caller = self._scope.caller()
        inner = Scope(self.run, name, caller)  # A later execution skips the calls in the effect.

        async def flushed(result: Any) -> Any:
            with self.control.in_users_code(), Unfreezing():
                result = await result if inspect.isawaitable(result) else result
            await self.suspension.check_not_held(inner)
            await self.step_output.flush(inner)
            return result

        async def attempt(call: Call) -> JSON:
            self.control.ending.enters(call, inner)
            with inner.entered():
                return await run(
                    call.name, functools.wraps(effect)(lambda *args, **kwargs: flushed(effect(*args, **kwargs)))
                )

        async def make(call: Call) -> JSON:
            await self._replay.notes.write()
            in_step = partial(self.suspension.in_step, inner, partial(attempt, call), is_thread=caller.is_thread)
            return await self._replay.as_attempt(call, in_step)

        return await self._replay.call(Call(caller, NAMED_STEP, digest_of([NAMED_STEP, name]), name, once_per=()), make)

    def continue_as(self, successor: Continued) -> NoReturn:
        """Unwind the code. The successor is stored once the function has ended. See `Agent.continue_as`."""
        if cast("Scope", CURRENT.get()).inside:
            raise Invalid("call agent.continue_as in the workflow itself, since a step or a tool can't end its run")
        self.successor = successor
        raise successor

    def check_other_agent(self, agent: str) -> None:
        """Refuse a wait for a run that is queued behind this one."""
        if agent == self.agent[1]:
            raise Conflict(
                f"run {self.id!r} cannot wait for a run of its own agent {agent!r}, which executes one run at a time",
                reason=Reason.RUN_CIRCLE,
            )

    # The life of the execution

    async def _run_to_end(self) -> None:
        try:
            with self._agent_log.fence.renewed_in_step(WORKFLOW):
                await self._load()
                status, result = await self._run_code()
                if self.cancellation.is_wanted:
                    await self.tool_children.warn_of_cancelled()
                await self._end(status, result)
        except TallystickError as error:
            self.suspension.raise_if_lost(error)
            raise

    async def _load(self) -> None:
        stored, from_call = self._stored, ""
        if not stored.arguments:  # The claim's answer had no room for them.
            whole = (await self.store.get(stored.agent, stored.id)).run
            stored.arguments, stored.result = whole.arguments, whole.result
        self._replay.retries = stored.retries
        if stored.has_run_before:
            await self._load_history()
        else:
            self._agent_log.defer_begins(())
        if stored.result:  # The run has failed with this, and is retried.
            text, from_call = without_call(stored.result)
            failure = cast("dict[str, Any]", await self.store.load(text))
            await self._forget(await self._retry.begin(failure, self.waits.now_unix_ms))
            await self.children.retry(failure)
        if from_call or AGAIN in self._replay.notes.kinds:
            await self._load_from_call(from_call)
        if self.version:
            await self._note_version()
        self._replay.journal.cursor(self._scope)

    async def _load_from_call(self, name: str) -> None:
        """Apply the run's retries from calls. `name` is the call of the present retry, if it has one."""
        from tallystick.runs.retries.from_call import FromCall

        replay, key = self._replay, digest_of([AGAIN, self.retries])
        is_new = bool(name) and replay.notes.get(AGAIN, key) is None
        if is_new:
            replay.notes.add(AGAIN, key, {"call": name})
        replay.from_call = FromCall(replay)
        if is_new:
            for each in sorted(replay.from_call.replaced.keys() & await self.step_output.earlier_steps_with_text()):
                self.step_output.begin_attempt(Scope(self.run, each), 1)  # This withdraws its text.

    async def _note_version(self) -> None:
        notes = self._replay.notes
        earlier = notes.numbered(VERSION, VERSION)
        if not earlier or earlier[-1].value["version"] != self.version:
            await notes.write_only(notes.add(VERSION, digest_of([VERSION, len(earlier)]), {"version": self.version}))

    async def _load_history(self) -> None:
        stored, log = self._stored, self._agent_log
        earlier = await log.earlier(self.run.name)
        log.defer_begins(step.name for step in earlier)
        self.step_output.attempts = {step.name: step.attempt for step in earlier if NOTE not in step.name}
        if not stored.has_no_lasting_steps:
            started = stored.started_unix_ms
            calls = await lasting_calls(log, self.run.name, since_unix_ms=started, had_turn=not stored.retries)
            self._replay.stored.load_lasting(calls)
        if earlier:
            await self._agent.steps.load(prefix=f"{self.run.name}:")
        if earlier or self._replay.stored.lasting:
            await self._replay.load(earlier)
            await self.hold.load()

    async def _forget(self, names: Collection[str]) -> None:
        await self._replay.notes.forget(self._replay.notes.named(names))

    async def _run_code(self) -> tuple[workflow_pb2.RunStatus.ValueType, JSON]:
        """Return the status and the result with which the run ends, or raise `Suspended`."""
        scope = self._scope
        try:
            result = await self._call_function(scope)
            await self.suspension.check_not_over()
            if self.cancellation.was_missed():  # An earlier execution may have cleaned up.
                return workflow_pb2.RUN_STATUS_CANCELLED, None
            if self.successor and self.cancellation.ends_chain():
                return workflow_pb2.RUN_STATUS_CANCELLED, None
            if self._stored.has_run_before and not self.successor:
                self.cancellation.warn_if_outrun()
            if self.run.asking.has_asked:
                await self.run.asking.warn_of_late_answers()
            if self.successor:
                self.restore.key_is_taken("")  # Its successor, like a child, doesn't know of the restore.
                return _CONTINUED, self.successor.arguments
            if test := UNDER_TEST.get():
                test.results[self.agent[1], self.id] = result
            return workflow_pb2.RUN_STATUS_DONE, self._workflow.types.result_json(result)
        except BaseException as error:
            if (
                isinstance(error, asyncio.CancelledError)
                and cast("asyncio.Task[None]", asyncio.current_task()).cancelling()
            ):
                raise
            await self.suspension.check_not_over()
            self.suspension.raise_if_lost(error)
            if self.cancellation.is_delivered and is_cancel(error):
                self.control.failed_cleanups.warn()
                self.control.skipped_cleanups.log_interruptions(self.agent[1], self.id)
                return workflow_pb2.RUN_STATUS_CANCELLED, None
            return workflow_pb2.RUN_STATUS_FAILED, await self._failure(scope, error)

    async def _call_function(self, scope: Scope) -> object:
        arguments = await self.store.load(self._stored.arguments)
        problem = self._workflow.unknown_arguments(arguments)
        has_worked = self._replay.stored.by_name or self._replay.stored.lasting or self._stored.link.number
        if problem and self._stored.cancel and not has_worked:
            # There is nothing to clean up.
            self.cancellation.is_delivered = True
            raise Cancelled
        if problem or self._stored.has_run_before:
            await self.delays.leave_to_newer_code(problem)
        await self.suspension.check_not_over()
        agent = self._agent if self._blocking is None else self._blocking.agent(self._agent)
        self.run.given_agent, self.run.effect_seed = agent, self._stored.token
        fill = scope.first_defaults
        try:
            function = self._workflow.with_arguments(agent, arguments, fill=fill)
        except Invalid as unfit:
            await refuse(scope, unfit)
        with scope.entered(), self.control.direct_model_calls.watching():
            code = self._code.start(function)
        self.cancellation.start()
        await self._code.stopped
        self._ended_s = self.run.loop.time()
        self.control.direct_model_calls.check_captured(scope)
        await self.control.failed_cleanups.wait_for_tasks(scope, self._code, self.suspension)
        if self.cancellation.is_delivered:  # Once the run is ending, a thread could no longer call its cleanup.
            await self.cancellation.wait_for_threads(is_cleanup=True, since_s=self._ended_s)
        if self.suspension.over.done():
            # Nothing can interrupt a thread that is in a step.
            is_in_step = self._blocking is not None and self.suspension.suspending is None
            await asyncio.wait([code], timeout=0 if is_in_step else _UNWIND_S)
            raise Suspended
        await self.suspension.check_not_held(scope)
        error = None if code.cancelled() else code.exception()
        successor = continued_by(error) if self.successor else None
        error = None if successor else error
        await self._replay.journal.reach(scope, error=error)
        if "hold" in vars(self):
            await self.hold.end_earlier()
        self.control.ending.begin(has_returned=not (error or code.cancelled()), continues=bool(successor))
        if successor:
            self.successor = successor
            return None
        if error is None:
            if self.successor and not code.cancelled():
                refuse_caught(self.successor)
            return code.result()
        with self.control.in_users_code(), Unfreezing():
            return code.result()

    async def _failure(self, scope: Scope, error: BaseException) -> JSON:
        record_end(scope, error)
        for_retry = await self._retry.plan(error, self.cancellation.as_raised(error))
        await self._replay.notes.write()
        raised, frames = error, stored_traceback(error, self._calls.runtime.stored_path)
        if isinstance(error, GiveUp):
            error, self._has_given_up = error.error, True
        if not isinstance(error, Exception):
            error = RuntimeError(f"workflow {self._workflow.name} ended with {type(error).__name__}")
        what = error_line(error, self._calls.guard, raised)
        warn(logger, "run %s of agent %s has failed with %s", self.id, self.agent[1], what, code=WarningCode.RUN_FAILED)
        if test := UNDER_TEST.get():
            test.errors[self.agent[1], self.id] = error
        return {"error": stored_error(error, self._calls.guard), **for_retry, "traceback": frames}

    async def _end(self, status: workflow_pb2.RunStatus.ValueType, result: JSON) -> None:
        await self.control.ending.wait(self._scope, self._ended_s)
        if status == workflow_pb2.RUN_STATUS_FAILED:
            with self.suspension.reaching_store():
                await self.control.skipped_cleanups.warn_of_left_tasks(self._scope)
        await self.suspension.check_not_over()
        self.run.has_ended = True
        await self.cancellation.wait_for_threads(since_s=self._ended_s)  # The agent's next run must not overtake them.
        if notes := self._replay.notes.of_kind(DIVERGED):  # They have the run's warnings.
            for _ in range(WAKE_ITERATIONS):  # A task that has waited for those threads may withdraw its warning.
                await asyncio.sleep(0)
            for warning in turn_warnings(each.value for each in notes):
                warn_once(warning, code=WarningCode.TURN_UNSAVED)
            await self._replay.notes.write()
        await self._settle()
        await self.suspension.check_not_over()
        if self.run.asking.has_ever_had_own_ids and status != workflow_pb2.RUN_STATUS_FAILED:
            await self._people.withdraw(self.agent[1], run=self.run.name)  # The node knows only the generated ids.
        try:
            await self._store_end(status, result)
        except Refused as error:  # The result is too large, or names a payload that doesn't exist.
            self.suspension.raise_if_lost(error)
            is_old_node = status == _CONTINUED and error.metadata.get("field") == "status"
            why = Invalid("agent.continue_as needs nodes of 0.5.0. Upgrade them, and retry") if is_old_node else error
            await self._store_end(workflow_pb2.RUN_STATUS_FAILED, {"error": stored_error(why)})

    async def _settle(self) -> None:
        """Let the output and the ends of cancelled steps be stored, which needs the lease."""
        await self.output.flush()
        await self._calls.background.settle(self.agent[1])

    async def _store_end(self, status: workflow_pb2.RunStatus.ValueType, result: JSON) -> None:
        may_have_received = "waits" in vars(self) or self._stored.has_run_before
        returns_unseen = may_have_received and status != workflow_pb2.RUN_STATUS_FAILED  # Otherwise a retry gets them.
        request = workflow_pb2.EndRunRequest(
            agent=self.store.ref(self.agent[1]),
            number=self._stored.number,
            epoch=self._stored.epoch,
            status=status,
            result=await self.store.values.store(result, None),
            read_seq=0 if self._oldest_read is None else self._oldest_read + 1,
            unseen=self.waits.unseen() if returns_unseen else (),
            has_given_up=self._has_given_up,
            actor=self.store.actor,
        )
        if self.successor and status == _CONTINUED:
            request.successor, self.continued_as = self.successor.name, self.successor.workflow
        async with self.gate.write():  # A pause writes under the run's lease, which this ends.
            self._lease.on_lost = None
            ended = await self._lease.ended_by(self.store.write(lambda stub: stub.EndRun, request))
        for warning in budget_warnings(ended.run):
            warn(logger, warning, code=WarningCode.BUDGET_UNREPORTED)
        self.is_end_stored, self._writer.token = True, ""
        if self.claims:
            with suppress(TallystickError, TimeoutError):
                async with asyncio.timeout(RELEASE_TIMEOUT_S):
                    for claim in self.claims:
                        await claim.run_has_ended(is_cut=status not in (workflow_pb2.RUN_STATUS_DONE, _CONTINUED))

    async def _store_suspension(self, request: workflow_pb2.SuspendRunRequest) -> None:
        request.agent.CopyFrom(self.store.ref(self.agent[1]))
        request.actor = self.store.actor
        inner_calls = filter(None, (wait.inner_call for wait in self.suspension.waits))
        self._replay.journal.note_open([*self.cancellation.open.values(), *inner_calls])
        if self.hold.task and self._replay.permits:
            await self._replay.permits.leave_queues()
        if not (self.suspension.is_handed_back or self._replay.journal.is_behind(self._scope)):
            await self.hold.end_earlier()
        await self._replay.notes.write()
        await self._settle()
        async with self.gate.write():
            await self._lease.ended_by(self.store.write(lambda stub: stub.SuspendRun, request))
        self._writer.token = ""

    @asynccontextmanager
    async def _storing_question(self, question: Question) -> AsyncGenerator[None]:
        """The nodes store the question of a run that has ended too, so look twice."""
        if not await self._is_gone():
            yield
            if not await self._is_gone():
                return
            await self._people.withdraw(question.agent, question_id=question.id, run=self.run.name)
        self._lease.lose()
        raise StaleOwner(f"run {self.id!r} has ended or was deleted, so it asks no more questions")

    async def _is_gone(self) -> bool:
        try:
            run = (await self.store.get(self.agent[1], self.id, is_brief=True)).run
        except NotFound:
            return True
        has_ended = run.status in (workflow_pb2.RUN_STATUS_DONE, workflow_pb2.RUN_STATUS_CANCELLED)
        return has_ended or (run.number, run.link.number) != (self.number, self._stored.link.number)

    def _break_cycles(self) -> None:
        """Let an execution whose run has ended be freed without the garbage collector. See `last_use.py`."""
        if self.is_end_stored:
            run = self.run
            run.execution = run.survey = run.main_task = run.replay.control = self._scope.task = self.successor = None
            run.cancels.on_passed = self.output.on_over_budget = lambda: None
            self._people.storing = nullcontext
            del self.suspension.store

    def _on_watcher_end(self, owner: asyncio.Task[object] | None, watcher: asyncio.Task[None]) -> None:
        """Give the run up after a stray cancel, or it would miss its deadline."""
        if watcher.cancelled() and not self.suspension.over.done() and owner is not None and not owner.cancelling():
            warn(
                logger,
                "other code cancelled a task of run %s, which is left to be recovered",
                self.id,
                code=WarningCode.RUN_INTERRUPTED,
            )
            self.abandon()

    def _on_lease_lost(self) -> None:
        if not self.suspension.over.done():  # The caller may be a step, which can be cancelled only from outside.
            self.run.loop.call_soon(self._leave_without_lease)

    def _leave_without_lease(self) -> None:
        if self.suspension.suspending is None:
            if not (self.suspension.over.done() or self.run.has_ended or self._calls.closed):
                text = "run %s of agent %s has lost its lease, which was ended by force or not renewed in time"
                warn(logger, text, self.id, self.agent[1], code=WarningCode.LEASE_LOST)
            self.abandon()

    async def _watch_deadline(self) -> None:
        request = workflow_pb2.CancelRunRequest(agent=self.store.ref(self.agent[1]), id=self.id)
        with suppress(Suspended, TallystickError), self.suspension.reaching_store():
            if not self._stored.deadline_unix_ms:  # The clocks disagreed at the claim. This waits until they agree.
                self._stored.deadline_unix_ms = await self.waits.now_unix_ms() + self._stored.timeout_ms
                await self.tell_node(deadline_unix_ms=self._stored.deadline_unix_ms)
            await self.waits.sleep_until(self._stored.deadline_unix_ms)
            await self.store.write(lambda stub: stub.CancelRun, request)


def _refusal(scope: Scope, error: TallystickError) -> BaseException:
    return refusal(CURRENT.get() or scope, error)


async def _answer(call: Call, question: Question, timeout_s: float | None, check_type: CheckType) -> JSON:
    return await cast("Execution", call.caller.scope.run.execution).waits.answer(call, question, timeout_s, check_type)


async def _hold_run(scope: Scope, difference: Difference) -> NoReturn:
    await cast("Execution", scope.run.execution).hold.stop(scope, difference)


def current_execution() -> Execution | None:
    """Return the execution that the calling code belongs to, or None."""
    scope = CURRENT.get()
    return None if scope is None or scope.run.has_ended else execution_of(scope)


def check_no_budget(workflow: str) -> None:
    """Refuse to start or schedule a run without a parent if the calling code is under a budget."""
    scope = CURRENT.get()
    if scope and (execution := execution_of(scope.run.payer or scope)) and execution.budgeted:
        raise Invalid(
            f"run {execution.id!r} is under a budget, which {workflow} would escape, since it wouldn't be a child. "
            "Use start or run in the same namespace and store, from a workflow rather than a plain run",
            metadata={"field": "budget"},
        )


def execution_of(scope: Scope) -> Execution | None:
    """Return the execution that a scope belongs to, or None in a plain run."""
    return cast("Execution | None", scope.run.execution)
