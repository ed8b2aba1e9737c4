"""One execution of a run by a worker: from the claim until the run ends, is suspended, or loses its lease.

It is a `Run`, so steps, questions and remembered failures work as they do in `Agent.run`. What it adds:

- When the code only waits, the run is suspended. Its waits and all later calls then raise `Suspended`.
- A cancel reaches the code at the first call that has no kept outcome, so every execution gets it at the same place.
- If the lease or the cluster is lost, the code gets `Suspended` and no error, so it takes no other way because of that.
"""

from __future__ import annotations

import asyncio
import logging
import math
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, cast
from weakref import WeakKeyDictionary, WeakSet

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, decode
from tallystick._rpc.calls import Calls
from tallystick.causality.read_tracker import caller_thread
from tallystick.errors import (
    Conflict,
    Invalid,
    QuotaExceeded,
    Reason,
    Refused,
    StaleOwner,
    TallystickError,
    Unavailable,
    Undecided,
)
from tallystick.leases.pause_gate import PauseGate
from tallystick.runs.identity import NOTE
from tallystick.runs.json_conversion import to_json
from tallystick.runs.log import AgentLog
from tallystick.runs.notes import ASKED, CANCELLED
from tallystick.runs.outcomes import Call, Outcomes
from tallystick.runs.pitfalls import cleaned_up_while_waiting, used_other_agent_in_workflow, warn_once
from tallystick.runs.questions import Question, Questions, check_answer
from tallystick.runs.retry import GiveUp, mark_final
from tallystick.runs.run import Invoke, Run, recorded
from tallystick.runs.scope import CURRENT, Caller, Scope, outside_runs
from tallystick.runs.stored_errors import stored_error
from tallystick.runs.threads import POOL_TASK, watching_threads
from tallystick.v1 import workflow_pb2
from tallystick.workflows.output import Output, OutputWriter
from tallystick.workflows.store import Duration, milliseconds, unix_ms_of
from tallystick.workflows.tasks import Code
from tallystick.workflows.values import Cancelled, RunCancelled, Suspended, steps_name

if TYPE_CHECKING:
    from tallystick._blocking.caller_thread import Submit
    from tallystick.agents.agent import Agent
    from tallystick.leases.lease import ClaimedLease
    from tallystick.runs.step_function import StepCall, StepFunction
    from tallystick.workflows.decorator import Workflow

T = TypeVar("T")

RUN_CALLS: Final = 10_000
"""Maximum number of calls in one run of a workflow, since each wake-up replays them."""
WAITING_S: Final = 2.0
"""How long a run may do nothing but wait before it gives up its worker."""

_PRESSED_S: Final = 0.1
"""The same, if other runs wait for the worker."""
_UNWIND_S: Final = 5.0
"""How long the code may take to end after `Suspended`, before its task is cancelled."""
_LONGEST_NAP_S: Final = 60.0
"""A sleep looks at cluster time again after this long, since the worker's clock may drift."""
_UNKNOWN_TIME_S: Final = 0.5
_OVER: Final = 0
"""The end of a wait that only looks."""
_QUESTION_ID_CHARS: Final = 8
_RECEIVE: Final = "agent.receive"
_SLEEP: Final = "agent.sleep"
_WAITS: Final = frozenset({_RECEIVE, _SLEEP, "run.result", "ask"})
_COUNTED: Final = frozenset({_RECEIVE, _SLEEP, "agent.now", "agent.random_id", "agent.read"})
"""Equal calls of these have different outcomes, and only their order says which one is whose."""

logger = logging.getLogger(__name__)


class Blocking(NamedTuple):
    """What a worker of the blocking client needs: the blocking form of an agent, and the way to its event loop."""

    agent: Callable[[Agent], object]
    submit: Submit[JSON]


@dataclass(frozen=True, slots=True, eq=False)
class Wait:
    """One thing that the code waits for.

    Attributes:
        until_unix_ms: the wait is over at this cluster time at the latest.
        is_inside: a step waits, so the run cannot be suspended for it.
        question, run: the id of a question, or the number of a run.
    """

    until_unix_ms: int | None
    is_inside: bool
    wants_message: bool = False
    question: str = ""
    run: int = 0


@dataclass(slots=True)
class _Activity:
    """What the code outside steps is doing.

    Attributes:
        calls: the number of its calls that have not returned.
        held: how many of them wait at the gate, since the worker is stopping.
        waits: each with the future that interrupts it with an error.
    """

    calls: int = 0
    held: int = 0
    waits: dict[Wait, asyncio.Future[BaseException]] = field(default_factory=dict)

    @property
    def is_idle(self) -> bool:
        return 0 < self.calls == self.held + sum(not wait.is_inside for wait in self.waits)


