"""The life of a run: it waits for earlier runs and its lease, begins or continues, and ends or stores its error."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    aclosing,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakValueDictionary

from msgspec import Struct

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, JSONLike, decode, to_time
from tallystick._model.serialize import encode_object
from tallystick._model.step_names import ERROR, ERROR_CHARS, is_error
from tallystick._util.caller_thread import Submit
from tallystick._util.signatures import signature
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Conflict, Denied, Invalid, Reason, TallystickError, Unavailable, Undecided
from tallystick.leases.write_epoch import NO_LEASE, PauseGate
from tallystick.runs.asking import Asking
from tallystick.runs.call_identity.former_calls import Values, former_runs, has_classes
from tallystick.runs.call_identity.identity import (
    FIRST_RUN,
    NOTE,
    call_name,
    call_parts,
    ended_name,
    former_name,
    function_name,
    identity_of,
    module_name,
    next_run,
    run_arguments,
    run_identity,
    run_name,
    run_values,
    twin_modules,
    without_partial,
)
from tallystick.runs.call_identity.implicit_inputs import differing, plain_fields
from tallystick.runs.call_identity.lanes import LANE, InLane, Lane, own_lane, watch_continued_runs
from tallystick.runs.child_runs import ChildCall
from tallystick.runs.current import RUN_GUARD
from tallystick.runs.lease import RunLease
from tallystick.runs.log import AgentLog, EarlierStep
from tallystick.runs.notes import OBJECT, Notes
from tallystick.runs.outliving_steps import lasting_calls, origin_at
from tallystick.runs.pause import PauseGrants, PauseLeases
from tallystick.runs.questions import Question, of_program, schema_of
from tallystick.runs.replay import Replay
from tallystick.runs.retries.failed_calls import to_try_again
from tallystick.runs.retry import GiveUp
from tallystick.runs.run import Run
from tallystick.runs.scope import CURRENT, Scope
from tallystick.runs.serialization.arguments_and_results import Types
from tallystick.runs.serialization.hidden_fields import loses_content
from tallystick.runs.serialization.lookalikes import (
    ADD_FIELD,
    classes_in,
    has_objects,
    lookalike_run,
    other_class,
    replaced_marks,
)
from tallystick.runs.step_values import StepError
from tallystick.runs.steps import StepRequests
from tallystick.v1 import lease_pb2

if TYPE_CHECKING:
    from tallystick.agents.agent import Agent
    from tallystick.runs.questions import CheckType, Questions

logger = logging.getLogger(__name__)

STORE_ERROR_S: Final = 5.0
"""How long a run tries to store its error before it raises it all the same."""

_OBJECT_KEY: Final = digest_of(OBJECT)

_start_locks: Final[WeakValueDictionary[tuple[object, ...], asyncio.Lock]] = WeakValueDictionary()
"""A lock for each client and log. It exists only while a call of `run` holds it or waits for it."""


class RunCall(Struct):
    """One call of a run's function.

    Attributes:
        scope: the function is called within it. None: it is not to be called, since `result` is already known.
        result: what the function returned.
    """

    scope: Scope | None
    result: Any = None

    async def run(self, scope: Scope, function: Callable[[], Awaitable[object]]) -> None:
        """Await an async function. Only a replay watches its tasks, so that other runs don't pay for that."""

        async def awaited() -> object:
            scope.runs(coroutine := function())
            return await coroutine

        with scope.entered(), own_lane():
            if scope.run.replay.is_replay:
                watch_continued_runs(scope.run.loop)
                self.result = await InLane(awaited())
            else:
                self.result = await awaited()


class _Found(NamedTuple):
    """The run to begin or continue.

    Attributes:
        earlier: the calls and notes that its earlier executions have begun.
        results: those of the completed ones as JSON text, if they came with the lease.
        has_begun_end: the step that ends it is known to have begun.
    """

    name: str
    earlier: Sequence[EarlierStep] = ()
    results: dict[str, bytes] | None = None
    has_begun_end: bool = False


