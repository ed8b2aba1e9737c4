"""The steps of one agent, `agent.steps`: the single calls behind `agent.step`, and the writes that they send.

Programs that run side effects in their own way use them directly. A step can change the state in the entry that
completes it. If that change is refused, or the function that makes it fails, the result is stored with a description of
the change. The next call that has a change makes it, without the effect and only once.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from copy import replace
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgspec import Struct

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.calls import Method
from tallystick._model import convert
from tallystick._model.json import JSON, JSONLike, check_text, encode
from tallystick._model.log import MAIN, Consistency, Mutation, Operation
from tallystick.errors import Conflict, Invalid, NotFound, Reason, Refused, TallystickError
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.payloads.payloads import Payloads
from tallystick.runs.serialization.large_results import LargeResults
from tallystick.runs.state import KeptState
from tallystick.runs.step_values import Step, StepError, StepStatus, step_of
from tallystick.v1 import common_pb2, step_pb2

if TYPE_CHECKING:
    from tallystick.runs.details import Recorder

PAGE: Final = 1000
"""Maximum number of steps in one response."""

PREFIX_PAGE: Final = 100
"""The same for steps with a prefix, since the last page has others too."""

LOADED_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of the results that `load` keeps in memory."""

_NAME_CHARS: Final = 200
_ALPHABET: Final = "-./0123456789:@ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz"
"""The characters of names, in the order in which names are sorted."""
_FIRST_LETTERS: Final = "".join(filter(str.isalnum, _ALPHABET))

_Operations: TypeAlias = Operation | Sequence[Operation]
StepOperations: TypeAlias = _Operations | Callable[[JSON], _Operations | Awaitable[_Operations]]
"""Operations on the state, or a function that returns them for the result of a step. It may be a coroutine function."""

REFUSED_CHANGE_BYTES: Final = 256 * 1024
"""Maximum size of a refused change that is stored with the result. Of a larger one, only the refusal is stored."""

_BEGINS: Final = (step_pb2.BeginStepRequest, step_pb2.BeginTurnRequest)
_ENDS: Final = (step_pb2.EndStepRequest, step_pb2.CompleteStepRequest)

type _Answer = step_pb2.BeginStepResponse | step_pb2.EndStepResponse | step_pb2.TurnResponse

type Migrate = Callable[[Mutation, int | None, float | None], Awaitable[int | None]]
"""Migrates the state for a mutation with an `expected_seq`, within `timeout_s`, and returns the new `expected_seq`."""


@dataclass(frozen=True, slots=True)
class BegunStep:
    """The answer to `begin`: the step, and whether the caller may run its side effect.

    Attributes:
        is_granted: this call started the attempt, so its caller runs the side effect. Otherwise the step is completed,
            failed, or was started by another call and has no recorded result.
    """

    step: Step
    is_granted: bool

    @property
    def is_ambiguous(self) -> bool:
        """Whether another call started the step and no result is recorded."""
        return not self.is_granted and self.step.status is StepStatus.BEGUN


