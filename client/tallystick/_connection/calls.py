"""Make calls to a cluster: choose a node, send, and retry until the deadline.

The retry policy is in `retry`, the choice of nodes in `endpoint`.

- A call that is no longer awaited is cancelled. A `CancelledError` of the caller is always raised again.
- For speed, no call creates a task, and no message is copied.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol, cast
from weakref import WeakKeyDictionary

import grpc

from tallystick._common.call_limits import RUN_WRITES
from tallystick._common.cancellation import Background, cancellations, raise_if_cancelled
from tallystick._connection.endpoint import Endpoint, Endpoints
from tallystick._connection.environment import Environment
from tallystick._connection.retry import (
    LEAST_ATTEMPT_S,
    Failure,
    OutageLog,
    Retry,
    failure_of,
    first_attempt_s,
    has_timed_out,
)
from tallystick._connection.session import Session
from tallystick._connection.token import Token
from tallystick._model.convert import READS
from tallystick._model.events import Event
from tallystick._model.json import Key, check_text, key_text
from tallystick._model.log import Consistency
from tallystick.errors import Invalid, NoLeader, Overloaded, Reason, Refused, TallystickError, Unavailable
from tallystick.v1 import common_pb2

if TYPE_CHECKING:
    from grpc.aio import UnaryUnaryMultiCallable

_LONGEST_S: Final = 365 * 86400.0
"""Replaces longer timeouts, since gRPC takes an infinite deadline for one that has passed."""

CONNECT_S: Final = 1.0
"""Maximum time that an attempt waits for its channel."""

REFUSE_WRITE: Final[ContextVar[Callable[[], NoReturn] | None]] = ContextVar("tallystick_refuse_write", default=None)
"""Set for code that may only read, with whichever client. It is called in place of a write."""


class Sandbox(Protocol):
    """The copies that a trial has in place of the store.

    Attributes:
        conversations: what the adapters keep instead of saving it, under keys of their choice.
    """

    @property
    def conversations(self) -> dict[str, Any]: ...

    def answer(self, request: Any) -> Any:
        """Return the answer to a request, or None if it isn't about a copy."""


SANDBOX: Final[ContextVar[Sandbox | None]] = ContextVar("tallystick_sandbox", default=None)
"""Set for the code of a trial, together with `REFUSE_WRITE`, which gets each write that the sandbox doesn't answer."""

WRITE_CHECKS: Final[list[Callable[[object], None]]] = []
"""Each gets the request of every client's `write`, and may refuse it. Packages above this one add theirs at import."""


def check_may_write() -> None:
    """Stop code that may only read."""
    if (refuse := REFUSE_WRITE.get()) is not None:
        refuse()


class Answer(Protocol):
    """A response, which always has a header."""

    @property
    def header(self) -> common_pb2.ResponseHeader:
        """The header, with the node's revision and the leader's endpoint."""


type Method[RequestT, AnswerT] = Callable[[Endpoint], UnaryUnaryMultiCallable[RequestT, AnswerT]]

_failed_at: Final[WeakKeyDictionary[BaseException, Endpoints]] = WeakKeyDictionary()
"""For the error of each failed attempt, the endpoints of the client that made it."""


