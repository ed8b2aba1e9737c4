"""A pipeline of appends: many unanswered at once, answered in order, and resumed after a failover.

- Requests stay in `_items` until they are answered; the first `_sent` of them were sent on the current call. When a
  call fails, all unanswered requests are sent again in order, with the same keys, so each has one effect.
- A final refusal fails one append, and the stream continues. A temporary or unknown error ends the call instead, since
  later appends must not overtake the failed one.
- At most `window` requests and `MAX_WINDOW_BYTES` bytes wait for answers; `append` blocks when the window is full.
- Without any answer for `timeout_s` the stream fails, and so do all later appends.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Generator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

import grpc
from msgspec import Struct

from tallystick._client_state.calls import ClientCalls
from tallystick._common.cancellation import cancellations, raise_if_cancelled
from tallystick._common.shield import shield
from tallystick._connection.calls import AttemptError, check_may_write
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.for_run import for_run
from tallystick._connection.retry import ATTEMPT_S, Failure, Retry, failure_of
from tallystick._model import convert
from tallystick._model.log import MAIN, Appended, Mutation, Operation
from tallystick.errors import (
    Corrupt,
    Denied,
    Invalid,
    Reason,
    StaleOwner,
    TallystickError,
    Unavailable,
    Undecided,
    error_for,
)
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.runs.unrecorded import check_in_step
from tallystick.schemas.state_migrator import StateMigrator
from tallystick.v1 import common_pb2, state_pb2

if TYPE_CHECKING:
    from grpc.aio import StreamStreamCall

    Call = StreamStreamCall[state_pb2.AppendRequest, state_pb2.AppendStreamResponse]

DEFAULT_WINDOW: Final = 256
MAX_WINDOW: Final = 4096
"""Largest `window` of `Agent.stream`: the number of appends that may be unanswered."""
MAX_WINDOW_BYTES: Final = 16 * 1024 * 1024
"""Size of the unanswered appends of one stream."""


class _Answer(Struct):
    future: asyncio.Future[Appended]
    is_asked: bool = False


class PendingAppend:
    """An append that was added to a stream. `result` waits for its answer."""

    def __init__(self, answer: _Answer) -> None:
        self._answer = answer

    def __await__(self) -> Generator[object, None, Appended]:
        return self.result().__await__()

    def done(self) -> bool:
        """Return whether the append has succeeded or failed."""
        return self._answer.future.done()

    async def result(self) -> Appended:
        """Wait for the answer and return it.

        Raises:
            Refused: this append was refused; later ones are not affected.
            Unavailable: the stream failed, and this append was not applied.
            Undecided: the stream failed, and this append may have been applied.
        """
        self._answer.is_asked = True
        return await shield(self._answer.future)  # cancelling the caller must not cancel the append


class _Item:
    """A request without an answer, and the future for its answer."""

    __slots__ = ("answer", "future", "request", "size_bytes", "was_resent", "was_sent")

    def __init__(self, request: state_pb2.AppendRequest) -> None:
        self.request = request
        self.size_bytes = request.ByteSize()
        self.future: asyncio.Future[Appended] = asyncio.get_running_loop().create_future()
        self.answer = _Answer(self.future)
        self.was_sent = self.was_resent = False


class AppendStream:
    """A pipeline of appends to one agent's log. Created by `Agent.stream`; use it with `async with`.

    Leaving the block waits for all answers, and raises the first failure whose `result` was not requested.
    """

    def __init__(
        self,
        calls: ClientCalls,
        ref: common_pb2.AgentRef,
        fence: WriteEpoch,
        *,
        actor: str,
        window: int,
        timeout_s: float | None,
    ) -> None:
        if not 1 <= window <= MAX_WINDOW:
            raise Invalid(f"window must be between 1 and {MAX_WINDOW}", metadata={"field": "window"})
        self._calls, self._ref, self._fence, self._actor = calls, ref, fence, actor
        self._window, self._timeout_s = window, timeout_s
        self._items: deque[_Item] = deque()
        self._size_bytes = 0
        self._sent = 0
        self._refused: _Answer | None = None  # the first failure since the last flush
        self._error: TallystickError | None = None
        self._runner: asyncio.Task[None] | None = None
        self._retry: Retry | None = None
        self._is_ready = False  # the state is known to have the program's schema version
        self._more = asyncio.Event()  # set when there are requests to send
        self._unanswered = asyncio.Event()  # set when a request was sent
        self._fewer = asyncio.Event()  # set when a request was answered

    async def __aenter__(self) -> Self:
        check_in_step("a stream of appends")
        check_may_write()
        self._calls.check_open()
        if self._runner is not None:
            raise RuntimeError("a stream can be used only once")
        self._runner = asyncio.create_task(self._run())
        self._runner.add_done_callback(self._on_task_ended)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                await self.flush()
        finally:
            await self.close()

    async def append(
        self,
        *operations: Operation,
        cause: str = "",
        trace_id: str = "",
        schema_version: int = 0,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
    ) -> PendingAppend:
        """Add one mutation, waiting while the window is full. `result` of the returned object waits for the answer.

        Raises:
            StaleOwner: the lease of this agent object was lost.
            Unavailable: the stream has failed or is closed; nothing was added.
        """
        mutation = Mutation.of(*operations, cause=cause, trace_id=trace_id, schema_version=schema_version)
        return await self.append_mutation(mutation, expected_seq=expected_seq, idempotency_key=idempotency_key)

    async def append_mutation(
        self, mutation: Mutation, *, expected_seq: int | None = None, idempotency_key: str | None = None
    ) -> PendingAppend:
        """Add one mutation, as `append` does. `Mutation.event` creates one with a custom event."""
        return await self.append_many((mutation,), expected_seq=expected_seq, idempotency_key=idempotency_key)

    async def append_many(
        self, mutations: Sequence[Mutation], *, expected_seq: int | None = None, idempotency_key: str | None = None
    ) -> PendingAppend:
        """Add several mutations as one append: all or none, next to each other in the log.

        They are one request and take one place in the window, which is the fastest way to write small mutations.

        Raises:
            Unavailable: the stream has failed or is closed; nothing was added.
            Conflict: `STATE_VERSION`, the state has a newer version than this program supports.
        """
        chain = self._calls.versions.to_check(self._ref.agent, mutations)
        if chain is not None and not self._is_ready:
            migrator = StateMigrator(self._calls, self._ref, actor=self._actor, epoch=self._fence.epoch)
            expected_seq = await migrator.ready(
                chain, expected_seq, self._timeout_s, may_be_decided=idempotency_key is not None
            )
            self._is_ready = True
        mutations = self._calls.outgoing(self._ref.agent, mutations)
        request = state_pb2.AppendRequest(
            agent=self._ref,
            idempotency_key=self._calls.key(idempotency_key),
            expected_seq=expected_seq,
            epoch=self._fence.epoch,
            actor=self._actor,
        )
        if idempotency_key is not None:
            request.keeps_key = True
        if not request.epoch:  # A lease guards its own writes.
            request.for_run = for_run(self._calls, self._ref.namespace)
        convert.add_mutations(request, mutations)
        item = _Item(request)
        self._check_usable()
        while self._items and (
            len(self._items) >= self._window or self._size_bytes + item.size_bytes > MAX_WINDOW_BYTES
        ):
            self._fewer.clear()
            await self._fewer.wait()
            self._check_usable()
        # Reads are attached in log order, since a mutation omits those that an earlier one carries.
        observing, log = self._calls.observing, (self._ref.agent, self._ref.branch or MAIN)
        observing.record_carried(*log, observing.carry(*log, request.mutations))
        self._items.append(item)
        self._size_bytes += item.size_bytes
        self._more.set()
        return PendingAppend(item.answer)

    async def flush(self) -> None:
        """Wait until everything added so far is answered.

        Raises:
            TallystickError: the first failure since the last flush, unless its `result` was requested.
        """
        if self._items:
            last = self._items[-1].future
            await asyncio.wait((last,))
        refused, self._refused = self._refused, None
        if refused is not None and not refused.is_asked:
            await shield(refused.future)

    async def close(self) -> None:
        """Close the stream at once. Unanswered appends fail: sent ones as `Undecided`, others as `Unavailable`."""
        if self._runner is not None:
            self._runner.cancel()
            await asyncio.wait((self._runner,))
        self._fail(Unavailable("the stream is closed", reason=Reason.STOPPING))

    def _check_usable(self) -> None:
        if isinstance(self._error, Denied):  # not `Unavailable`, which asks for a retry
            raise Denied(self._error.message, reason=self._error.reason, metadata=self._error.metadata)
        if self._error is not None:
            raise Unavailable(f"the stream has ended: {self._error.message}", reason=Reason.STOPPING) from self._error
        if self._runner is None:
            raise RuntimeError("open the stream with `async with`")

    async def _run(self) -> None:
        """Make one call after another, until no answer arrives within the time limit."""
        while True:
            if not self._items:
                self._more.clear()
                await self._more.wait()
            self._calls.check_open()
            endpoint = self._calls.endpoints.for_leader(self._calls.runtime.clock())
            try:
                await self._one_call(endpoint)
            except AttemptError as attempt:
                self._calls.failed(endpoint, attempt.failure)
                if self._retry is None:  # no answer since the previous failure
                    self._retry = self._calls.retry(self._timeout_s)
                await asyncio.sleep(self._retry.after(attempt.failure, self._calls.runtime.clock()))

    async def _one_call(self, endpoint: Endpoint) -> None:
        """Send requests and read answers until the call fails.

        Raises:
            AttemptError: always, since a call ends only by failing.
        """
        await self._calls.ready(endpoint, ATTEMPT_S)
        call: Call = endpoint.state.AppendStream(None)
        self._sent = 0
        self._unanswered.clear()
        writer = asyncio.create_task(self._write(call))
        try:
            while True:
                await self._unanswered.wait()
                self._on_answer(await self._read(call, endpoint), endpoint)
        finally:
            writer.cancel()
            call.cancel()
            await asyncio.wait((writer,))

    async def _write(self, call: Call) -> None:
        try:
            while True:
                while self._sent < len(self._items):
                    item = self._items[self._sent]
                    item.was_resent, item.was_sent = item.was_sent, True
                    self._sent += 1
                    self._unanswered.set()
                    await call.write(item.request)
                self._more.clear()
                await self._more.wait()
        except grpc.aio.AioRpcError, asyncio.InvalidStateError:
            self._unanswered.set()  # the call has ended: wake the reader, which gets the error

    async def _read(self, call: Call, endpoint: Endpoint) -> state_pb2.AppendStreamResponse:
        before = cancellations()
        try:
            async with asyncio.timeout(ATTEMPT_S):
                response = await call.read()
        except TimeoutError:
            text = f"{endpoint.address} did not answer within {ATTEMPT_S} s"
            raise AttemptError(Failure(Undecided(text), maybe_applied=True)) from None
        except grpc.aio.AioRpcError as rpc:
            raise_if_cancelled(before)
            raise AttemptError(failure_of(rpc, writes=True, endpoint=endpoint.address)) from rpc
        except asyncio.CancelledError:
            self._calls.raise_if_closed(writes=True)
            raise
        if not isinstance(response, state_pb2.AppendStreamResponse):
            raise AttemptError(Failure(Undecided(f"{endpoint.address} ended the stream"), maybe_applied=True))
        return response

    def _on_answer(self, response: state_pb2.AppendStreamResponse, endpoint: Endpoint) -> None:
        """Handle the answer to the oldest unanswered request."""
        if not self._sent:
            raise AttemptError(
                Failure(Corrupt(f"{endpoint.address} sent an answer that does not belong to any request"))
            )
        if response.WhichOneof("result") == "response":
            answer = response.response
            self._calls.answered(endpoint, answer.header)
            self._calls.session.saw(answer.revision)
            log = (self._ref.agent, self._ref.branch or MAIN)
            self._calls.observing.record_write(*log, answer.first_seq, answer.last_seq, answer.hash)
            self._take().future.set_result(convert.appended(answer))
            return
        error = error_for(response.error.reason, response.error.message, response.error.metadata)
        failure = Failure(error, maybe_applied=isinstance(error, Undecided | Corrupt))
        if not failure.is_final:
            raise AttemptError(failure)
        item = self._take()
        if isinstance(error, Denied) and item.was_resent:  # the node has not looked for the earlier attempt
            metadata = {**error.metadata, "idempotency_key": item.request.idempotency_key}
            error = Undecided(f"an earlier attempt may have been applied; now: {error.message}", metadata=metadata)
        self._reject(item, error)

    def _take(self) -> _Item:
        item = self._items.popleft()
        self._size_bytes -= item.size_bytes
        self._sent -= 1
        if not self._sent:
            self._unanswered.clear()
        self._retry = None  # an answer arrived, so the time limit starts again
        self._fewer.set()
        return item

    def _reject(self, item: _Item, error: TallystickError) -> None:
        self._calls.observing.reset_carried(self._ref.agent, self._ref.branch or MAIN)
        self._calls.versions.invalidate((self._ref.agent, self._ref.branch or MAIN))
        self._is_ready = False
        if isinstance(error, StaleOwner):
            self._fence.refused(item.request.epoch)
        item.future.set_exception(error)
        item.future.exception()  # marks it as retrieved, or asyncio logs it; `flush` raises it
        if self._refused is None:
            self._refused = item.answer

    def _fail(self, error: TallystickError) -> None:
        """Fail the stream and everything unanswered."""
        self._error = self._error or error
        while self._items:
            item = self._items.popleft()
            metadata = {**error.metadata, "idempotency_key": item.request.idempotency_key}
            if item.was_sent:
                self._reject(item, Undecided(f"the stream ended before the answer: {error.message}", metadata=metadata))
            else:
                self._reject(item, Unavailable(error.message, metadata=metadata))
        self._size_bytes = self._sent = 0
        self._fewer.set()

    def _on_task_ended(self, runner: asyncio.Task[None]) -> None:
        if runner.cancelled():
            return
        error = runner.exception()
        if isinstance(error, TallystickError):
            self._fail(error)
        elif error is not None:
            self._fail(TallystickError(f"a bug in the client: {error!r}", reason=Reason.INTERNAL))
