"""`Worker`: claims the runs that are due, and executes them."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, nullcontext, suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from tallystick._common.long_lived import LongLivedTasks
from tallystick._connection.retry import wait_s
from tallystick._inspection import assumptions
from tallystick._model.json import JSON, check_text
from tallystick._model.names import JOURNAL_CLAIM
from tallystick._model.question_names import is_hold
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Invalid, Refused, TallystickError
from tallystick.leases.worker_lease import ClaimedLease, WorkerLease
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.runs.lease import holder_name
from tallystick.runs.log import AgentLog
from tallystick.runs.pause import PauseGrants, PauseLeases
from tallystick.runs.run import recorded
from tallystick.runs.scope import CURRENT, INLINE_CALL, Scope, outside_runs
from tallystick.v1 import lease_pb2, workflow_pb2
from tallystick.workflows.arguments import Arguments
from tallystick.workflows.decorator import Workflow, with_neighbours
from tallystick.workflows.equal_runs import CallerOfRun
from tallystick.workflows.execution import UNDER_TEST, Blocking, Execution, check_no_budget, current_execution
from tallystick.workflows.handle import RunHandle, typed_result
from tallystick.workflows.hold_question import held_error
from tallystick.workflows.lookalike_runs import arguments_to_continue
from tallystick.workflows.output import OutputWriter
from tallystick.workflows.places import share_places
from tallystick.workflows.preload import preload
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.values import TRIAL, RunStatus
from tallystick.workflows.waits import poll_prefix, unanswered

if TYPE_CHECKING:
    from grpc.aio import UnaryUnaryMultiCallable

    from tallystick.v1.workflow_pb2_grpc import WorkflowServiceAsyncStub as Stub

CONCURRENCY: Final = 10
"""Default number of runs that a worker executes at the same time."""
GRACE_S: Final = 30.0
"""Default time that a stopping worker waits for the steps in progress."""
CLAIMED_AT_ONCE: Final = 50
"""Maximum number of runs that one request claims."""

_NAMES: Final = 200
_NAME_BYTES: Final = 200
"""The nodes take so many names of workflows from a worker, each of this size. Those of forks have to fit in."""
_LOOK_FOR_DEAD_S: Final = 0.2
_CONTACT_S: Final = 15.0
"""A node sends each worker a message about every five seconds."""
_HEAD_START_S: Final = 0.1
VERSION_CHARS: Final = 200
"""Maximum length of the version label of a worker."""

_OUTDATED_S: Final = 60.0
"""After it has left a run to newer code, an idle worker gives the others a head start for this long."""

logger = logging.getLogger(__name__)


class Worker:
    """Executes runs of workflows within its block: `async with client.worker(turn): ...`. It can be used once.

    Any number of workers, in any processes, can share the same workflows. Leaving the block lets the steps in progress
    finish, and hands the runs back, so that another worker continues them.
    """

    def __init__(
        self,
        store: WorkflowStore,
        open_log: Callable[[WorkflowStore, str], AgentLog],
        workflows: Sequence[Workflow[Any]],
        *,
        concurrency: int,
        prefix: str,
        ttl_s: float,
        grace_s: float,
        blocking: Blocking | None,
        agent: str = "",
        version: str = "",
    ) -> None:
        check_workflows(workflows, is_blocking=blocking is not None)
        if not (isinstance(concurrency, int) and concurrency > 0 and 0 < ttl_s < math.inf and grace_s >= 0):
            raise Invalid("concurrency and ttl_s must be greater than 0, and grace_s at least 0")
        check_text(prefix=prefix, version=version)
        if len(version) > VERSION_CHARS or not version.isprintable():
            text = f"version must be printable text of at most {VERSION_CHARS} characters"
            raise Invalid(text, metadata={"field": "version"})
        self._store, self._calls, self._version = store, store.calls, version
        self._open_log = open_log
        self._workflows = {each.name: each for each in workflows}
        if not agent:  # `Agent.run` executes only its own run.
            fitting = [each for each in self._workflows.values() if len((TRIAL + each.name).encode()) <= _NAME_BYTES]
            self._workflows |= {TRIAL + each.name: each for each in fitting[: max(0, _NAMES - len(self._workflows))]}
        budgets = [each.budget_text for each in self._workflows.values()]
        self._budgets = budgets if any(budgets) else []
        self._concurrency, self._ttl_s, self._grace_s, self._blocking = concurrency, ttl_s, grace_s, blocking
        holder = holder_name(store.actor or "worker", self._calls.runtime)
        self._work = workflow_pb2.Work(
            namespace=store.namespace,
            workflows=self._workflows,
            prefix=prefix,
            agent=agent,
            holder=holder,
            has_journal=True,
        )
        self._lease = WorkerLease(self._calls.leases, self._work, store.actor, ttl_s)
        self._executions: dict[asyncio.Task[None], Execution] = {}
        self._cancelled = self._asked_to_pause = frozenset[int]()
        self._pauses: dict[Execution, asyncio.Task[None]] = {}
        self._fences: dict[Execution, WriteEpoch] = {}
        self._other_holders: Sequence[str] = ()
        self._execution_class = Execution
        self._in_contact_s = -math.inf
        self._has_work = self._is_work_announced = False
        self._unanswered: workflow_pb2.ClaimRunsRequest | None = None
        self._next_claim = self._new_claim()
        self._has_announced = self._should_announce = False
        self._last_run = ""
        self._outdated_until_s = -math.inf
        self._news, self._tasks = asyncio.Event(), LongLivedTasks()
        self._is_stopping = False
        self._error: TallystickError | None = None
        self._serving: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"Worker({', '.join(each for each in self._workflows if not each.startswith(TRIAL))})"

    async def __aenter__(self) -> Self:
        if self._serving is not None:
            raise RuntimeError("a worker can be used only once")
        preload(each.function for each in self._workflows.values())
        assumptions.hold()  # If they don't, the log says so now.
        try:
            await self._store.write(lambda stub: stub.ClaimRuns, self._claim_request(0))  # A mistake shows here.
        except TallystickError as error:
            if isinstance(error, Refused) or self._calls.closed:
                raise
        with outside_runs():
            self._serving = asyncio.create_task(self._serve())
        self._serving.add_done_callback(partial(self._on_served, asyncio.current_task()))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    @property
    def holder(self) -> str:
        """The name of this worker, as `RunInfo.worker` and the leases of its agents show it."""
        return self._work.holder

    @property
    def is_ready(self) -> bool:
        """Whether the worker isn't stopping, and has reached a cluster with a leader in the last 15 seconds."""
        return not self._is_stopping and self._calls.runtime.clock() - self._in_contact_s < _CONTACT_S

    async def wait(self) -> None:
        """Wait until the worker has stopped.

        Raises:
            Refused: it has stopped by itself, for example because it lost a right.
        """
        if self._serving is not None:
            await asyncio.wait([self._serving])
            self._serving.result()

    async def stop(self) -> None:
        """Claim no more runs, wait for the steps in progress, and hand the runs back. Leaving the block does this."""
        self._is_stopping = True
        self._news.set()
        if self._serving is not None:
            try:
                await asyncio.wait([self._serving])
            finally:
                self._serving.cancel()  # If the caller is cancelled, the leases run out.

    async def _result_of(self, handle: _RunHere, number: int) -> JSON:
        """Work until one run has ended, and return its result. An interruption doesn't wait for the step."""
        self._last_run, self._work.run = handle.id, number
        self._work.holder += handle.caller.mark
        handle.on_workflow = self._add_workflow
        async with self:
            ends = handle.json_result(), self.wait(), handle.caller.watch_lease()
            tasks = [asyncio.create_task(each) for each in ends]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError:
                self._grace_s = 0
                raise
            finally:
                for task in tasks:
                    task.cancel()
                    task.add_done_callback(lambda task: task.cancelled() or task.exception())
            return min(done, key=tasks.index).result()

    def _add_workflow(self, named: Workflow[Any] | str) -> None:
        """Let `Agent.run` execute a successor. One that this process doesn't have is left to the workers."""
        name = named if isinstance(named, str) else named.name
        if name in self._workflows or len(self._workflows) >= _NAMES:
            return
        known = (other for each in self._workflows.values() for other in with_neighbours(each).values())
        found = next((each for each in known if each.name == name), None) if isinstance(named, str) else named
        if found is not None and found.is_async == (self._blocking is None):
            self._workflows[name] = found
            self._work.workflows.append(name)
            self._budgets = [each.budget_text for each in self._workflows.values()]
            self._start_watching()

    def _start_watching(self) -> None:
        self._tasks.start("watch for runs", lambda: self._stop_on_error(self._watch()), restarts=True)

    async def _serve(self) -> None:
        if self._calls.is_tracing:
            from tallystick.workflows.tracing import trace_worker

            self._execution_class = trace_worker()
        holders, writer = self._calls.leases.holders, OutputWriter(self._store)
        if holders is not None:
            holders.add(self.holder)
        try:
            async with self._tasks as tasks:
                self._start_watching()
                tasks.start("renew the leases of runs", self._lease.run, restarts=True)
                tasks.start("write the output of runs", writer.run, restarts=True)
                tasks.start("release the runs of dead workers", self._release_dead, restarts=True)
                try:
                    await self._stop_on_error(self._claim_until_stopped(writer))
                    if self._has_announced and self._executions:  # Otherwise the end of the watch does that.
                        tasks.start("withdraw free places", self._withdraw, restarts=True)
                    await self._hand_back()
                finally:
                    for task in self._executions:
                        task.cancel()
        finally:
            await asyncio.gather(*self._executions, return_exceptions=True)
            if holders is not None:
                holders.remove(self.holder)
        if self._error is not None:
            raise self._error

    async def _stop_on_error(self, work: Awaitable[None]) -> None:
        try:
            await work
        except TallystickError as error:
            if not self._is_stopping:
                logger.error("%r stops: %s", self, error)
                self._error, self._is_stopping = error, True
                self._news.set()

    def _on_served(self, owner: asyncio.Task[object] | None, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            if (error := task.exception()) is not self._error:
                logger.error("%r has stopped with an error", self, exc_info=error)
        elif not (self._is_stopping or owner is None or owner.done() or owner.cancelling()):  # The loop isn't closing.
            logger.error("%r has stopped, because other code cancelled its task; start a new worker", self)

    async def _watch(self) -> None:
        request = workflow_pb2.WatchWorkRequest(work=self._work, wants_holders=self._calls.leases.holders is not None)
        request.concurrency = min(self._concurrency, 2**32 - 1)
        was_paused = False
        async with aclosing(
            self._store.follow(lambda stub: stub.WatchWork, request, workflow_pb2.WatchWorkResponse)
        ) as news:
            async for new in news:
                if new.is_paused and not was_paused:
                    warn(
                        logger,
                        "the store was restored, and starts no run until `tallystick run resume`",
                        code=WarningCode.STORE_RESTORED,
                    )
                was_paused = new.is_paused
                self._in_contact_s = self._calls.runtime.clock() - new.header.age_ms / 1000
                self._has_work, self._is_work_announced = new.has_work or new.has_pushed, new.has_work
                self._cancelled, self._asked_to_pause = frozenset(new.cancelled), frozenset(new.asked_to_pause)
                self._other_holders = [each for each in new.holders if each != self.holder]
                self._news.set()
                for execution in self._executions.values():
                    if execution.number in self._cancelled:
                        execution.cancel()
                    if execution.number in self._asked_to_pause or not new.tells_pauses:
                        self._grant_pause(execution)
                    for step in new.hung_steps:
                        if step.run == execution.number:
                            execution.hung_steps.end(step)

    def _grant_pause(self, execution: Execution) -> None:
        fence, pause = self._fences[execution], self._pauses.get(execution)
        if fence.is_held and (pause is None or pause.done()):
            leases = PauseLeases(self._calls, self._store.ref(execution.agent[1]), self._store.actor)
            grant = PauseGrants(leases, fence).grant(execution.gate, lambda: execution.number in self._asked_to_pause)
            self._pauses[execution] = asyncio.create_task(grant)

    async def _claim_until_stopped(self, writer: OutputWriter) -> None:
        failures = 0
        while not self._is_stopping:
            self._news.clear()
            runs = [each.suspension for each in self._executions.values()]
            free = share_places(runs, self._concurrency, has_work=self._has_work)
            if self._should_announce and not self._has_work:
                free = self._concurrency - len(runs)
            if self._unanswered is not None or ((self._has_work or self._should_announce) and free > 0):
                try:
                    await self._claim(min(free, CLAIMED_AT_ONCE), writer)
                    failures = 0
                except TallystickError as error:
                    if isinstance(error, Refused) or self._calls.closed:
                        raise
                    failures += 1
                    await asyncio.sleep(wait_s(failures, self._calls.runtime.rng))
                continue
            await self._news.wait()
            if self._has_work and not self._executions and self._calls.runtime.clock() < self._outdated_until_s:
                await asyncio.sleep(_HEAD_START_S)  # Otherwise it could win every race for a run that it can't execute.

    async def _claim(self, limit: int, writer: OutputWriter) -> None:
        self._has_work, sent_s = False, self._calls.runtime.clock()
        # A claim without an answer is sent again, or its runs would wait for their leases and count a recovery.
        is_repeated, request = self._unanswered is not None, self._unanswered or self._claim_request(limit)
        self._unanswered, was_sent = request, is_repeated

        def attempt(
            stub: Stub,
        ) -> UnaryUnaryMultiCallable[workflow_pb2.ClaimRunsRequest, workflow_pb2.ClaimRunsResponse]:
            nonlocal was_sent
            request.is_repeated, was_sent = was_sent, True  # So an earlier attempt that arrives later claims nothing.
            return stub.ClaimRuns

        answer = await self._store.write(attempt, request)
        self._unanswered, self._lease.is_one_command = None, answer.renews_together
        is_full, takes_pushes = len(answer.runs) == request.limit, bool(request.next_claim)
        self._has_announced, self._should_announce = takes_pushes and not is_full, takes_pushes and is_full
        self._has_work |= is_repeated or (self._is_work_announced if answer.age_ms else is_full)
        for run in answer.runs:
            self._begin(run, sent_s - answer.age_ms / 1000, writer)

    async def _withdraw(self) -> None:
        """Keep the node from pushing a run to a worker that stops. That would only delay the run."""
        with suppress(TallystickError):
            await self._store.write(lambda stub: stub.ClaimRuns, self._claim_request(0))

    def _new_claim(self) -> str:
        return JOURNAL_CLAIM + self._calls.runtime.new_key()

    def _claim_request(self, limit: int) -> workflow_pb2.ClaimRunsRequest:
        claim, self._next_claim = self._next_claim, self._new_claim()
        # A worker whose code is outdated leaves new runs to the others, if they are there.
        takes_pushes = not self._work.run and self._calls.runtime.clock() >= self._outdated_until_s
        return workflow_pb2.ClaimRunsRequest(
            work=self._work,
            max_recoveries=[each.max_recoveries for each in self._workflows.values()],
            budgets=self._budgets,
            claim=claim,
            next_claim=self._next_claim if takes_pushes else "",
            ttl_ms=round(self._ttl_s * 1000),
            limit=limit,
            actor=self._store.actor,
        )

    def _begin(self, run: workflow_pb2.RunInfo, sent_s: float, writer: OutputWriter) -> None:
        log = self._open_log(self._store, run.agent)
        lease = ClaimedLease(self._lease, run, log.fence, sent_s)
        workflow, blocking = self._workflows[run.workflow], self._blocking
        if run.workflow != workflow.name:
            from tallystick.workflows.trials.execution import Runner
            from tallystick.workflows.trials.hosting import host_of

            workflow, blocking = host_of(Runner(workflow, self._store, self._open_log, blocking)), None
        execution = self._execution_class(run, workflow, log, lease, writer, blocking, self._news.set)
        execution.version = self._version
        if run.number in self._cancelled:  # That news was faster than the claim's answer.
            execution.cancel()
        self._fences[execution], log.fence.gate = log.fence, execution.gate
        if not run.is_free_of_pause or run.number in self._asked_to_pause:
            execution.gate.close()
            self._grant_pause(execution)
        task = asyncio.create_task(self._execute(execution, lease))
        self._executions[task] = execution
        task.add_done_callback(self._on_executed)

    async def _execute(self, execution: Execution, lease: ClaimedLease) -> None:
        try:
            await execution.execute()
        except TallystickError as error:
            warn(
                logger,
                "run %s of agent %s is left to be recovered: %s",
                execution.id,
                execution.agent[1],
                error,
                code=WarningCode.RUN_INTERRUPTED,
            )
        finally:
            lease.lose()
        await execution.give_back()

    def _end_pauses(self, execution: Execution) -> None:
        self._fences.pop(execution).gate = None
        if (pause := self._pauses.pop(execution, None)) is not None:
            pause.cancel()
        execution.gate.open()

    def _on_executed(self, task: asyncio.Task[None]) -> None:
        execution = self._executions.pop(task)
        self._end_pauses(execution)
        if execution.suspension.is_handed_back and not execution.suspension.is_ending:
            self._outdated_until_s = self._calls.runtime.clock() + _OUTDATED_S
        if test := UNDER_TEST.get():
            test.on_executed()
        if execution.id == self._last_run and execution.continued_as:
            self._add_workflow(execution.continued_as)
        elif execution.id == self._last_run and execution.is_end_stored:
            self._concurrency = 0
        if not self._executions:  # A run that has to be executed alone may have waited for this.
            self._has_work |= self._is_work_announced
        self._news.set()
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("the execution of run %s ended with an error", execution.id, exc_info=error)

    async def _hand_back(self) -> None:
        for execution in self._executions.values():
            execution.hand_back()
        if self._executions and not self._calls.closed:
            await asyncio.wait(self._executions, timeout=None if math.isinf(self._grace_s) else self._grace_s)
        for execution in self._executions.values():
            execution.stop()
        if self._executions:
            await asyncio.wait(self._executions)

    async def _release_dead(self) -> None:
        """In a folder, release the leases of workers that were killed, so that their runs continue at once."""
        holders = self._calls.leases.holders
        while holders is not None:
            await asyncio.sleep(_LOOK_FOR_DEAD_S)
            if dead := {each for each in self._other_holders if holders.is_dead(each)}:
                with suppress(TallystickError):  # The next look tries again.
                    await self._release_runs_of(dead)

    async def _release_runs_of(self, dead: set[str]) -> None:
        store = self._store
        async with aclosing(store.pages("", "", "", RunStatus.RUNNING)) as pages:
            for run in [run async for page in pages for run in page.runs if run.holder in dead]:
                request = lease_pb2.ReleaseLeaseRequest(agent=store.ref(run.agent), epoch=run.epoch, actor=store.actor)
                with suppress(Refused):  # Another worker was faster.
                    await self._calls.write(lambda node: node.leases.ReleaseLease, request, key="", timeout_s=None)
                    warn(
                        logger,
                        "run %s of agent %s has lost its worker, whose process has ended",
                        run.id,
                        run.agent,
                        code=WarningCode.RUN_INTERRUPTED,
                    )


class _RunHere(RunHandle[JSON]):
    """A run in `Agent.run`. If its code has only looked for an answer, the caller doesn't wait for that either."""

    def __init__(self, store: WorkflowStore, log: AgentLog, run_id: str, caller: CallerOfRun) -> None:
        super().__init__(store, log.agent.name, run_id)
        self._steps, self._polled = log.agent.steps, ""
        self.caller: Final = caller
        self.on_workflow: Callable[[str], None] = lambda _name: None

    async def json_result(self) -> JSON:
        """Return the result as it is stored, which is how a calling run has to record it."""
        return await self._stored_result()

    async def _ended(self) -> workflow_pb2.RunInfo:
        request = workflow_pb2.FollowRunRequest(agent=self._store.ref(self._agent), id=self._id)
        async with aclosing(self._follow(request)) as responses:
            while True:
                await self.caller.check((response := await anext(responses)).run)
                if response.is_last or await self._ends_wait(response.run):
                    return response.run
                self.on_workflow(response.run.workflow)

    async def _ends_wait(self, run: workflow_pb2.RunInfo) -> bool:
        if run.status != workflow_pb2.RUN_STATUS_WAITING:
            return False
        if any(map(is_hold, run.questions)):
            raise held_error(await self._store.info(run, 0, is_paused=False))
        for question in run.questions:
            if await self._steps.first_completed(poll_prefix(run, question)):
                self._polled = question
        return bool(self._polled)

    async def _outcome(self, run: workflow_pb2.RunInfo) -> JSON:
        if self._polled:
            raise unanswered(self._polled)
        return await super()._outcome(run)


async def run_here(
    store: WorkflowStore,
    open_log: Callable[[WorkflowStore, str], AgentLog],
    workflow: Workflow[Any],
    request: workflow_pb2.StartRunRequest,
    arguments: Arguments,
    ttl_s: float,
    blocking: Blocking | None,
) -> object:
    """Start or continue a run, and execute it in this process until it has ended. See `Agent.run`."""
    agent, request.budget = request.agent.agent, workflow.budget_text
    worker = Worker(
        store,
        open_log,
        [workflow],
        concurrency=1,
        prefix="",
        ttl_s=ttl_s,
        grace_s=GRACE_S,
        blocking=blocking,
        agent=agent,
    )
    if (execution := current_execution()) is not None and execution.store.is_same(store):
        execution.check_other_agent(agent)
        request.parent.agent, request.parent.id = execution.agent[1], execution.id
    else:
        check_no_budget(workflow.name)
    scope, outer = CURRENT.get(), INLINE_CALL.get()
    call = outer or (scope and (scope.run.payer or Scope(scope.run)))

    async def run(key: str) -> JSON:
        request.id = (key or store.calls.runtime.new_key())[-20:]
        request.reserves = True
        if execution is not None and request.HasField("parent"):
            request.inherits_cancel = not execution.cancellation.is_delivered
        given = await arguments_to_continue(store, workflow, agent, arguments) if request.continues else arguments
        caller = CallerOfRun(store, request, scope)
        answer = await caller.start(given)
        started = answer.run
        if request.continues and answer.replayed:  # Another caller may have come at the same moment.
            await arguments_to_continue(store, workflow, agent, arguments)
        if key and started.status == workflow_pb2.RUN_STATUS_FAILED:  # The calling run tries this call again.
            is_asked = execution is not None and execution.retries
            if is_asked or not await store.cleanup_of(agent, started.id):  # Otherwise it gets the same error.
                await store.retry(agent, started.id, started.retries)
        for held in filter(is_hold, started.questions):  # This wakes it, since the caller may have other code.
            await store.wake(agent, held)
        if started.behind:
            text = "agent %s first has to end its run %s. If nothing executes that run, start a worker or cancel it"
            warn(logger, text, agent, started.behind, code=WarningCode.AGENT_BUSY)
        elif started.status == workflow_pb2.RUN_STATUS_QUEUED and not started.ready_unix_ms:
            text = "agent.run waits until the lease of agent %s is released. If the caller holds it, that never happens"
            warn(logger, text, agent, code=WarningCode.AGENT_BUSY)
        await caller.wait_for_connected_caller()
        handle = _RunHere(store, open_log(store, agent), started.id, caller)
        INLINE_CALL.set(call if call and call.run.execution else None)
        permits = execution.run.replay.permits if execution and execution.store.calls is store.calls else None
        try:
            # After a crash, another worker may execute the child, and doesn't know the permits around this call.
            with permits.awaiting([started.number]) if permits and request.HasField("parent") else nullcontext():
                return await worker._result_of(handle, started.number)  # noqa: SLF001 - not public
        finally:
            INLINE_CALL.set(outer)

    identity: list[JSON] = [agent, workflow.name, arguments.identity]
    result = await recorded("agent.run", identity, run, target=identity[:2], values=arguments.values)
    return typed_result(workflow.types, result, identity, counts=True)


def check_workflows(workflows: Sequence[object], *, is_blocking: bool) -> None:
    """Raise `Invalid` unless one client can execute all of these."""
    names: dict[str, object] = {}
    for each in workflows:
        if not isinstance(each, Workflow):
            raise Invalid("a worker runs workflows: decorate the function with @tallystick.workflow")
        if names.setdefault(each.name, each) is not each:
            raise Invalid(f"two workflows have the name {each.name!r}: give one another, with workflow(name=...)")
        if each.name.startswith(TRIAL):
            raise Invalid(f"the names that begin with {TRIAL!r} are those of forks: give workflow {each.name} another")
        if each.is_async == is_blocking:
            kind, client = ("an `async def`", "connect") if each.is_async else ("a plain function", "sync.connect")
            raise Invalid(f"workflow {each.name} is {kind}, so it needs a client from tallystick.{client}")
    if not names:
        raise Invalid("a worker needs at least one workflow", metadata={"field": "workflows"})
