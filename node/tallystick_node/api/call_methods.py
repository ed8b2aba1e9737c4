"""Methods that clients can call over connections that carry calls, and the context of such a call."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, NoReturn

import grpc

from tallystick_node.access.guard import Principal
from tallystick_node.api.calls import Context, KnownContext

_DETAILS: Final = "grpc-status-details-bin"


class Method(NamedTuple):
    """A unary method as gRPC's generated code registers it."""

    handle: Callable[[Any, Any], Awaitable[Any]]
    parse: Callable[[bytes], Any]
    serialize: Callable[[Any], bytes]


class Together(NamedTuple):
    """Handles several requests of one method together, also of different clients.

    Attributes:
        key: returns a key for a request and its client; requests with equal keys are handled together, and those with
            None alone. The key contains the client if the request may wait for something that others need not wait for.
        handle: returns a response or an error for each request. There is a context for each.
    """

    key: Callable[[Any, object], Hashable | None]
    handle: Callable[[Sequence[Any], Sequence[Context]], Awaitable[Sequence[Any]]]


class Call(NamedTuple):
    """A decoded call. `size_bytes` is the size of its request."""

    id: int
    path: str
    request: Any
    ends_s: float
    size_bytes: int


class Caller:
    """Identity of a client, from the gRPC stream to which its connection belongs."""

    def __init__(self, stream: Context, principal: Principal | None = None) -> None:
        self.principal = principal
        self.peer = stream.peer()
        self.auth_context = stream.auth_context()
        self.metadata = stream.invocation_metadata()


class CallContext(KnownContext):
    """The part of `grpc.aio.ServicerContext` that the services use."""

    def __init__(self, caller: Caller, ends_s: float) -> None:
        self._caller = caller
        self.principal = caller.principal
        self._loop = asyncio.get_running_loop()
        self._ends_s = ends_s
        self.status: tuple[int, str, bytes] = (grpc.StatusCode.UNKNOWN.value[0], "", b"")

    def time_remaining(self) -> float:
        """Return the seconds until the deadline, at least 0."""
        return max(0.0, self._ends_s - self._loop.time())

    def peer(self) -> str:
        """Return the client's address."""
        return self._caller.peer

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """Return the names in the client's certificate."""
        return self._caller.auth_context

    def invocation_metadata(self) -> Any:
        """Return the metadata of the stream."""
        return self._caller.metadata

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """End the call with a status."""
        self.status = (code.value[0], details, dict(trailing_metadata).get(_DETAILS, b""))
        raise grpc.aio.AbortError