class Runs:
    """The runs of one `Agent` object."""

    def __init__(self, agent: Agent, writer: StepRequests, questions: Questions) -> None:
        self._agent, self._writer = agent, writer
        self._key = agent.namespace, agent.name, agent.branch
        self._questions = questions
        self._pauses = PauseGrants(PauseLeases(writer.calls, writer.ref, writer.actor), writer.fence)
        self._environment = writer.calls.runtime
        self._one_at_a_time = asyncio.Lock()
        self._scope: Scope | None = None
        self._has_ended_run = False
        self._threads_lane: Lane | None = None
        """The threads that have joined the run are compared with each other as branches of this lane."""

    @asynccontextmanager
    async def begin(
        self,
        function: Callable[..., object],
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        *,
        resume: bool,
        ttl_s: float,
        submit: Submit[JSON] | None = None,
    ) -> AsyncGenerator[RunCall]:
        """Begin a run, or continue the last one if it has not ended: `async with runs.begin(...) as call`.

        The end of the block ends the run, and so does `GiveUp`. Any other exception leaves it to be continued.

        Args:
            ttl_s: that of the lease, which is acquired unless the `Agent` object has one.
            submit: starts a coroutine on this event loop, from another thread; None: as asyncio does.

        Raises:
            RuntimeError: called by code of a run of this agent, which would wait for itself.
        """
        self._check_not_inside()
        lease = RunLease(self._writer, ttl_s)
        arguments = run_arguments(function, args, kwargs)
        identity = run_identity(function, arguments)
        values, child = run_values(function, args, kwargs), None
        if (caller := CURRENT.get()) is not None and not caller.run.has_ended:
            child = ChildCall(caller, self._key, function, Values(values, arguments, is_sent=False))
        if child is not None and (kept := await child.recall()) is not None:
            try:
                await self._end_if_open(kept[0], lease)
            finally:
                await child.returns()
            yield RunCall(None, kept[1])
            return
        lease.prefix = identity
        making = nullcontext(identity) if child is None else child.making(identity)
        async with making as first_identity, self._holding(lease) as gate:
            found = await self._find(function, arguments, lease)
            if first_identity != identity:  # The arguments mean the same as before, but are spelled differently.
                found = await self._find_former({first_identity: set()}) or found
            has_log = lease.start is None or lease.start.seq > 0
            if has_log and not found.earlier and found.name == run_name(identity, FIRST_RUN):
                found = (
                    await self._find_former(former_runs(values, arguments, partial(run_identity, function))) or found
                )
            classes = classes_in([values])
            if has_objects(classes) and not found.earlier and loses_content(values):  # An open run may be an older one.
                raise Invalid(
                    f"an argument of {function_name(function)} has a secret, a hidden field or a field of a subclass. "
                    "Those don't identify a run, so a later call could get this one's results",
                    reason=Reason.AMBIGUOUS_CALL,
                    advice="Pass a plain id, and load the rest inside the function.",
                )
            if resume and has_objects(classes):
                await self._check_classes(function, found, classes)
            if not resume:
                await self._end(found.name, self._log(found), may_have_questions=_has_questions(lease))
                found = _Found(next_run(identity_of(found.name), ended_name(found.name)))
            name, log = found.name, self._log(found)
            guard, module = self._agent.steps.results.guard, module_name(function)
            replay_class, span = self._tracing(function)
            replay = replay_class(
                self._agent.name,
                name,
                log,
                gate,
                self._environment.rng,
                guard,
                module=module,
                classes=classes,
            )
            if has_log and resume:
                await self._load_lasting(replay, log, found, lease.start)
            people, unix_ms = self._questions, self._environment.unix_ms
            asking = Asking(self._key, replay, unix_ms, lambda _, *asked: people.ask(*asked), people=people)
            run = Run(self._key, replay, asking, submit)
            run.given_agent, run.effect_seed = self._agent, self._writer.fence.effect_seed
            replay.stored_path = self._environment.stored_path
            run.payer = child.payer() if child else None
            await self._load(run, function, found)
            self._scope = scope = Scope(run)
            self._threads_lane = Lane()
            self._has_ended_run = False
            call = RunCall(scope)
            try:
                with span:
                    try:
                        yield call
                    except Exception as error:
                        if not isinstance(error, TallystickError):  # Those forget nothing that a call has followed.
                            await replay.journal.reach(scope, error=error)
                        raise
                    else:
                        await replay.journal.reach(scope)
                    finally:
                        run.has_ended, self._scope = True, None
            except GiveUp as given_up:
                if child is not None:
                    await child.ended(given_up.error)
                await _store_error(self._agent, name, given_up.error)
                await self._end(name, log, lease, may_have_questions=asking.has_asked or _has_questions(lease))
                raise given_up.error from given_up.error.__cause__
            except BaseException as error:
                if child is not None:  # First, or a kill in between would let the child try again.
                    await child.ended(error)
                with suppress(TallystickError):  # The next execution then raises the failure once more, and forgets it.
                    await replay.notes.forget(to_try_again(scope, error))
                await _store_error(self._agent, name, error)
                raise
            if child is not None:
                await child.keep(name, call.result)
            await self._end(name, log, lease, may_have_questions=asking.has_asked or _has_questions(lease))

    def _tracing(self, function: object) -> tuple[type[Replay], AbstractContextManager[object]]:
        """Return the class of a run's replay, and the span of its execution if the client has tracing."""
        if not self._writer.calls.is_tracing:
            return Replay, nullcontext()
        from tallystick.runs.tracing import TracedReplay, span_of

        return TracedReplay, span_of("run", getattr(function, "__name__", type(function).__name__), self._key)

    async def _end(self, name: str, log: AgentLog, lease: RunLease | None = None, *, may_have_questions: bool) -> None:
        """Withdraw the questions of a run and record its end, which also releases `lease` if the run has that."""
        agent = self._agent
        if may_have_questions:
            await self._questions.withdraw(agent.name, branch=agent.branch, run=name)
        await self._settle()
        releases_lease = lease is not None and self._writer.fence.lease is lease
        if (epoch := await log.end_run(ended_name(name), releases_lease=releases_lease)) and lease is not None:
            lease.was_released(epoch)
        self._has_ended_run = True

    async def _settle(self) -> None:
        """Let the agent's cancelled steps store their ends."""
        await self._writer.calls.background.settle(self._agent.name)

    @asynccontextmanager
    async def _holding(self, lease: RunLease) -> AsyncGenerator[PauseGate]:
        """Wait for the agent's earlier runs and for its lease."""
        async with _start_lock(self._key, self._writer), self._one_at_a_time:
            if has_lease := self._agent.epoch != NO_LEASE:
                await self._settle()
            async with nullcontext() if has_lease else lease:
                if lease.start is not None:
                    self._writer.saw_end_of_log(lease.start.seq)
                is_free = lease.start is not None and not lease.start.is_pause_asked
                async with self._pauses.granting(is_claimed=is_free) as gate:
                    try:
                        yield gate
                    finally:
                        self._writer.ended_seqs = None
                        self._agent.steps.forget()

    async def _end_if_open(self, name: str, lease: RunLease) -> None:
        """End a child's run whose result its caller has."""
        identity = identity_of(name)
        if next_run(identity, await self._agent.steps.first_completed(identity)) != name:
            return
        async with self._holding(lease):
            await self._end(name, AgentLog(self._agent, self._writer), may_have_questions=True)

    def use(self) -> None:
        """Make the current run that of this thread.

        Raises:
            RuntimeError: the agent has no run.
        """
        if self._scope is None:
            raise RuntimeError(
                f"agent {self._agent.name!r} has no run that a thread can join: create the threads in the function "
                "that it runs. In a workflow, use agent.executor() or asyncio.to_thread"
            )
        self._scope.run.has_joined_threads = True
        CURRENT.set(self._scope)
        RUN_GUARD.set(self._scope.run.replay.guard)
        LANE.set(self._threads_lane)  # A new lane takes the current one as its parent.
        LANE.set(Lane(is_thread=True))

    def _check_not_inside(self) -> None:
        scope = CURRENT.get()
        if scope is not None and not scope.run.has_ended and scope.run.agent == self._key:
            name = self._agent.name
            raise RuntimeError(f"agent {name!r} already runs the function that calls this: run another agent")

    def _log(self, found: _Found) -> AgentLog:
        log = AgentLog(self._agent, self._writer)
        log.defer_begins([step.name for step in found.earlier] + [ended_name(found.name)] * found.has_begun_end)
        return log

    async def _find(self, function: Callable[..., object], arguments: JSON, lease: RunLease) -> _Found:
        """Return the run to continue, or a new one.

        The run has the function's usual name, unless a function of that name in another file has it in use.
        """
        twins = twin_modules(function)

        async def newest(stored_name: str | None) -> _Found:
            if stored_name is None and (start := lease.start) and start.has_all_steps and not start.is_pause_asked:
                return _found_in(lease.prefix, start.steps)
            identity = run_identity(function, arguments, stored_name)
            name = next_run(identity, await self._agent.steps.first_completed(identity))
            return _Found(name, await AgentLog(self._agent, self._writer).earlier(name))

        full_name = f"{module_name(function)}:{function_name(function)}" if twins else None
        for other in (former_name(function), full_name):
            if other is not None and (found := await newest(other)).earlier:
                return found
        found = await newest(None)
        with_origin = [step.begun_seq for step in found.earlier if not is_error(step.name)] if twins else []
        if with_origin:
            origin = await origin_at(AgentLog(self._agent, self._writer), max(with_origin))
            if origin.run_module in twins:
                return await newest(full_name)
        return found

    async def _find_former(self, identities: Mapping[str, set[str]]) -> _Found | None:
        """Return the open run that was begun before a class among its arguments gained optional fields, or None."""
        if not identities:
            return None
        log = AgentLog(self._agent, self._writer)
        used = await log.used_prefixes(list(identities))
        listed = await asyncio.gather(*(log.earlier(each.removesuffix(":")) for each in used))
        for identity, steps in zip(used, listed, strict=True):
            name = next_run(identity, min((step.name for step in steps if step.is_completed), default=""))
            earlier = [step for step in steps if step.name.startswith(f"{name}:")]
            begun_seq = min((step.begun_seq for step in earlier if not is_error(step.name)), default=0)
            if begun_seq and has_classes((await origin_at(log, begun_seq)).run_classes, identities[identity]):
                return _Found(name, earlier)
        return None

    async def _check_classes(self, function: Callable[..., object], found: _Found, own: str) -> None:
        """Refuse to continue a run that is known to have had other arguments, although their JSON is the same."""
        if not (begun_seq := min((step.begun_seq for step in found.earlier if not is_error(step.name)), default=0)):
            return
        stored = (await origin_at(AgentLog(self._agent, self._writer), begun_seq)).run_classes
        if other := other_class(stored, own, Types(function).classes(signature(function).parameters)):
            raise lookalike_run(self._agent.name, function_name(function), other)
        if replaced_marks(stored, own):
            raise Conflict(
                f"agent {self._agent.name!r} has an unfinished run of {function_name(function)} for an argument with "
                "the same JSON but another class, so this call would get the results of that run",
                reason=Reason.RUN_CONFLICT,
                advice="If you have renamed the class, finish that run under its earlier name. Otherwise pass "
                f"resume=False to begin a new run, or {ADD_FIELD}.",
            )

    async def _load_lasting(
        self, replay: Replay, log: AgentLog, found: _Found, start: lease_pb2.RunStart | None
    ) -> None:
        """A run that seems new may have been interrupted when it had made only lasting steps."""
        if start and start.has_no_lasting_steps:
            return
        if found.earlier or (start.may_have_lasting_steps if start else not self._has_ended_run):
            ends = [each.begun_unix_ms for each in (start.steps if start else ()) if each.name.endswith(ended_name(""))]
            first_seq, first = min(((each.begun_seq, each.name) for each in found.earlier), default=(math.inf, ""))
            since, epoch = max(ends, default=0), self._agent.epoch
            epochs = range(await log.epoch_of(first) if first else epoch - 1, epoch)
            calls = await lasting_calls(log, found.name, since_unix_ms=since, epochs=epochs, first_seq=first_seq)
            replay.stored.load_lasting(calls)

    async def _load(self, run: Run, function: Callable[..., object], found: _Found) -> None:
        """Load what a run has stored, and say that it is continued."""
        if earlier := found.earlier:
            if found.results is None:
                await self._agent.steps.load(prefix=f"{run.name}:")
            else:
                self._writer.loaded = found.results
            await run.replay.load(earlier)
            warn(
                logger,
                "agent %s continues its run of %s from %s, with %d kept results; resume=False begins again",
                self._agent.name,
                function_name(function),
                to_time(min(step.begun_unix_ms for step in earlier)).strftime("%Y-%m-%d %H:%M:%S UTC"),
                sum(step.is_completed and not call_parts(step.name)[0].startswith(NOTE) for step in earlier),
                code=WarningCode.RUN_CONTINUED,
            )
        else:
            self._agent.steps.forget()
            if run.replay.stored.lasting:
                await run.replay.load([])
        _compare_object(function, run.replay.notes, run.replay.cause)

    async def ask(
        self,
        question: JSONLike,
        question_id: str | None,
        response_schema: Mapping[str, JSONLike] | type | None,
        timeout_s: float | None,
        check_type: CheckType = None,
    ) -> JSON:
        """Ask a person. See `Agent.ask`."""
        value, schema = decode(encode_object(question)), schema_of(response_schema)
        scope, agent = CURRENT.get(), self._agent
        if scope is not None and scope.run.agent == self._key and (question_id is None or not scope.run.has_ended):
            return await scope.run.ask(scope, value, schema, timeout_s, question_id, check_type)
        if question_id is None:
            raise Invalid("outside a run of this agent, a question needs an id", metadata={"field": "id"})
        asked = Question(question_id, agent.name, agent.branch, "", value, schema, self._environment.unix_ms())
        return await self._questions.ask(of_program(asked), timeout_s, check_type)


