"""Shared by all servicers: their base classes, the context of a call, its options, and error statuses.

Errors of `tallystick.errors` are sent with their status and `google.rpc.ErrorInfo`. Other exceptions are bugs: they are
logged with a traceback and sent as INTERNAL without details.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, NoReturn, cast

import grpc
import msgspec
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from tallystick.errors import ERROR_DOMAIN, REASONS, Overloaded, TallystickError, sent_metadata
from tallystick.v1 import common_pb2
from tallystick_node.access.guard import Principal
from tallystick_node.access.identity import CERTIFICATE, CLIENT_SUFFIX
from tallystick_node.access.permissions import Permissions
from tallystick_node.api.headers import Headers, position_in, revisions_are_of
from tallystick_node.core.state_machine import Command
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tallystick_node.storage.state.queries import StateQueries

log = logging.getLogger(__name__)

MAX_TIMEOUT_S: Final = 30.0
"""Maximum time that a call may wait, even if its deadline is later."""

ANSWER_BEFORE: Final = 0.9
"""Fraction of the remaining time that a call uses, so that its response arrives before the deadline."""

_TRAILER_BYTES: Final = 6 * 1024
"""Size of an error's message and details. gRPC refuses trailers above 8 KiB, at random at first."""
_RETRY_AFTER_MS: Final = 100
_DETAILS: Final = "grpc-status-details-bin"
_CONSISTENCIES: Final = {
    common_pb2.CONSISTENCY_SESSION: Consistency.SESSION,
    common_pb2.CONSISTENCY_LOCAL: Consistency.LOCAL,
}
_STATUS_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}

type Context = grpc.aio.ServicerContext[Any, Any]
"""gRPC's context of a call, for any request and response type."""


class KnownContext:
    """Base of the contexts that the methods get behind the guard.

    Attributes:
        reason: of the error with which the call was ended, or empty.
        is_shared: it is a stream on a connection that carries calls, where there may be thousands.
    """

    principal: Principal | None = None
    reason: str = ""
    is_shared: bool = False


class Caller:
    """Identity of a client, from the gRPC stream to which its connection belongs."""

    def __init__(self, stream: Context, principal: Principal | None = None) -> None:
        self.principal = principal
        self.peer = stream.peer()
        self.auth_context = stream.auth_context()
        self.metadata = stream.invocation_metadata()


class CallContext(KnownContext):
    """The part of `grpc.aio.ServicerContext` that servicers use, for a call that came over a call stream."""

    status: tuple[int, str, bytes] = (grpc.StatusCode.UNKNOWN.value[0], "", b"")

    def __init__(self, caller: Caller, ends_s: float) -> None:
        self._caller = caller
        self.principal = caller.principal
        self.ends_s = ends_s

    def time_remaining(self) -> float:
        """Return the seconds until the deadline, at least 0."""
        return max(0.0, self.ends_s - asyncio.get_running_loop().time())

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


class GroupedCall(CallContext):
    """The context of a call in a group.

    Attributes:
        path: of its method.
        is_alone: it has left the group, which must neither answer nor audit it.
    """

    path: str
    is_alone = False

    def serve_alone(self) -> None:
        """Pass the call to its method's ordinary handler. The group must not have written anything for it."""
        self.is_alone = True


class Write[OutcomeT = Any, ResponseT = Any](msgspec.Struct):
    """The command of a request, and how to answer it.

    Attributes:
        expected: type of the outcome, unless that is a refusal.
        respond: returns the response, given the outcome and a header.
        key: as for `ReplicatedLog.submit`.
        settled: the response also waits for this event.
    """

    command: Command
    expected: type[OutcomeT]
    respond: Callable[[OutcomeT, common_pb2.ResponseHeader], ResponseT]
    key: str = ""
    settled: asyncio.Event | None = None


type Prepare = Callable[[Any, Any], Write | None]
"""Returns the write of a request, given its context too."""


class Method(NamedTuple):
    """A method as gRPC's generated code registers it."""

    handle: Callable[[Any, Any], Awaitable[Any]]
    parse: Callable[[bytes], Any]
    serialize: Callable[[Any], bytes]


class Together(NamedTuple):
    """Handles several requests together, also of different clients. Methods with the same `handle` share groups.

    Attributes:
        key: returns a key for a request and its client; requests with equal keys are handled together, and those with
            None alone. Without this function, all are handled together.
        handle: returns a response or an error for each request, or None after `serve_alone` of its context.
    """

    key: Callable[[Any, object], Hashable | None] | None
    handle: Callable[[Sequence[Any], Sequence[Any]], Awaitable[Sequence[Any]]]


class Servicer:
    """Base of the gRPC services for clients. `runtime/assembly.py` lists them, and `guard/rights.py` their methods."""

    add_to: Callable[..., None]
    """The generated function `add_..._to_server` of the service."""

    _headers: Headers

    def together(self) -> Mapping[str, Together]:
        """Return the methods whose calls can be handled in groups, by path."""
        return {}

    def writes(self) -> Mapping[str, Prepare]:
        """Return the methods whose commands share proposals, by path (`writes.py`).

        Each function gets a request and its context, and changes nothing. It may refuse the request, or return None to
        leave it to the method's handler.
        """
        return {}