class AttemptError(Exception):
    """Carries the failure of one attempt to the retry loop. It never leaves the client."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.error)
        self.failure = failure


class Calls:
    """The calls of one client to its endpoints.

    Attributes:
        before_write: gets each request of `write` before it is sent, and may change or refuse it.
        records_requests: whether its runs store the requests of model calls.
        reconnecting: held by the stream that looks for another node. Thousands of others may wait behind it.
        looking_for_workers: held by the wait that checks whether its run is served, for the same reason.
        runs_to_read: the agents and ids of the runs that will be read together, by namespace.
    """

    def __init__(self, endpoints: Endpoints, *, timeout_s: float, runtime: Environment, token: Token | None) -> None:
        self.endpoints = endpoints
        self.token = token
        self.session = Session()
        self.runtime = runtime
        self.background = Background()
        self.reconnecting = asyncio.Lock()
        self.looking_for_workers = asyncio.Lock()
        self.outages = OutageLog()
        self.runs_to_read: dict[str, dict[asyncio.Future[Any], tuple[str, str]]] = {}
        self.before_write: Callable[[object], None] | None = None
        self.records_requests = True
        self.closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop on which the connections were opened."""
        self._timeout_s = _positive(timeout_s)
        self._keys = 0
        self._write_places, self._written_s = asyncio.Semaphore(RUN_WRITES), -math.inf

    @property
    def timeout_s(self) -> float:
        """The default time limit of a call."""
        return self._timeout_s

    def ascending_key(self) -> str:
        """Return a new idempotency key: a counter, then 96 random bits.

        Nodes store the keys of a log sorted. Ascending ones share a page of the database, random ones each change one.
        """
        self._keys = (self._keys + 1) % 2**32
        return f"{self._keys:08x}{self.runtime.new_key()[-24:]}"

    async def write[RequestT, AnswerT: Answer](
        self,
        method: Method[RequestT, AnswerT],
        request: RequestT,
        *,
        key: str,
        timeout_s: float | None,
        to_leader: bool = True,
    ) -> AnswerT:
        """Send a write until it is committed or refused. The caller records the revision.

        Args:
            to_leader: False: send it to the node that also answers this client's reads.

        Raises:
            Refused: the write was refused.
            Unavailable: no attempt was applied.
            Undecided: an attempt may have been applied.
        """
        for check in WRITE_CHECKS:
            check(request)
        if self.before_write is not None:
            self.before_write(request)
        return await self._unary(method, request, self.limit_s(timeout_s), to_leader=to_leader, writes=True, key=key)

    async def queue_write[RequestT, AnswerT: Answer](
        self, method: Method[RequestT, AnswerT], request: RequestT, key: str = ""
    ) -> AnswerT:
        """Send a write of a run in its turn. Its time limit begins again whenever an earlier one is answered.

        Thousands at once would time out at the node and be repeated, with the renewal of their lease behind them.
        """
        self.use_loop()
        queued_s = self.runtime.clock()
        async with self._write_places:
            left_s = max(queued_s, self._written_s) + self._timeout_s - self.runtime.clock()
            try:
                answer = await self.write(method, request, key=key, timeout_s=max(left_s, LEAST_ATTEMPT_S))
            except Refused:
                self._written_s = self.runtime.clock()
                raise
            self._written_s = self.runtime.clock()
            return answer

    async def change[RequestT, AnswerT: Answer](
        self, method: Method[RequestT, AnswerT], request: RequestT, retry: Retry
    ) -> AnswerT:
        """Send a write without a key. Afterwards `retry.maybe_applied` says whether an attempt may have been applied.

        Raises: as `write`; a refusal may be caused by an earlier attempt of this call that was applied.
        """
        return await self._unary(method, request, retry, to_leader=True, writes=True)

    async def ask_leader[RequestT, AnswerT: Answer](
        self, method: Method[RequestT, AnswerT], request: RequestT, retry: Retry, leads: Callable[[AnswerT], bool]
    ) -> AnswerT:
        """Send a read to one node after the other until the leader answers: that is where `leads` returns True.

        Raises:
            NoLeader: no leader answered.
            Unavailable: no node answered.
        """
        return await self._unary(method, request, retry, to_leader=True, writes=False, accepts=leads)

    async def read[RequestT, AnswerT: Answer](
        self,
        method: Method[RequestT, AnswerT],
        request: RequestT,
        *,
        consistency: Consistency,
        timeout_s: float | None,
    ) -> AnswerT:
        """Send a read until it is answered, and record its revision.

        Raises:
            Refused: the read was refused.
            Unavailable: no node answered.
        """
        to_leader = consistency is Consistency.LINEARIZABLE
        answer = await self._unary(method, request, self.limit_s(timeout_s), to_leader=to_leader, writes=False)
        self.session.saw_header(answer.header)
        return answer

    def key(self, given: Key | None) -> str:
        """Return the caller's idempotency key, or a new one. Raises `Invalid` if it is not valid text."""
        if not (given := key_text(given)):
            return self.runtime.new_key()
        check_text(idempotency_key=given)
        return given

    def retry(self, timeout_s: float | None, key: str = "") -> Retry:
        """Return the retry state of a call that begins now."""
        return Retry(self.runtime.clock() + self.limit_s(timeout_s), self.runtime.rng, key)

    def limit_s(self, timeout_s: float | None) -> float:
        """Return the time limit of a call. Raises `Invalid` if it is not above 0."""
        return self._timeout_s if timeout_s is None else _positive(timeout_s)

    async def ready(self, endpoint: Endpoint, timeout_s: float) -> None:
        """Wait until a call can be sent to the endpoint.

        Raises:
            AttemptError: the endpoint cannot be reached, there is no token, or the client is closed.
        """
        self.use_loop()
        if self.token is not None and self.token.is_due() and (error := await self.token.refresh(timeout_s)):
            raise AttemptError(Failure(error))
        if endpoint.is_connected() and not self.closed:
            return
        connected = not self.closed and await endpoint.connect(min(CONNECT_S, timeout_s))
        if self.closed:
            raise AttemptError(Failure(_closed()))
        if not connected:
            raise AttemptError(Failure(endpoint.unreachable()))

    async def wait_first_start(self) -> None:
        """Wait for the node of a folder to start. It comes before a time limit that is not that of a `Retry`."""
        self.use_loop()
        for endpoint in self.endpoints.all():
            await endpoint.wait_first_start()

    def use_loop(self) -> None:
        """Drop the connections if the event loop on which they were opened has ended.

        A program may call `asyncio.run` again and again with the same client.

        Raises:
            Refused: the client is in use on another event loop.
        """
        loop, before = asyncio.get_running_loop(), self._loop
        if loop is before:
            return
        if before is not None and not before.is_closed():
            raise Refused(
                "this client is in use on another event loop. Create a client for each loop, or use `tallystick.sync`, "
                "whose client works in all threads"
            )
        self._loop = loop
        if before is not None:
            self._leave_loop()

    def _leave_loop(self) -> None:
        self.background, self.reconnecting, self.looking_for_workers = Background(), asyncio.Lock(), asyncio.Lock()
        self._write_places = asyncio.Semaphore(RUN_WRITES)
        for endpoint in self.endpoints.all():
            endpoint.drop()

    def saw_event(self, event: Event) -> None:
        """Record an event that a watch yields."""
        self.session.saw(event.revision)

    def check_open(self) -> None:
        """Raise an error if the client is closed.

        Raises:
            Unavailable: the client is closed.
        """
        if self.closed:
            raise _closed()

    def failed(self, endpoint: Endpoint, failure: Failure) -> None:
        """Update the endpoint's health and the leader after a failure. Call it before `failure.is_final` is used."""
        error = failure.error
        _failed_at[error] = self.endpoints
        if self.token is not None and error.reason is Reason.UNAUTHENTICATED:
            failure.has_other_token = self.token.refused(error.metadata)
            return
        if failure.is_final:
            endpoint.succeeded()
            self.session.refused(error)
            return
        if not isinstance(error, Overloaded) or error.reason is Reason.DISK_FULL:  # else all nodes may be busy
            endpoint.failed(self.runtime.clock())
            endpoint.is_silent |= has_timed_out(error)
            self.endpoints.forget_leader(endpoint)
        hint = error.metadata.get("leader_endpoint", "") if isinstance(error, NoLeader) else ""
        self.endpoints.learn_leader(hint)

    def is_source_of(self, error: BaseException) -> bool | None:
        """Return whether an error comes from this client's cluster or from another one; None if no request had it."""
        source = _failed_at.get(error)
        if source is None and isinstance(error.__cause__, TallystickError):
            source = _failed_at.get(error.__cause__)
        if source is None:
            return None
        return not {each.address for each in source.all()}.isdisjoint(each.address for each in self.endpoints.all())

    def answered(self, endpoint: Endpoint, header: common_pb2.ResponseHeader) -> None:
        """Update the endpoint's health and the leader after an answer."""
        endpoint.succeeded()
        self.endpoints.learn_leader(header.leader_endpoint)

    def raise_if_closed(self, *, writes: bool) -> None:
        """Convert a `CancelledError` that was caused by closing the client, not by cancelling the caller.

        Raises:
            AttemptError: the client was closed during the call.
        """
        task = asyncio.current_task()
        if self.closed and (task is None or not task.cancelling()):
            raise AttemptError(Failure(_closed(), maybe_applied=writes)) from None

    async def _unary[RequestT, AnswerT: Answer](
        self,
        method: Method[RequestT, AnswerT],
        request: RequestT,
        limit: Retry | float,
        *,
        to_leader: bool,
        writes: bool,
        key: str = "",
        accepts: Callable[[AnswerT], bool] | None = None,
    ) -> AnswerT:
        """Send a request until it is answered. If `limit` is a number of seconds, only a failure creates a `Retry`."""
        if (sandbox := SANDBOX.get()) is not None and (copied := sandbox.answer(request)) is not None:
            return cast("AnswerT", copied)
        if writes:
            check_may_write()
        self.use_loop()
        endpoints, now_s = self.endpoints, self.runtime.clock()
        while True:
            if self.closed:
                raise limit.final(_closed()) if isinstance(limit, Retry) else _closed()
            endpoint = endpoints.for_leader(now_s) if to_leader else endpoints.for_any(now_s)
            timeout_s = limit.attempt_s(now_s) if isinstance(limit, Retry) else first_attempt_s(limit)
            try:
                answer = await self.once(endpoint, method, request, timeout_s=timeout_s, writes=writes)
            except AttemptError as attempt:
                failure = attempt.failure
            else:
                if accepts is None or accepts(answer):
                    self.answered(endpoint, answer.header)
                    return answer
                hint = {"leader_endpoint": answer.header.leader_endpoint}
                failure = Failure(NoLeader("no leader answered", metadata=hint))
            self.failed(endpoint, failure)
            if not isinstance(limit, Retry):
                limit = Retry(now_s + limit, self.runtime.rng, key)
            await asyncio.sleep(limit.after(failure, self.runtime.clock()))
            now_s = self.runtime.clock()

    async def once[RequestT, AnswerT: Answer](
        self,
        endpoint: Endpoint,
        method: Method[RequestT, AnswerT],
        request: RequestT,
        *,
        timeout_s: float,
        writes: bool,
    ) -> AnswerT:
        """Make one attempt at one endpoint.

        Raises:
            AttemptError: the attempt failed.
        """
        if self.closed or not endpoint.is_connected() or (self.token is not None and self.token.is_due()):
            ends_s = self.runtime.clock() + timeout_s
            await self.ready(endpoint, timeout_s)
            timeout_s = max(0.001, ends_s - self.runtime.clock())
        before = cancellations()
        try:
            return await method(endpoint)(request, timeout=timeout_s, metadata=READS)
        except grpc.aio.AioRpcError as rpc:
            raise_if_cancelled(before)
            raise AttemptError(failure_of(rpc, writes=writes, endpoint=endpoint.address)) from rpc
        except asyncio.CancelledError:
            self.raise_if_closed(writes=writes)
            raise


def _closed() -> Unavailable:
    return Unavailable("the client is closed", reason=Reason.STOPPING)


def _positive(timeout_s: float) -> float:
    if not timeout_s > 0:
        raise Invalid("a timeout must be greater than 0 seconds", metadata={"field": "timeout_s"})
    return min(timeout_s, _LONGEST_S)