class Execution(Run):
    """Executes one claimed run.

    Args:
        stored: the run as the claim returned it.
        agent: the object that the function gets. Its writes carry the epoch of `lease`.
        blocking: set if the function is a plain one, which then gets a thread.
        on_change: called when `needs_worker` may have changed.
    """

    def __init__(
        self,
        stored: workflow_pb2.RunInfo,
        workflow: Workflow[Any],
        agent: Agent,
        lease: ClaimedLease,
        writer: OutputWriter,
        blocking: Blocking | None,
        on_change: Callable[[], None],
    ) -> None:
        self.store: Final = writer.store
        self.id: Final = stored.id
        self.number: Final = stored.number
        self.is_end_stored = False
        self._calls: Calls = self.store.calls
        self._agent_log = AgentLog(agent)
        self._people = Questions(self._calls, agent.namespace, agent.client.agent)
        name, loop = steps_name(stored.token), asyncio.get_running_loop()
        super().__init__(
            (agent.namespace, agent.name, agent.branch),
            name,
            self._agent_log,
            self._people,
            self._calls.runtime,
            blocking.submit if blocking else lambda coroutine: asyncio.run_coroutine_threadsafe(coroutine, loop),
            PauseGate(),
            self._calls.guard,
            outcomes=_GatedOutcomes(self, agent.name, name, self._agent_log),
        )
        self._stored, self._workflow, self._agent, self._lease = stored, workflow, agent, lease
        self._blocking, self._on_change = blocking, on_change
        self._output = Output(writer, stored, self.abandon)
        self._activity = _Activity()
        self._call_count = 0
        self._attempts: dict[str, int] = {}
        self._oldest_read: int | None = None
        self._unseen: dict[str, None] = {}
        self._spare_receives: WeakKeyDictionary[Scope, list[int]] = WeakKeyDictionary()
        self._code: asyncio.Future[object] | None = None
        self._scope = Scope(self)
        self._tasks = Code(self)
        self._overtaken: dict[str, WeakSet[object]] = {}
        self._has_named_questions = False
        self._is_kept_awake = False
        self._is_replaying = True
        self._wants_cancel = bool(stored.cancel)
        self._has_cancelled = False
        self._cancelling: asyncio.Task[None] | None = None
        self._before_cancel: list[asyncio.Future[None]] = []
        self._patience_s = WAITING_S
        self._is_handed_back = False
        self._idle_timer: asyncio.TimerHandle | None = None
        self._suspending: asyncio.Task[None] | None = None
        self._over: asyncio.Future[None] = loop.create_future()

    # For the worker

    @property
    def gate(self) -> PauseGate:
        return self._gate

    @property
    def needs_worker(self) -> bool:
        """False while it cannot be suspended though it waits for another run, which may need this place."""
        return not any(wait.run and (wait.is_inside or self._is_kept_awake) for wait in self._activity.waits)

    @property
    def has_cancelled(self) -> bool:
        """Whether the code has got the cancel."""
        return self._has_cancelled

    async def execute(self) -> None:
        """Run the function, and store how it has ended unless the run was suspended."""
        watchers = [asyncio.create_task(each) for each in (self._watch_lease(), self._watch_deadline())]
        try:
            with suppress(Suspended), self.reaching_store(), watching_threads():
                await self._load()
                await self._end(*await self._run_code())
        finally:
            self._mark_over()
            for task in (*watchers, self._code, self._suspending, self._cancelling):
                if task is not None:
                    task.cancel()
            await asyncio.wait(watchers)

    def cancel(self) -> None:
        """Give the code the cancel that is stored: now, or once it has got its kept results."""
        self._wants_cancel = True
        if self._is_replaying or self._has_cancelled:
            if self._idle_timer is None:
                self._changed()
        elif self._blocking is None:
            self._cancelling = self._cancelling or asyncio.create_task(self._cancel_in_turn())
        elif self._activity.waits:
            self._deliver_cancel()

    def press(self) -> None:
        """Give up the worker sooner if the code only waits, since other runs are ready."""
        if self._patience_s > _PRESSED_S:
            self._patience_s = _PRESSED_S
            self._changed()

    def hand_back(self) -> None:
        """Begin no further step, and suspend the run once those in progress have ended."""
        self._is_handed_back, self._patience_s = True, 0.0
        self._changed()

    def abandon(self) -> None:
        """Stop the code. The run is recovered once its lease has ended."""
        if not self._over.done():
            self._mark_over()
            if isinstance(self._code, asyncio.Task) and self._code is not asyncio.current_task():
                self._code.cancel()

    # For the calls of the code

    async def now_unix_ms(self) -> int:
        """Return cluster time."""
        while (found := await self._own_run()).is_time_unknown:  # noqa: ASYNC110 - until the clocks agree
            await asyncio.sleep(_UNKNOWN_TIME_S)
        return found.now_unix_ms

    def has_read(self, seq: int) -> None:
        """Record that the code has read the state at a seq, which a retry needs again."""
        self._oldest_read = seq if self._oldest_read is None else min(self._oldest_read, seq)

    def emit(self, scope: Scope, kind: workflow_pb2.OutputKind.ValueType, value: object) -> None:
        """Add an event to the output. Any thread may call this."""
        if self._over.done() and not self.has_ended:
            raise Suspended
        self.check_running()
        is_value = kind == workflow_pb2.OUTPUT_KIND_VALUE
        if is_value and self._blocking is not None and scope.inside and self._take_cancel():
            raise Cancelled
        if scope.inside and not scope.attempt:  # It is the effect of `agent.step`.
            self._begin_attempt(scope, int(self._stored.has_run_before))
        text = self.store.values.text(to_json(value))
        if not scope.inside:  # The node knows it by this name if an earlier execution has emitted it.
            digest = digest_of([kind, text.decode()])
            step = f"{digest}:{scope.counts.next(digest)}"
        elif scope.attempt == self._attempts[scope.inside]:
            step = scope.inside.removeprefix(f"{self.name}:")
        else:
            return  # A thread or task has outlived its attempt.
        self._output.add(workflow_pb2.OutputEvent(kind=kind, step=step, attempt=scope.attempt, value=text))

    async def wait(
        self, label: str, identity: JSON, timeout_s: float | None, look: Callable[[Wait], Awaitable[JSON]]
    ) -> JSON:
        """Return the kept outcome of a wait, or keep that of `look`. The timeout counts across executions."""
        caller = _caller()

        async def remembered() -> JSON:
            call = await self.outcomes.recall(Call(caller, label, digest_of([label, caller.scope.inside, identity])))
            if call.is_kept:
                return call.result
            async with self.outcomes.making(call):
                try:
                    outcome = await look(await self._wait_of(call, timeout_s))
                except RunCancelled:  # A cancel reaches the children too, and their end may be the first news of it.
                    if not self._has_cancelled and (await self._own_run()).run.cancel:
                        self._wants_cancel = True
                        await self._cancel_at(caller)
                    raise
                return await self.outcomes.keep(call, outcome)

        return await self.on_own_loop(remembered)

    async def waiting(self, wait: Wait, look: Callable[[], Coroutine[object, None, T]] | None = None) -> T | None:
        """Return what `look` returns, or None at the wait's time. The run may be suspended meanwhile.

        `look` must change nothing: the node decides whether the wait is over when it suspends the run.
        """
        await self._check_not_over()
        interrupt = self._activity.waits[wait] = self.loop.create_future()
        tasks: list[asyncio.Task[Any]] = [] if look is None else [asyncio.create_task(look())]
        if wait.until_unix_ms is not None:
            tasks.append(asyncio.create_task(self._sleep_until(wait.until_unix_ms)))
        try:
            self._changed()
            if self._blocking is not None and self._wants_cancel:
                self._deliver_cancel()
            await asyncio.wait([interrupt, *tasks], return_when=asyncio.FIRST_COMPLETED)
        finally:
            del self._activity.waits[wait]
            self._changed()
            for task in tasks:
                task.cancel()
                task.add_done_callback(_retrieve)
        await self._check_not_over()
        if interrupt.done():
            raise interrupt.result()
        return cast("T | None", next(task for task in tasks if task.done()).result())

    async def sleep(self, until: datetime | Duration, key: str) -> None:
        """Wait for a duration or until a time. See `Agent.sleep`."""
        if isinstance(until, datetime):
            unix_ms = unix_ms_of("until", until)
            identity: JSON = {"until": unix_ms, "key": key}
            await self.wait(_SLEEP, identity, None, lambda wait: self.waiting(replace(wait, until_unix_ms=unix_ms)))
        else:  # The duration is no part of its identity, so code may compute it from the clock or draw it at random.
            await self.wait(_SLEEP, key, milliseconds("until", until) / 1000, self.waiting)

    async def recorded_now(self, key: str) -> int:
        """Return cluster time as the first execution saw it here."""
        return cast("int", await recorded("agent.now", key, lambda _: self.now_unix_ms()))

    async def random_id(self, key: str) -> str:
        """Return an id that is the same in every execution."""

        async def drawn(_key: str) -> JSON:
            return self._calls.runtime.new_key()

        return cast("str", await recorded("agent.random_id", key, drawn))

    async def receive(self, timeout_s: float | None) -> JSON:
        """Take the next message, or return None after the timeout. See `Agent.receive`."""
        if timeout_s is not None:
            timeout_s = milliseconds("timeout_s", timeout_s) / 1000
        caller = _caller()
        scope, digest = caller.scope, digest_of([_RECEIVE, caller.scope.inside])
        spare = self._spare_receives.setdefault(scope, [])
        count = spare.pop() if spare else scope.counts.next(digest)
        name = self.outcomes.name_of(_RECEIVE, digest, count)
        self._unseen[name] = None  # The end of the run puts back a message that was taken and never returned.
        try:
            with outside_runs():
                call = await self.outcomes.recall(Call(caller, _RECEIVE, digest, is_question=True, count=count))
                message = call.result
                if not call.is_kept:
                    async with self.outcomes.making(call):
                        message = await self._take_message(call, await self._wait_of(call, timeout_s))
        except (asyncio.CancelledError, Cancelled):  # If it has taken a message, the next `receive` gets that.
            spare[:] = sorted([*spare, count], reverse=True)
            raise
        if self._code is not None and self._code.done():  # The function has left this task behind.
            raise _suspended()
        del self._unseen[name]
        return message

    def check_other_agent(self, agent: str) -> None:
        """Refuse a wait for a run that is queued behind this one."""
        if agent == self.agent[1]:
            raise Conflict(
                f"run {self.id!r} cannot wait for a run of its own agent {agent!r}, which executes one run at a time",
                reason=Reason.RUN_CIRCLE,
            )

    @contextmanager
    def reaching_store(self) -> Iterator[None]:
        """Raise `Suspended` in place of an error which says that the lease or the cluster is lost."""
        try:
            yield
        except TallystickError as error:
            self.raise_if_lost(error)
            raise

    @contextmanager
    def calling(self, scope: Scope) -> Iterator[None]:
        """Count the block as a call in progress, during which the run is not suspended."""
        self.call_begins(scope)
        try:
            yield
        finally:
            self.call_ends(scope)

    # For `_GatedOutcomes`

    def call_begins(self, scope: Scope) -> None:
        if not scope.inside:
            if (task := asyncio.current_task()) is not None:
                self._tasks.callers.add(task)
            self._activity.calls += 1
            self._changed()

    def call_ends(self, scope: Scope) -> None:
        if not scope.inside:
            self._activity.calls -= 1
            self._changed()

    async def before_recall(self, call: Call) -> None:
        """Refuse a call of an execution that is over, or of a run that has made too many."""
        is_unwinding = call.caller.is_thread or not isinstance(call.caller.handling, Exception | None)
        if self._over.done() and self._suspending is not None and not (is_unwinding or self._is_handed_back):
            warn_once(
                f"workflow {self._workflow.name} called {call.label} after its run had been suspended, so that call "
                "happens only when the run's wait is over. Put slow work into steps, and use agent.sleep for timers"
            )
        await self._check_not_over()
        if self._has_cancelled and (task := asyncio.current_task()) is self._code and task is not None:
            task.uncancel()  # Otherwise `asyncio.timeout` in the cleanup would take its own cancel for this one.
        if call.label in _COUNTED and not call.caller.scope.inside:
            self._check_order(call)
        self._call_count += 1
        if self._call_count > RUN_CALLS:
            raise QuotaExceeded(
                f"run {self.id!r} has made {RUN_CALLS} calls, the maximum. "
                "A longer loop starts its successor and returns",
                reason=Reason.RUN_QUOTA,
                metadata={"limit": str(RUN_CALLS)},
            )

    async def before_making(self, call: Call) -> None:
        """Hold a call that has no kept outcome, if the run is cancelled or handed back."""
        scope = call.caller.scope
        if self._wants_cancel and not self._has_cancelled:
            await self._cancel_at(call.caller)
        self._is_replaying = False
        if self._is_handed_back and not scope.inside:
            self._activity.held += 1
            try:
                self._changed()
                await asyncio.wait([self._over])
            finally:
                self._activity.held -= 1
        await self._check_not_over()

    def got_cancel(self, call: Call) -> bool:
        """Return whether the cancel is still to come, and an earlier execution got it at this call."""
        is_due = self._wants_cancel and not self._has_cancelled
        return is_due and self.outcomes.notes.get(CANCELLED, call.key) is not None

    def note_cancel(self, call: Call, error: BaseException | None) -> None:
        """Remember a call that the cancel has ended. Its result may be stored all the same, and must not count."""
        is_hit = self._has_cancelled and error is not None and _is_cancel(error) and not call.caller.scope.inside
        if is_hit and self.outcomes.notes.get(CANCELLED, call.key) is None:
            self.outcomes.notes.add(CANCELLED, call.key, {})

    def raise_if_lost(self, error: BaseException | None) -> None:
        is_own = isinstance(error, StaleOwner) and not self._lease.is_held
        if is_own or isinstance(error, Unavailable | Undecided):
            if not self._over.done():
                logger.warning("run %s of agent %s is left to be recovered: %s", self.id, self.agent[1], error)
            self.abandon()
            raise _suspended() from None

    def is_expected_cancel(self, label: str) -> bool:
        """Return whether a later execution takes the same way after this call was cancelled."""
        return self._has_cancelled or label in _WAITS

    def _check_order(self, call: Call) -> None:
        """Refuse a call if an equal one has come first by chance, since a later execution could swap their outcomes.

        Kept results return in their first order. That orders the calls of tasks, but not those of threads, and not
        those that follow a timer or a thread.
        """
        own: object = POOL_TASK.get() or asyncio.current_task()
        if own in self._overtaken.get(call.digest, ()):
            remedy = "Give each a `key`" if call.label not in (_RECEIVE, "agent.read") else "Call it in one of them"
            raise Invalid(
                f"two parallel tasks or threads of workflow {self._workflow.name} call {call.label}, and a later "
                f"execution could swap their results. {remedy}, or move it into a step with arguments"
            )
        others: list[object] = [each for each in list(self.threads) if each is not self._tasks]
        if self._blocking is None and own is not self._code:
            others += self._tasks.tasks_at_work()
        if others := [each for each in others if each is not own]:
            self._overtaken.setdefault(call.digest, WeakSet()).update(others)

    # Where it differs from a plain run

    def used_other_agent(self) -> None:
        used_other_agent_in_workflow(self._workflow.name)

    async def is_done(self, scope: Scope, step: StepFunction, values: tuple[object, ...]) -> bool:
        name = step.once_name(values)

        async def look(_key: str) -> JSON:
            found = await self._agent_log.find(name)
            return found is not None and found.is_completed

        return bool(await self.record(scope, "done", name, look))

    def _saw_done(self, scope: Scope, step: StepFunction, values: tuple[object, ...], *, is_done: bool) -> None:
        """The answer is kept, so every execution makes the same calls."""

    async def ask(
        self, scope: Scope, value: JSON, response_schema: JSON, timeout_s: float | None, question_id: str | None = None
    ) -> JSON:
        self._has_named_questions |= question_id is not None
        return await super().ask(scope, value, response_schema, timeout_s, question_id)

    def _named(self, question: Question, question_id: str) -> Question:
        """It belongs to the run all the same, since models and loops reuse their ids."""
        return replace(question, id=question_id)

    def _question_id(self, name: str) -> str:
        """The node withdraws the questions of a run that ends, and knows them by the first part."""
        return self._stored.token[:_QUESTION_ID_CHARS] + digest_of(name)[:_QUESTION_ID_CHARS]

    async def _answer(self, call: Call, question: Question, timeout_s: float | None) -> JSON:
        wait = replace(await self._wait_of(call, timeout_s), question=question.id)
        notes, key = self.outcomes.notes, digest_of([question.id, self._stored.retries])
        if notes.get(ASKED, key) is None:  # Otherwise a question that is missing has been withdrawn.
            if self._has_named_questions:
                await self._people.withdraw_of_other_run(question)
            with suppress(TimeoutError):
                return await self._people.ask(question, 0)
            notes.add(ASKED, key, {})
            await notes.write()
        await self.waiting(wait, lambda: self._people.wait(question.agent, question.id, None))
        try:
            answer = await self._people.wait(question.agent, question.id, 0)
        except TimeoutError:
            error = TimeoutError(f"question {question.id!r} has no answer yet; it stays open")
            mark_final(error)
            raise error from None
        with suppress(Invalid):
            return check_answer(question, answer)
        return await self._people.ask(question, timeout_s)  # That drops an answer which doesn't fit.

    async def _invoke(
        self, invoke: Invoke, call: Call, step: StepCall, scope: Scope, filled: Mapping[str, object]
    ) -> JSON:
        self._begin_attempt(scope, int(call.found is not None))
        result = await invoke(step, scope, filled)
        await self._output.flush()  # Before the result is stored, since a kept step emits nothing again.
        await self._check_not_over()
        return result

    def _begin_attempt(self, scope: Scope, assumed: int) -> None:
        """Number the attempt at a step, after `assumed` others if none is known, and withdraw the output of those."""
        earlier = self._attempts.get(scope.inside, assumed)
        scope.attempt = self._attempts[scope.inside] = earlier + 1
        if earlier:
            kind, name = workflow_pb2.OUTPUT_KIND_RESET, scope.inside.removeprefix(f"{self.name}:")
            self._output.add(workflow_pb2.OutputEvent(kind=kind, step=name, attempt=scope.attempt))

    # The life of the execution

    async def _own_run(self) -> workflow_pb2.RunResponse:
        return await self.store.get(self.agent[1], self.id, is_brief=True)

    async def _load(self) -> None:
        stored = self._stored
        if not stored.arguments:  # The claim's answer had no room for them.
            whole = (await self.store.get(stored.agent, stored.id)).run
            stored.arguments, stored.result = whole.arguments, whole.result
        earlier = await self._agent_log.earlier(self.name) if stored.has_run_before else []
        self._is_replaying = stored.has_run_before
        self._attempts = {step.name: step.attempt for step in earlier if NOTE not in step.name}
        if earlier:
            await self._agent.steps.load(prefix=f"{self.name}:")
            await self.outcomes.load(earlier)
        if stored.result:  # The run has failed with this, and is retried.
            failure = cast("dict[str, Any]", await self.store.load(stored.result))
            await self.outcomes.notes.forget(self.outcomes.notes.named(failure.get("forget", ())))

    async def _run_code(self) -> tuple[workflow_pb2.RunStatus.ValueType, JSON]:
        """Return the status and the result with which the run ends, or raise `Suspended`."""
        scope = self._scope
        try:
            result = await self._call_function(scope)
            await self._check_not_over()
            return workflow_pb2.RUN_STATUS_DONE, self._workflow.types.result_json(result)
        except BaseException as error:
            if (
                isinstance(error, asyncio.CancelledError)
                and cast("asyncio.Task[None]", asyncio.current_task()).cancelling()
            ):
                raise
            await self._check_not_over()
            self.raise_if_lost(error)
            if self._has_cancelled and _is_cancel(error):
                return workflow_pb2.RUN_STATUS_CANCELLED, None
            return workflow_pb2.RUN_STATUS_FAILED, await self._failure(scope, error)

    async def _call_function(self, scope: Scope) -> object:
        arguments = await self.store.load(self._stored.arguments)
        await self._check_not_over()
        agent = self._agent if self._blocking is None else self._blocking.agent(self._agent)
        function = self._workflow.with_arguments(agent, arguments)
        with scope.entered():
            if self._blocking is None:
                code = self._code = self._tasks.start_task(function, self._over.done)
            else:
                code = self._code = self._tasks.start_thread(function)
        code.add_done_callback(_retrieve)
        if self._wants_cancel:
            self.cancel()
        ends: list[asyncio.Future[Any]] = [code, self._over]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if self._over.done():
            is_in_step = self._blocking is not None and self._suspending is None  # Nothing can interrupt its thread.
            await asyncio.wait([code], timeout=0 if is_in_step else _UNWIND_S)
            raise Suspended
        return code.result()

    async def _failure(self, scope: Scope, error: BaseException) -> JSON:
        scope.failures.has_ended = True
        if cleanup := scope.failures.cleanup_while_waiting(error):
            cleaned_up_while_waiting(cleanup)
        ending = [note for failure in scope.failures.that_ended(error) for note in failure.notes]
        forget = [] if isinstance(error, GiveUp) else self.outcomes.notes.drop(ending)
        await self.outcomes.notes.write()
        frames = traceback.extract_tb(error.__traceback__)
        if isinstance(error, GiveUp):
            error = error.error
        if not isinstance(error, Exception):
            error = RuntimeError(f"workflow {self._workflow.name} ended with {type(error).__name__}")
        own = [frame for frame in frames if "/tallystick/" not in frame.filename.replace("\\", "/")]
        place = f"{own[-1].filename}:{own[-1].lineno}" if own else "its start"
        text = "run %s of agent %s has failed with %s at %s; `tallystick run show` has the message"
        logger.warning(text, self.id, self.agent[1], type(error).__name__, place)
        return {"error": stored_error(error), "forget": list(forget), "traceback": "".join(traceback.format_list(own))}

    async def _end(self, status: workflow_pb2.RunStatus.ValueType, result: JSON) -> None:
        self.has_ended = True
        await self._output.flush()
        await self._calls.background.settle(self.agent[1])  # A cancelled step ends under the lease.
        await self._check_not_over()
        if self._has_named_questions and status != workflow_pb2.RUN_STATUS_FAILED:  # The node withdraws the others.
            await self._people.withdraw(self.agent[1], run=self.name)
        try:
            await self._store_end(status, result)
        except Refused as error:  # The result is too large, or names a payload that doesn't exist.
            self.raise_if_lost(error)
            await self._store_end(workflow_pb2.RUN_STATUS_FAILED, {"error": stored_error(error)})

    async def _store_end(self, status: workflow_pb2.RunStatus.ValueType, result: JSON) -> None:
        request = workflow_pb2.EndRunRequest(
            agent=self.store.ref(self.agent[1]),
            number=self._stored.number,
            epoch=self._stored.epoch,
            status=status,
            result=await self.store.values.store(result, None),
            read_seq=0 if self._oldest_read is None else self._oldest_read + 1,
            unseen=() if status == workflow_pb2.RUN_STATUS_FAILED else self._unseen,  # A retry gets them.
            actor=self.store.actor,
        )
        async with self._gate.write():  # A pause writes under the run's lease, which this ends.
            await self._lease.ended_by(self.store.write(lambda stub: stub.EndRun, request))
        self.is_end_stored = True

    async def _watch_lease(self) -> None:
        if await self._lease.wait_lost() and self._suspending is None:
            self.abandon()

    async def _watch_deadline(self) -> None:
        if self._stored.deadline_unix_ms and not self._stored.cancel:
            request = workflow_pb2.CancelRunRequest(agent=self.store.ref(self.agent[1]), id=self.id)
            with suppress(Suspended, TallystickError), self.reaching_store():
                await self._sleep_until(self._stored.deadline_unix_ms)
                await self.store.write(lambda stub: stub.CancelRun, request)

    # Waiting, and being suspended

    async def _wait_of(self, call: Call, timeout_s: float | None) -> Wait:
        until_unix_ms = self.outcomes.stored_deadline(call)
        if until_unix_ms is None and timeout_s is not None:
            until_unix_ms = await self.now_unix_ms() + math.ceil(timeout_s * 1000) if timeout_s > 0 else _OVER
            if until_unix_ms != _OVER:
                await self.outcomes.store_deadline(call, until_unix_ms)
        await self.outcomes.notes.write()
        return Wait(until_unix_ms, bool(call.caller.scope.inside))

    async def _sleep_until(self, unix_ms: int) -> None:
        while unix_ms != _OVER and (left_ms := unix_ms - await self.now_unix_ms()) > 0:  # noqa: ASYNC110 - a timer
            await asyncio.sleep(min(left_ms / 1000, _LONGEST_NAP_S))

    async def _take_message(self, call: Call, wait: Wait) -> JSON:
        ref, store = self.store.ref(self.agent[1]), self.store
        request = workflow_pb2.TakeMessageRequest(
            agent=ref, epoch=self._stored.epoch, step=call.name, actor=store.actor
        )

        async def has_message() -> bool:
            watch = workflow_pb2.WatchInboxRequest(agent=ref)
            async with aclosing(
                store.follow(lambda stub: stub.WatchInbox, watch, workflow_pb2.WatchInboxResponse)
            ) as news:
                while not (await anext(news)).has_message:
                    pass
            return True

        while not (
            text := (await self._lease.send(request, lambda: store.write(lambda stub: stub.TakeMessage, request))).value
        ):
            if wait.until_unix_ms == _OVER or not await self.waiting(replace(wait, wants_message=True), has_message):
                return await self.outcomes.keep(call, None)
        self.outcomes.was_kept(call)
        return await store.values.restored(decode(text))

    def _changed(self) -> None:
        """Start the time after which the run is suspended, or stop it if the code is doing something."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer, self._is_kept_awake = None, False
        if self._suspending is None and not self._over.done():
            if self._activity.is_idle:
                self._idle_timer = self.loop.call_later(self._patience_s, self._begin_suspending)
            elif self._wants_cancel and self._is_replaying and self._blocking is None and not self._activity.calls:
                self._idle_timer = self.loop.call_later(WAITING_S, self._deliver_cancel)  # No call may ever come.
        self._on_change()

    def _begin_suspending(self) -> None:
        has_time_limit = self._tasks.has_time_limit()
        is_at_work = has_time_limit or self._tasks.is_at_work()
        if is_at_work and not self._is_handed_back:
            if has_time_limit:
                warn_once(
                    f"workflow {self._workflow.name} waits under a time limit of asyncio, so it keeps its worker, and "
                    "a later execution doesn't remember the timeout. Use timeout_s, or a race with agent.sleep"
                )
            self._idle_timer, self._is_kept_awake = self.loop.call_later(WAITING_S, self._begin_suspending), True
            self._on_change()
            return
        # The request is made now, since a cancel or another call may come before the task begins.
        waits = list(self._activity.waits)
        times = [max(1, wait.until_unix_ms) for wait in waits if wait.until_unix_ms is not None]
        request = workflow_pb2.SuspendRunRequest(
            agent=self.store.ref(self.agent[1]),
            number=self._stored.number,
            epoch=self._stored.epoch,
            wake_unix_ms=1 if self._activity.held or is_at_work else min(times, default=0),
            wants_message=any(wait.wants_message for wait in waits),
            questions=[wait.question for wait in waits if wait.question],
            runs=[wait.run for wait in waits if wait.run],
            knows_cancel=self._has_cancelled,
            actor=self.store.actor,
        )
        with outside_runs():
            self._suspending = asyncio.create_task(self._suspend(request))

    async def _suspend(self, request: workflow_pb2.SuspendRunRequest) -> None:
        try:
            await self.outcomes.notes.write()
            await self._output.flush()
            await self._calls.background.settle(self.agent[1])
            async with self._gate.write():
                await self._lease.ended_by(self.store.write(lambda stub: stub.SuspendRun, request))
        except TallystickError as error:
            if error.reason is Reason.RUN_CIRCLE:
                self._suspending, awaited = None, int(error.metadata["awaited"])
                self._interrupt(error, lambda wait: wait.run == awaited)
                self._changed()
                return
        self._mark_over()

    def _mark_over(self) -> None:
        if not self._over.done():
            self._over.set_result(None)
            self._interrupt(Suspended(), lambda _: True)
            self._changed()
            self._lease.lose()
            self._gate.open()

    def _interrupt(self, error: BaseException, which: Callable[[Wait], bool]) -> None:
        for wait, interrupt in self._activity.waits.items():
            if which(wait) and not interrupt.done():
                interrupt.set_result(error)

    async def _check_not_over(self) -> None:
        """Raise `Suspended` if the run was suspended. If the node is just deciding that, wait for it."""
        if self._suspending is not None and not self._over.done():
            await asyncio.wait([self._suspending, self._over], return_when=asyncio.FIRST_COMPLETED)
        if self._over.done():
            raise _suspended()

    # Cancelling

    async def _cancel_at(self, caller: Caller) -> None:
        """Raise the cancel at this call, once the calls beside it have got their kept results."""
        if self._blocking is not None:
            if self._take_cancel():
                raise Cancelled
            return
        cancelled = self.loop.create_future()
        self._before_cancel.append(cancelled)
        await caller.scope.order.turn(math.inf)
        self.loop.call_soon(self._deliver_cancel)  # A task that cancels itself would get the error twice.
        await cancelled

    async def _cancel_in_turn(self) -> None:
        """Deliver the cancel once the code has seen the results that were returned. Later ones wait behind it."""
        await self._scope.order.turn(math.inf)
        self._deliver_cancel()

    def _take_cancel(self) -> bool:
        """Return True once, if the run is to be cancelled."""
        is_due = self._wants_cancel and not self._has_cancelled
        self._has_cancelled |= is_due
        return is_due

    def _deliver_cancel(self) -> None:
        if self._code is None or not self._take_cancel():
            return
        self._is_replaying = False
        if self._blocking is not None:
            self._interrupt(Cancelled(), lambda _: True)
            return
        self._code.cancel()
        for cancelled in self._before_cancel:
            cancelled.cancel()


class _GatedOutcomes(Outcomes):
    """Lets the execution see each call begin and end."""

    def __init__(self, execution: Execution, agent: str, run: str, log: AgentLog) -> None:
        super().__init__(agent, run, "", log)
        self._execution = execution

    async def recall(self, call: Call) -> Call:
        execution, is_made = self._execution, False
        execution.call_begins(call.caller.scope)
        try:
            await execution.before_recall(call)
            with execution.reaching_store():
                call = await super().recall(call)
            if not call.is_kept:
                await execution.before_making(call)
                is_made = True
        except (asyncio.CancelledError, Cancelled) as error:
            if call.key:
                execution.note_cancel(call, error)
            raise
        else:
            return call
        finally:
            if not is_made:
                execution.call_ends(call.caller.scope)

    async def ended(self, call: Call, error: BaseException | None, *, is_poll: bool = False) -> None:
        try:
            self._execution.raise_if_lost(error)
            self._execution.note_cancel(call, error)
            await super().ended(call, error, is_poll=is_poll)
        except asyncio.CancelledError as cancel:
            self._execution.note_cancel(call, cancel)
            raise
        finally:
            self._execution.call_ends(call.caller.scope)

    def _is_void(self, call: Call) -> bool:
        return self._execution.got_cancel(call)

    def continues(self, scope: Scope) -> None:
        if self._execution.is_expected_cancel(scope.cancelled):
            scope.cancelled = ""
        super().continues(scope)


def current_execution() -> Execution | None:
    """Return the execution that the calling code belongs to, or None."""
    scope = CURRENT.get()
    return scope.run if scope is not None and isinstance(scope.run, Execution) and not scope.run.has_ended else None


def _caller() -> Caller:
    return cast("Scope", CURRENT.get()).caller(is_thread=caller_thread.get() is not None)


def _suspended() -> Suspended:
    """Return the exception. asyncio need not log it if nobody awaits the task that it ends."""
    if (task := asyncio.current_task()) is not None:
        task.add_done_callback(_retrieve)
    return Suspended("the run has given up this worker, and continues later")


def _retrieve(future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()


def _is_cancel(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_cancel, error.exceptions))
    return isinstance(error, asyncio.CancelledError | Cancelled)