class StoreServicer(Servicer):
    """A servicer that submits commands to the replicated log, and queries the state that this node has applied."""

    def __init__(self, log: ReplicatedLog, reads: StateQueries, headers: Headers) -> None:
        self._log = log
        self._reads = reads
        self._headers = headers

    async def _commit[ResponseT](self, write: Write[Any, ResponseT], context: Context) -> ResponseT:
        """Submit the command of a call that is served alone, and return its response."""
        done = await self._log.submit(write.command, timeout_s(context), write.expected, key=write.key)
        if write.settled is not None:
            await write.settled.wait()
        return write.respond(done, self._headers.make())


def timeout_s(context: Context) -> float:
    """Return how long a call may wait, in seconds."""
    remaining = context.time_remaining()
    return MAX_TIMEOUT_S if remaining is None else max(0.0, min(remaining * ANSWER_BEFORE, MAX_TIMEOUT_S))


def consistency_of(options: common_pb2.ReadOptions) -> Consistency:
    """Return the consistency that a read request asks for."""
    return _CONSISTENCIES.get(options.consistency, Consistency.LINEARIZABLE)


def read_options(options: common_pb2.ReadOptions, context: Context) -> ReadOptions:
    """Return the consistency and time limit of a read request."""
    return ReadOptions(consistency_of(options), position_in(options.session), timeout_s(context))


def principal(context: object) -> Principal | None:
    """Return the caller; None only on a server without a guard."""
    return context.principal if isinstance(context, KnownContext) else None


def is_shared(context: object) -> bool:
    """Return whether a stream is one of those on a connection that carries calls."""
    return isinstance(context, KnownContext) and context.is_shared


def permissions(context: Context) -> Permissions | None:
    """Return the caller's rights under the rules that are active now, or None if they are not enforced.

    Raises:
        Denied: its token is no longer valid.
    """
    caller = principal(context)
    return None if caller is None else caller.permissions()


def actor(context: Context, claimed: str) -> str:
    """Return the client's name from its token or its certificate, or `claimed` if it has neither."""
    caller = principal(context)
    if caller is not None and caller.identity is not None and caller.identity.by != CERTIFICATE:
        return caller.identity.actor
    for name in context.auth_context().get("x509_subject_alternative_name", ()):
        text = bytes(name).decode("ascii", "replace")
        if text.endswith(CLIENT_SUFFIX):
            return text.removesuffix(CLIENT_SUFFIX)
    return claimed


def _any(message: ErrorInfo | RetryInfo) -> AnyMessage:
    packed = AnyMessage()
    packed.Pack(message)
    return packed


def status_of(error: TallystickError) -> tuple[int, str, bytes]:
    """Return the gRPC status code, message and serialized `google.rpc.Status` of an error."""
    code = int(REASONS[error.reason].status)
    message, metadata = error.message, sent_metadata(error)
    status = _status(error, code, message, metadata)
    chars = _TRAILER_BYTES
    while _size(message) + len(status) * 4 // 3 > _TRAILER_BYTES:  # binary trailers are sent in base64
        chars //= 2
        message = _cut(error.message, chars)
        metadata = {name: _cut(value, chars) for name, value in sent_metadata(error).items()}
        status = _status(error, code, message, metadata)
    return code, message, status


def _status(error: TallystickError, code: int, message: str, metadata: Mapping[str, str]) -> bytes:
    details = [_any(ErrorInfo(reason=error.reason, domain=ERROR_DOMAIN, metadata=metadata))]
    if isinstance(error, Overloaded):
        details.append(_any(RetryInfo(retry_delay=Duration(nanos=_RETRY_AFTER_MS * 1_000_000))))
    status: bytes = Status(code=code, message=message, details=details).SerializeToString()
    return status


def _size(message: str) -> int:
    """Return the size in a trailer, where each byte that is not ASCII takes three."""
    return len(message) if message.isascii() else 3 * len(message.encode())


def _cut(text: str, chars: int) -> str:
    return text if len(text) <= chars else f"{text[:chars]}..."


async def abort(context: Context | KnownContext, error: TallystickError) -> NoReturn:
    """End a call with an error."""
    if isinstance(context, KnownContext):
        context.reason = error.reason
    code, message, details = status_of(error)
    await cast("Context", context).abort(_STATUS_CODES[code], message, ((_DETAILS, details),))
    raise AssertionError("abort raises")


def bug() -> TallystickError:
    """Log the current exception as a bug, and return the error to send."""
    log.exception("a call failed", extra={"event": "call_failed"})
    return TallystickError("internal error; the node's log has the details")


def unary[Self: Servicer, Request, Response](
    method: Callable[[Self, Request, Context], Awaitable[Response]],
) -> Callable[[Self, Request, Context], Awaitable[Response]]:
    """Decorate a unary method: convert its errors to gRPC statuses."""

    @functools.wraps(method)
    async def answering(self: Self, request: Request, context: Context) -> Response:
        revisions_are_of(self._headers.history)
        try:
            return await method(self, request, context)
        except TallystickError as error:
            await abort(context, error)
        except Exception:  # noqa: BLE001 - the border: nothing may pass it as it is
            await abort(context, bug())

    return answering


def streaming[Self: Servicer, Request, Response](
    method: Callable[[Self, Request, Context], AsyncIterator[Response]],
) -> Callable[[Self, Request, Context], AsyncIterator[Response]]:
    """Decorate a streaming method: convert its errors to gRPC statuses."""

    @functools.wraps(method)
    async def answering(self: Self, request: Request, context: Context) -> AsyncIterator[Response]:
        revisions_are_of(self._headers.history)
        try:
            async for response in method(self, request, context):
                yield response
        except TallystickError as error:
            await abort(context, error)
        except Exception:  # noqa: BLE001 - as above
            await abort(context, bug())

    return answering