async def check_no_plain_run(
    log: AgentLog, function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> None:
    """Raise `Conflict` if a function that has become a workflow has an unfinished plain run with these arguments."""
    if CURRENT.get() is not None:  # The replay of the calling run has its own check.
        return
    with suppress(Invalid, Denied):  # No plain run can have such arguments, or a client without these rights.
        identity = run_identity(function, run_arguments(function, tuple(args), kwargs))
        if await log.used_prefixes([identity]):
            earlier = await log.earlier(next_run(identity, await log.agent.steps.first_completed(identity)))
            if not all(is_error(each.name) for each in earlier):
                raise Conflict(
                    f"agent {log.agent.name!r} has an unfinished run of {function_name(function)} from before that "
                    "function became a workflow, and the workflow would repeat its steps",
                    reason=Reason.RUN_CONFLICT,
                    advice="Finish that run with the undecorated function, or pass resume=False to begin again.",
                )


def _found_in(identity: str, steps: Sequence[lease_pb2.RunStep]) -> _Found:
    """Return the run to continue or begin, from the steps that came with the lease."""
    name = next_run(identity, next((step.name for step in steps if step.is_completed), ""))
    calls = [step for step in steps if step.name.startswith(f"{name}:")]
    return _Found(
        name,
        [
            EarlierStep(
                each.name,
                each.is_completed,
                each.begun_seq,
                each.ended_seq,
                each.begun_unix_ms,
                each.attempt,
                cause=each.cause if each.HasField("cause") else None,
            )
            for each in calls
        ],
        {step.name: step.result for step in calls if step.result},
        has_begun_end=any(step.name == ended_name(name) for step in steps),
    )


def _has_questions(lease: RunLease) -> bool:
    """Return whether an earlier execution may have left a question."""
    return lease.start is None or lease.start.has_questions


def _compare_object(function: Callable[..., object], notes: Notes, cause: str) -> None:
    """If the function of a run is a method, note its object's fields, or refuse them if the noted ones differ."""
    function = without_partial(function)
    owner = None if inspect.isfunction(function) else getattr(function, "__self__", function)
    fields = {} if isinstance(owner, type) else plain_fields(owner)
    if (noted := notes.get(OBJECT, _OBJECT_KEY)) is None:
        if fields:
            notes.add(OBJECT, _OBJECT_KEY, fields, cause)
    elif changed := differing(noted.value, fields):
        raise Conflict(
            f"the unfinished run of {function_name(function)} belongs to an object that differs in "
            f"{', '.join(changed)}, so this call would get that object's results",
            reason=Reason.RUN_CONFLICT,
            advice="Continue it with an object that has its first values, or pass resume=False to begin a new run. "
            "To keep the runs of two objects apart, pass what distinguishes them as an argument.",
        )


async def _store_error(agent: Agent, run: str, error: BaseException) -> None:
    """Store the type and the redacted text of an error as the agent's newest step, if the nodes accept that in time.

    It shows people why the agent has stopped, and the run itself never reads it. Retention removes it with its run.
    """
    if not isinstance(error, Exception):  # the program was stopped from outside, and must not be held up
        return
    if isinstance(error, Unavailable | Undecided):  # the caller should not wait for the nodes a second time
        return
    text = _error_text(error, agent)
    with suppress(TallystickError, TimeoutError):
        async with asyncio.timeout(STORE_ERROR_S):
            await _write_error(agent, run, text)


def _error_text(error: BaseException, agent: Agent) -> str:
    while isinstance(error, BaseExceptionGroup):  # the text of a group only counts its members
        error = error.exceptions[0]
    stored = StepError.of(error, agent.steps.results.error)
    return (str(stored) if stored.message else stored.type)[:ERROR_CHARS]


async def _write_error(agent: Agent, run: str, text: str) -> None:
    steps, digest = agent.steps, digest_of(text)
    count = next(each for each in itertools.count(1) if steps.loaded(call_name(run, ERROR, digest, each)) is None)
    if count > 1 and await _ends_log(agent, call_name(run, ERROR, digest, count - 1)):
        return  # a program that polls, and fails in the same way each time, must not fill the log
    name = call_name(run, ERROR, digest, count)
    begun = await steps.begin(name)
    if begun.is_ambiguous:
        begun = await steps.begin(name, retry_of=begun.step.attempt)
    if begun.is_granted:
        await steps.complete(name, begun.step.attempt, text)


async def _ends_log(agent: Agent, name: str) -> bool:
    """Return whether nothing was written after a completed step."""
    async with aclosing(agent.log(after_seq=(await agent.steps.get(name)).ended_seq)) as later:
        return await anext(later, None) is None


def _start_lock(agent: tuple[str, str, str], writer: StepRequests) -> AbstractAsyncContextManager[None]:
    """Return what lets the client's runs of an agent begin in their order, each when the one before it has ended.

    The nodes give a free lease to whoever asks first, so only one of these runs asks at a time. If the `Agent` object
    has a lease of its own, the run does not wait, because the others are waiting for that lease.
    """
    calls, lease = writer.calls, writer.fence.lease
    if lease is not None and not isinstance(lease, RunLease):
        return nullcontext()
    return _start_locks.setdefault((calls, *agent), asyncio.Lock())
