"""Makes the next requests of a cluster's clients fail, for `fail_next` of real and simulated clusters.

It works between a client's retries and its connections, so it is the same for every transport. A request is:

- one attempt of a call, but not of a status request, a lease renewal, or a run's check for a pause;
- the opening of a watch, a download or a backup, also when the client opens it again by itself;
- one append of an append stream, and the opening or one update of a shared document's stream. The stream then breaks.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import grpc

from tallystick._client_state.calls import calls_of
from tallystick._connection.calls import AttemptError
from tallystick._connection.retry import Failure
from tallystick._model.names import PAUSES
from tallystick.errors import Unavailable
from tallystick.v1 import context_pb2, lease_pb2, state_pb2

if TYPE_CHECKING:
    from tallystick import Client

_CLIENTS: Final = "clients"
_NOT_COUNTED: Final = frozenset({"Status", "RenewLease", "RenewLeases", "Presence", "WatchPause"})
"""Methods that a client calls in the background, at times that a test can't choose."""
_NOT_SENT: Final = "fail_next dropped the request"
_NOT_ANSWERED: Final = "fail_next dropped the answer"


@dataclass(slots=True)
class _Plan:
    left: int
    after_effect: bool


class FailNext:
    """The requests of one cluster's clients that are still to fail. Any thread may use it.

    Example:
        failures = FailNext()
        failures.add_client(client, "booker")
        timeline.add_fault(failures.set(2, client="booker", after_effect=True))
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._plans: dict[str, _Plan] = {}
        self._names: dict[str, None] = {_CLIENTS: None}

    def add_client(self, client: Client, name: str = "", place: str = _CLIENTS) -> None:
        """Include a client that has made no call yet. One with a place is not among "clients"."""
        ends = [name] if name else []
        self._names.update(dict.fromkeys(ends))
        if place == _CLIENTS:
            ends.append(_CLIENTS)
        requests = _Requests(self, tuple(ends))
        calls_of(client).endpoints.intercept(lambda channel: cast("grpc.aio.Channel", _Channel(channel, requests)))

    def set(self, count: int = 1, *, client: str = _CLIENTS, after_effect: bool = False) -> str:
        """Make the next requests fail, in place of those that are left for this name; return a text for the timeline.

        Raises:
            ValueError: the count is not a whole number from 0, or no client has this name.
        """
        if not isinstance(count, int) or count < 0:
            raise ValueError(f"count must be a whole number from 0, not {count!r}")
        if client not in self._names:
            raise ValueError(f"{client!r} is none of the clients' names: {', '.join(self._names)}")
        with self._lock:
            self._plans[client] = _Plan(count, after_effect)
        requests = "request" if count == 1 else f"{count} requests"
        return f"fail the next {requests} of {client}, {'after' if after_effect else 'before'} the effect"

    def clear(self) -> None:
        """Let all requests pass, also those that are waiting for their answer."""
        with self._lock:
            self._plans.clear()

    def next_plan(self, ends: tuple[str, ...]) -> _Plan | None:
        """Return the plan of the first of these names that has failures left."""
        with self._lock:
            return next((plan for end in ends if (plan := self._plans.get(end)) is not None and plan.left), None)

    def take(self, plan: _Plan) -> bool:
        """Count one failure; return False if other requests have used the plan up, or it has ended."""
        with self._lock:
            if not plan.left or not any(plan is each for each in self._plans.values()):
                return False
            plan.left -= 1
            return True


@dataclass(frozen=True, slots=True)
class _Requests:
    """Decides on the requests of one client."""

    failures: FailNext
    ends: tuple[str, ...]

    def begin(self) -> tuple[bool, _Plan | None]:
        """Return whether a new request is dropped, and else the plan that may drop its answer.

        An answer is counted when it arrives, since a request that fails or is refused has had no effect.
        """
        while (plan := self.failures.next_plan(self.ends)) is not None:
            if plan.after_effect:
                return False, plan
            if self.failures.take(plan):
                return True, None
        return False, None

    def drops_answer(self, plan: _Plan | None) -> bool:
        return plan is not None and self.failures.take(plan)


class _Channel:
    """A channel for stubs, whose requests may fail."""

    def __init__(self, channel: grpc.aio.Channel, requests: _Requests) -> None:
        self._channel = channel
        self._requests = requests

    def unary_unary(self, method: str, **serializers: Any) -> Callable[..., object]:
        return _wrapped(method, self._channel.unary_unary(method, **serializers), self._unary)

    def unary_stream(self, method: str, **serializers: Any) -> Callable[..., object]:
        return _wrapped(method, self._channel.unary_stream(method, **serializers), self._one_way)

    def stream_stream(self, method: str, **serializers: Any) -> Callable[..., object]:
        return _wrapped(method, self._channel.stream_stream(method, **serializers), self._two_way)

    def _unary(self, plain: Callable[..., Any], request: object, **options: object) -> object:
        if isinstance(request, lease_pb2.DescribeLeaseRequest) and request.agent.agent.startswith(PAUSES):
            return plain(request, **options)  # each run polls this in the background
        is_dropped, plan = self._requests.begin()
        if is_dropped:  # as when the client cannot connect: it knows that nothing was applied
            raise AttemptError(Failure(Unavailable(_NOT_SENT)))
        call = plain(request, **options)
        return call if plan is None else self._answer(call, plan)

    async def _answer(self, call: Any, plan: _Plan) -> object:
        answer = await call
        if self._requests.drops_answer(plan):
            raise _broken(_NOT_ANSWERED)
        return answer

    def _one_way(self, plain: Callable[..., Any], request: object, **options: object) -> _Stream:
        is_dropped, plan = self._requests.begin()
        return _Stream(None if is_dropped else plain(request, **options), self._requests, plan)

    def _two_way(self, plain: Callable[..., Any], *request: object, **options: object) -> _Stream:
        return _Stream(plain(*request, **options), self._requests, None)


class _Stream:
    """A streaming call, as far as the client uses it. `call` is None if its request was dropped."""

    def __init__(self, call: Any, requests: _Requests, plan: _Plan | None) -> None:
        self._call = call
        self._requests = requests
        self._plan = plan
        self._failure = _NOT_SENT if call is None else ""

    async def write(self, request: object) -> None:
        self._raise_failure()
        if not (isinstance(request, context_pb2.SyncRequest) and request.HasField("resync")):
            is_dropped, self._plan = self._requests.begin()
            if is_dropped:
                self._fail(_NOT_SENT)
        await self._unless_failed(self._call.write(request))

    async def read(self) -> object:
        self._raise_failure()
        message = await self._unless_failed(self._call.read())
        if self._plan is not None and _confirms(message):
            plan, self._plan = self._plan, None
            if self._requests.drops_answer(plan):
                self._fail(_NOT_ANSWERED)
        return message

    def cancel(self) -> bool:
        return self._call is not None and bool(self._call.cancel())

    async def _unless_failed(self, operation: Any) -> object:
        """Wait for a read or write; `_fail` in another task cancels it, which is no cancellation of this task."""
        try:
            return await operation
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or not task.cancelling():
                self._raise_failure()
            raise

    def _fail(self, why: str) -> None:
        self._failure = why
        self.cancel()
        self._raise_failure()

    def _raise_failure(self) -> None:
        if self._failure:
            raise _broken(self._failure) from None


def _wrapped(method: str, plain: Callable[..., object], call: Callable[..., object]) -> Callable[..., object]:
    return plain if method.rpartition("/")[2] in _NOT_COUNTED else partial(call, plain)


def _confirms(message: object) -> bool:
    """Whether a message of a stream says that a request took effect."""
    if isinstance(message, state_pb2.AppendStreamResponse):
        return message.HasField("response")
    if isinstance(message, context_pb2.SyncResponse):
        return message.WhichOneof("body") in ("opened", "ack")
    return True


def _broken(details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), details, details)
