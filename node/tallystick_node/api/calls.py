"""Shared by all gRPC services: error statuses, timeouts and client names.

Errors of `tallystick.errors` are sent with their status and `google.rpc.ErrorInfo`. Other exceptions are bugs: they are
logged with a traceback and sent as INTERNAL without details.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final, NoReturn, Protocol, TypeAlias, TypeVar, cast

import grpc
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from tallystick.errors import ERROR_DOMAIN, REASONS, Overloaded, TallystickError, sent_metadata
from tallystick_node.access.guard import Principal
from tallystick_node.access.identity import CERTIFICATE, CLIENT_SUFFIX
from tallystick_node.access.permissions import Permissions
from tallystick_node.api.revisions import History, revisions_are_of

log = logging.getLogger(__name__)

MAX_TIMEOUT_S: Final = 30.0
"""Maximum time that a call may wait, even if its deadline is later."""

ANSWER_BEFORE: Final = 0.9
"""Fraction of the remaining time that a call uses, so that its response arrives before the deadline."""

_TRAILER_BYTES: Final = 6 * 1024
"""Size of an error's message and details. gRPC refuses trailers above 8 KiB, at random at first."""
_RETRY_AFTER_MS: Final = 100
_STATUS_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
"""gRPC's context of a call, for any request and response type."""


class KnownContext:
    """Base of the contexts that the methods get behind the guard.

    Attributes:
        reason: of the error with which the call was ended, or empty.
    """

    principal: Principal | None = None
    reason: str = ""


class _Headers(Protocol):
    """The attributes of `Headers` that are used here."""

    @property
    def history(self) -> History: ...


class Service(Protocol):
    """A gRPC service with decorated methods."""

    @property
    def _headers(self) -> _Headers: ...


Self = TypeVar("Self", bound=Service)
Request = TypeVar("Request")
Response = TypeVar("Response")


def timeout_s(context: Context) -> float:
    """Return how long a call may wait, in seconds."""
    remaining = context.time_remaining()
    return MAX_TIMEOUT_S if remaining is None else max(0.0, min(remaining * ANSWER_BEFORE, MAX_TIMEOUT_S))


def principal(context: object) -> Principal | None:
    """Return the caller; None only on a server without a guard."""
    return context.principal if isinstance(context, KnownContext) else None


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
    await cast("Context", context).abort(_STATUS_CODES[code], message, (("grpc-status-details-bin", details),))
    raise AssertionError("abort raises")


def bug() -> TallystickError:
    """Log the current exception as a bug, and return the error to send."""
    log.exception("a call failed", extra={"event": "call_failed"})
    return TallystickError("internal error; the node's log has the details")


def unary(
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


def streaming(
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