class Steps:
    """The steps of one agent. Created by `Agent.steps`; `Agent.step` does a whole step at once.

    Every method may raise `Unavailable` (nothing happened). A write may raise `Undecided` (it may have been applied):
    retry it with `error.metadata["idempotency_key"]`. It may also raise `StaleOwner` (another client holds the lease).
    """

    def __init__(self, writer: StepRequests, consistency: Consistency, migrate: Migrate) -> None:
        self._writer = writer
        self._calls, self._ref = writer.calls, writer.ref
        self._consistency = consistency
        payloads = Payloads(writer.calls, namespace=writer.ref.namespace, actor=writer.actor, consistency=consistency)
        self.results = LargeResults(payloads, writer.calls.guard)
        self.changes = StepChanges(writer, self.results, migrate)
        self.kept_state = writer.kept_state

    async def begin(
        self,
        name: str,
        *,
        retry_of: int = 0,
        input_digest: bytes = b"",
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> BegunStep:
        """Start a step. If it was started before, return it as it is and write nothing.

        Args:
            retry_of: the attempt that failed or has no result, and that is to be repeated. Of two concurrent retries
                one is granted.
            input_digest: digest of the step's input, for the record; at most 64 bytes.
            cause: the reason for the step, for the record.

        Raises:
            NotFound: `retry_of` is given, but the step was never started.
            Invalid: a name or value breaks a limit.
        """
        check_text(step=name, cause=cause)
        if (marked := INPUT_DIGEST.get())[0] == name:
            input_digest = input_digest or marked[1]
        request = step_pb2.BeginStepRequest(name=name, retry_of=retry_of, input_digest=input_digest, cause=cause)
        answer = await self._writer.write(lambda node: node.steps.BeginStep, request, timeout_s, idempotency_key)
        step = await self._load_result(step_of(answer.step), timeout_s)
        return BegunStep(step, answer.granted)

    async def complete(
        self,
        name: str,
        attempt: int,
        result: JSONLike = None,
        *,
        change: Sequence[Operation] = (),
        schema_version: int = 0,
        expected_seq: int | None = None,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Step:
        """Record the result of an attempt, which completes the step permanently.

        A result above 256 KiB is stored as a payload; `begin`, `get` and `Agent.step` return it in full.

        Args:
            change: operations on the state, applied in the same entry of the log: both are done, or none. Later calls
                of `Agent.step` change nothing more.
            schema_version, expected_seq: conditions of the change, as for `Agent.append`.

        Raises:
            Conflict: another attempt is running, or the step has ended; with a change: the log ends elsewhere.
            NotFound: the step was never started.
            Invalid: the result is not JSON, or larger than 64 MiB; an operation does not fit the state.
            QuotaExceeded: the namespace has no space for a large result.
            Unavailable: `BEHIND`, with a change: not all nodes have this version.
        """
        if change:
            return await self.changes.complete(
                (name, attempt),
                result,
                change,
                StepChange(change, schema_version, expected_seq),
                cause=cause,
                idempotency_key=idempotency_key,
                timeout_s=timeout_s,
            )
        text = await self.results.store(result, timeout_s)
        check_text(step=name, cause=cause)
        end = step_pb2.EndStepRequest(name=name, attempt=attempt, result=text, cause=cause)
        answer = await self._writer.write(lambda node: node.steps.EndStep, end, timeout_s, idempotency_key)
        return step_of(answer.step)

    async def fail(
        self,
        name: str,
        attempt: int,
        error: StepError | BaseException,
        *,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Step:
        """Record that an attempt failed and its side effect did not happen. The step can be started again.

        Args:
            error: the type and text of an exception are stored; the text is cut to 16 KiB.

        Raises:
            Conflict: another attempt is running, or the step has ended.
            NotFound: the step was never started.
        """
        stored = StepError.of(error, self.results.error)
        message = step_pb2.StepError(type=stored.type, message=stored.message)
        check_text(step=name, cause=cause)
        end = step_pb2.EndStepRequest(name=name, attempt=attempt, error=message, cause=cause)
        answer = await self._writer.write(lambda node: node.steps.EndStep, end, timeout_s, idempotency_key)
        return step_of(answer.step)

    async def get(self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None) -> Step:
        """Return a step with its result.

        Raises:
            NotFound: the agent does not exist, or the step was never started.
        """
        consistency = consistency or self._consistency
        options = self._calls.session.read_options(consistency)
        check_text(step=name)
        request = step_pb2.GetStepRequest(agent=self._ref, options=options, name=name)
        answer = await self._calls.read(
            lambda node: node.steps.GetStep, request, consistency=consistency, timeout_s=timeout_s
        )
        return await self._load_result(step_of(answer.step), timeout_s)

    def list(
        self,
        *,
        prefix: str = "",
        results: bool = False,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Step]:
        """Yield all steps that were started, ordered by name. `timeout_s` limits the fetch of each page.

        Args:
            prefix: only steps whose names begin with it.
            results: include results and errors. A large result is only a reference (`Step.payload`).

        Raises:
            NotFound: the agent does not exist.
        """
        return self._list(prefix, results, consistency or self._consistency, timeout_s)

    async def load(self, *, prefix: str = "", timeout_s: float | None = None) -> int:
        """Load the results of completed steps, so that `Agent.step` returns them without a call to a node.

        Call it when an agent resumes, since its program then repeats all its steps. Results beyond 64 MiB are fetched
        when they are needed. Returns the number of loaded results: 0 if the agent does not exist yet.

        Args:
            prefix: only steps whose names begin with it. Results that were loaded before are discarded.
        """
        try:
            self._writer.loaded = await self._load_completed(prefix, timeout_s)
        except NotFound as error:
            if error.reason is not Reason.AGENT_NOT_FOUND:
                raise
            self._writer.loaded = {}
        return len(self._writer.loaded)

    async def first_completed(self, prefix: str, *, timeout_s: float | None = None) -> str:
        """Return the first name of a completed step, in the order of names, that begins with `prefix`; "" if none."""
        try:
            async with aclosing(
                self._pages(self._consistency, timeout_s, results_only=True, prefix=prefix, limit=1)
            ) as pages:
                async for page in pages:
                    return next((name for name in _results_in(page) if name.startswith(prefix)), "")
        except NotFound as error:
            if error.reason is not Reason.AGENT_NOT_FOUND:
                raise
        return ""

    def loaded(self, name: str) -> bytes | None:
        """Return the loaded result of a completed step as JSON text, or None. A large one is a reference."""
        return self._writer.loaded.get(name)

    async def whole(self, text: bytes, *, timeout_s: float | None = None) -> bytes:
        """Return the complete result, as JSON text, for a loaded one.

        Raises:
            NotFound: the result is large, and its payload does not exist any more.
        """
        return await self.results.load(text, timeout_s)

    def forget(self) -> None:
        """Discard the loaded results, for example after the agent was deleted."""
        self._writer.loaded = {}
        self.kept_state.forget()

    async def _load_result(self, step: Step, timeout_s: float | None) -> Step:
        text = await self.results.load(step.result_json, timeout_s)
        return step if text is step.result_json else replace(step, result_json=text)

    async def _load_completed(self, prefix: str, timeout_s: float | None) -> dict[str, bytes]:
        """Return the results of completed steps by name, up to `LOADED_BYTES`."""
        loaded: dict[str, bytes] = {}
        size_bytes = 0
        limit = PREFIX_PAGE if prefix else PAGE
        async with aclosing(
            self._pages(self._consistency, timeout_s, results_only=True, prefix=prefix, limit=limit)
        ) as pages:
            async for page in pages:
                results = _results_in(page)
                found = {name: text for name, text in results.items() if name.startswith(prefix)} if prefix else results
                size_bytes += sum(map(len, found.values()))
                if size_bytes > LOADED_BYTES:
                    return loaded
                loaded.update(found)
                if len(found) < len(results):
                    return loaded
        return loaded

    async def _list(
        self, prefix: str, with_results: bool, consistency: Consistency, timeout_s: float | None
    ) -> AsyncGenerator[Step]:
        limit = PREFIX_PAGE if prefix else PAGE
        pages = self._pages(consistency, timeout_s, with_results=with_results, prefix=prefix, limit=limit)
        async with aclosing(pages):
            async for page in pages:
                for message in page.steps:
                    if not message.name.startswith(prefix):
                        return
                    yield step_of(message)

    async def _pages(
        self,
        consistency: Consistency,
        timeout_s: float | None,
        *,
        with_results: bool = False,
        results_only: bool = False,
        prefix: str = "",
        limit: int = PAGE,
    ) -> AsyncGenerator[step_pb2.ListStepsResponse]:
        """Yield pages of steps by name, from the first with this prefix on. Names without it may follow."""
        check_text(prefix=prefix)
        request = step_pb2.ListStepsRequest(
            agent=self._ref,
            after=name_before(prefix),
            limit=limit,
            with_results=with_results,
            results_only=results_only,
            as_lists=results_only,
        )
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.steps.ListSteps, request, consistency=consistency, timeout_s=timeout_s
            )
            yield page
            if not (page.more and (page.names or page.steps)):
                return
            if consistency is Consistency.LINEARIZABLE:
                consistency = Consistency.SESSION  # later pages only need to include what the first page saw
            request.after = page.names[-1] if page.names else page.steps[-1].name


def name_before(prefix: str) -> str:
    """Return the greatest possible name that comes before all names with this prefix; "" if there is none.

    Nodes list the names after a given one, so this makes them begin with a prefix.
    """
    alphabet = _ALPHABET if len(prefix) > 1 else _FIRST_LETTERS
    place = alphabet.find(prefix[-1:])
    if not prefix or place < 0:
        return prefix  # the node refuses other characters
    if place == 0:
        return prefix[:-1]
    return (prefix[:-1] + alphabet[place - 1]).ljust(_NAME_CHARS, _ALPHABET[-1])


def _results_in(page: step_pb2.ListStepsResponse) -> dict[str, bytes]:
    """Return the results of the completed steps in a page by name."""
    return dict(zip(page.names[:], page.results[:], strict=True))  # slices are faster than iterators


class LogHasMovedError(Conflict):
    """A step has not begun, since the event with its arguments would not have got the seq that its cause names."""


class StepExtras(Struct, frozen=True):
    """What a run adds to the requests of a step.

    Attributes:
        preview: goes with its end.
        call: the payload of the event with its arguments, which goes with its begin if the log ends at `expected_seq`.
        begin_cause: replaces the cause of its begin, unless it is empty.
    """

    preview: str = ""
    call: bytes = b""
    expected_seq: int = 0
    begin_cause: str = ""

    def add_to(self, request: object) -> None:
        """Set the fields that a request has."""
        if isinstance(request, step_pb2.EndStepRequest | step_pb2.CompleteStepRequest):
            request.preview = self.preview
        elif isinstance(request, step_pb2.BeginStepRequest):
            request.cause = self.begin_cause or request.cause
            if self.call:
                request.call, request.expected_seq = self.call, self.expected_seq


class StepRequests:
    """Sends the writes of one agent's steps and turns. It has all that a run needs beyond the public `Agent`."""

    def __init__(self, calls: ClientCalls, ref: common_pb2.AgentRef, fence: WriteEpoch, actor: str) -> None:
        self.calls = calls
        self.ref = ref
        self.actor = actor
        self.loaded: dict[str, bytes] = {}  # only results of completed steps, since they never change
        self.ended_seqs: dict[str, int] | None = None
        """During a run, where its steps have ended."""
        self.kept_state = KeptState()
        self.fence = fence
        self.recorder: Recorder | None = None
        self._last_entry: tuple[int, int] | None = None
        """The seq of the newest known entry, and the number of writes that the `Agent` object had sent by then."""

    def saw_end_of_log(self, seq: int) -> None:
        """Record where the log ends now."""
        self._last_entry = (seq, self.fence.sent_writes)

    def likely_seq(self) -> int | None:
        """Return where the log probably ends; None if that is not known, as after an append."""
        if self._last_entry is None or self.fence.undecided_writes:
            return None
        seq, sent_writes = self._last_entry
        return seq if sent_writes == self.fence.sent_writes else None

    @contextmanager
    def adding(self, name: str, extras: StepExtras) -> Iterator[None]:
        """Add something to the requests that the code within the block sends for a step."""
        outer = _EXTRAS.get()
        _EXTRAS.set((self, name, extras))
        try:
            yield
        finally:
            _EXTRAS.set(outer)  # A token would be refused if the garbage collector closes the coroutine.

    async def write[
        RequestT: (
            step_pb2.BeginStepRequest,
            step_pb2.EndStepRequest,
            step_pb2.CompleteStepRequest,
            step_pb2.BeginTurnRequest,
            step_pb2.EndTurnRequest,
        ),
        AnswerT: (step_pb2.BeginStepResponse, step_pb2.EndStepResponse, step_pb2.TurnResponse),
    ](
        self,
        method: Method[RequestT, AnswerT],
        request: RequestT,
        timeout_s: float | None,
        idempotency_key: str | None = None,
    ) -> AnswerT:
        """Complete a request with agent, key, epoch and actor, and send it. All attempts use the same key.

        The end of a step or turn is sent even if the caller is cancelled, since its work is done.

        Raises:
            StaleOwner: the lease was lost, and is marked so.
        """
        request.agent.CopyFrom(self.ref)
        key = self.calls.runtime.new_key() if idempotency_key is None else self.calls.key(idempotency_key)
        request.idempotency_key = key
        request.epoch, request.actor = self.fence.epoch, self.actor
        if (extras := _EXTRAS.get()) is not None and extras[:2] == (self, getattr(request, "name", "")):
            extras[2].add_to(request)
        if (recorder := self.recorder) and isinstance(request, _ENDS):
            recorder.add_to(request)
        observing, log = self.calls.trackers.current(), (self.ref.agent, self.ref.branch or MAIN)
        news = observing.news(*log)
        if news is not None:
            request.observed.CopyFrom(news.message)

        def send() -> Coroutine[object, object, AnswerT]:
            if self.fence.undecided_writes > 1 and timeout_s is None:  # A log's only write waits behind no other run.
                return self.calls.queue_write(method, request, key)
            return self.calls.write(method, request, key=key, timeout_s=timeout_s)

        begins = isinstance(request, _BEGINS)
        kept_seq, sent_writes = self.kept_state.seq, self.fence.sent_writes + 1
        try:
            answer = await self.fence.send(
                request, send if begins else partial(self.calls.background.insist, send, self.ref.agent)
            )
        except Conflict as error:
            if getattr(request, "call", b"") and error.reason is Reason.SEQ_CONFLICT:
                raise LogHasMovedError(error.message) from None
            raise
        if recorder and isinstance(answer, step_pb2.EndStepResponse):
            recorder.was_stored(answer)
        first_seq, seq = self._saw(request, answer, kept_seq)
        if seq:
            self._last_entry = (seq, sent_writes)
            if news is not None:
                observing.record_carried(*log, news)
            observing.record_write(*log, first_seq, seq, b"")
        return answer

    def _saw(self, request: Any, answer: _Answer, kept_seq: int | None) -> tuple[int, int]:
        """Record an answer, and return the first and last seq of the adjacent entries that its request has written.

        Both are 0 if a retry or another client's step has made the write unnecessary.
        """
        kept = self.kept_state
        if isinstance(answer, step_pb2.TurnResponse):
            self.calls.session.saw(answer.revision)
            if seq := 0 if answer.replayed else answer.seq:
                kept.saw_entry(seq)
            return seq, seq
        step = answer.step
        self.calls.session.saw(step.revision)
        if isinstance(answer, step_pb2.BeginStepResponse):
            first_seq = seq = step.begun_seq if answer.granted and not answer.replayed else 0
            if seq and request.call:
                kept.saw_entry(first_seq := seq - 1)
            if answer.granted:  # also if the first answer was lost
                kept.saw_begin(step.begun_seq, kept_seq)
            return first_seq, seq
        if self.ended_seqs is not None:
            self.ended_seqs[step.name] = step.ended_seq
        first_seq = seq = 0 if answer.replayed else step.ended_seq
        if getattr(request, "begins", False):
            kept.saw_entry(step.begun_seq)
            first_seq -= step.begun_seq == seq - 1
        if seq:
            kept.saw_entry(seq, [convert.operation(each) for each in getattr(request, "operations", ())])
        return first_seq, seq


INPUT_DIGEST: Final[ContextVar[tuple[str, bytes]]] = ContextVar("tallystick_input_digest", default=("", b""))
"""The name of the lasting step that a run is making, and the digest with which its attempts begin."""

_EXTRAS: Final[ContextVar[tuple[StepRequests, str, StepExtras] | None]] = ContextVar(
    "tallystick_step_extras", default=None
)


class StepChange(Struct, frozen=True):
    """The change of the state that belongs to a step, with the conditions of an append.

    Attributes:
        expected_seq: end of the log before the step began.
        refusal: reason why this program cannot change the state at all; None if it can.
    """

    change: StepOperations
    schema_version: int = 0
    expected_seq: int | None = None
    refusal: Refused | None = None

    async def operations(self, result: JSON) -> tuple[Operation, ...]:
        """Return the operations for a result. Raises what the function of the caller raises."""
        made = self.change(result) if callable(self.change) else self.change
        if inspect.isawaitable(made):
            made = await made
        operations = (made,) if isinstance(made, Operation) else tuple(made)
        for each in operations:
            if not isinstance(each, Operation):
                raise Invalid(f"a change consists of operations, as tallystick.ops makes them, not of {each!r:.100}")
        return operations

    def after(self, step: Step) -> StepChange:
        """Return the change for the log after the step began: that moved the end of the log by one."""
        is_next = self.expected_seq is not None and step.begun_seq == self.expected_seq + 1
        return replace(self, expected_seq=step.begun_seq) if is_next else self


class StepChanges:
    """Completes the steps of one agent together with changes of the state."""

    def __init__(self, writer: StepRequests, results: LargeResults, migrate: Migrate) -> None:
        self._writer = writer
        self._results = results
        self._migrate = migrate

    async def prepare(self, change: StepChange, timeout_s: float | None) -> StepChange:
        """Migrate the state to the program's schema version before a step begins, as before an append.

        A refusal is only noted, since the step may be completed.
        """
        mutation = Mutation.of(schema_version=change.schema_version)
        try:
            return replace(change, expected_seq=await self._migrate(mutation, change.expected_seq, timeout_s))
        except Refused as refusal:
            return replace(change, refusal=refusal)

    async def complete(
        self,
        step: tuple[str, int],
        result: JSONLike,
        operations: Sequence[Operation],
        change: StepChange,
        *,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Step:
        """Complete an attempt at a step (name, attempt) with these operations. Raises as `Steps.complete`."""
        versions, ref = self._writer.calls.versions, self._writer.ref
        mutation = Mutation.of(*operations, schema_version=change.schema_version)
        expected_seq = await self._migrate(mutation, change.expected_seq, timeout_s)
        message = convert.mutation_message(*self._writer.calls.outgoing(ref.agent, (mutation,)))
        request = step_pb2.CompleteStepRequest(
            operations=message.operations,
            schema_version=message.schema_version,
            expected_seq=expected_seq,
        )
        try:
            return await self._send(request, step, result, cause, idempotency_key, timeout_s)
        except Refused:
            versions.invalidate((ref.agent, ref.branch or MAIN))
            raise

    async def complete_or_postpone(
        self, step: Step, result: JSON, change: StepChange, *, cause: str, timeout_s: float | None
    ) -> Exception | None:
        """Complete a running step with its change. If that is refused, store the result, and return the refusal.

        Raises:
            TallystickError: the result cannot be stored either, for example because another attempt is running.
        """
        at = (step.name, step.attempt)
        operations: Sequence[Operation] = ()
        try:
            operations = await change.operations(result)
        except Exception as error:  # noqa: BLE001 - whatever the caller's function raises: the effect has happened
            refusal = error
        else:
            try:
                await self.complete(at, result, operations, change.after(step), cause=cause, timeout_s=timeout_s)
            except Refused as error:
                refusal = error
            else:
                return None
        request = step_pb2.CompleteStepRequest(
            refused_change=_describe(self._redacted(operations), refusal, self._results.error)
        )
        await self._send(request, at, result, cause, None, timeout_s)
        refusal.add_note(
            f"step {step.name!r} is completed, but not its change of the state: the next call tries that again"
        )
        return refusal

    async def make_postponed(self, step: Step, change: StepChange, *, cause: str, timeout_s: float | None) -> None:
        """Make the change of a completed step that was refused before.

        Raises: as `complete`; the change can then be tried again.
        """
        result = await self._results.restored(step.result_json, timeout_s)
        operations = await change.operations(result)
        try:
            await self.complete(
                (step.name, step.attempt + 1), result, operations, change, cause=cause, timeout_s=timeout_s
            )
        except Refused as error:
            if error.reason is not Reason.STEP_CONFLICT:  # else another call made it meanwhile
                raise

    def _redacted(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        (mutation,) = self._writer.calls.outgoing(self._writer.ref.agent, (Mutation.of(*operations),))
        return mutation.operations

    async def _send(
        self,
        request: step_pb2.CompleteStepRequest,
        step: tuple[str, int],
        result: JSONLike,
        cause: str,
        idempotency_key: str | None,
        timeout_s: float | None,
    ) -> Step:
        request.name, request.attempt = step
        request.result = await self._results.store(result, timeout_s)
        request.cause = cause
        answer = await self._writer.write(lambda node: node.steps.CompleteStep, request, timeout_s, idempotency_key)
        return step_of(answer.step)


def _describe(operations: Sequence[Operation], refusal: Exception, redact: Callable[[str], str]) -> bytes:
    """Return a description of a refused change as JSON text.

    Values of operations are JSON texts, since a value may be refused for its content.
    """
    reason = refusal.reason if isinstance(refusal, TallystickError) else type(refusal).__name__
    record: dict[str, JSONLike] = {"reason": str(reason), "message": StepError.of(refusal, redact).message}
    listed = [
        {"kind": str(each.kind), "path": each.path, "value_json": each.value_json.decode()} for each in operations
    ]
    text = encode({**record, "operations": listed})
    return text if len(text) <= REFUSED_CHANGE_BYTES else encode(record)
