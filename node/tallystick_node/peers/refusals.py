"""Refusals of peers: their gRPC errors, and a log of refused callers.

- `ErrorInfo.metadata["refusal"]` has the code of the `Refusal`. After SUPERSEDED, OVERLOADED, BEHIND, STALLED and
  STOPPING the peer can retry. The others repeat until a setting or the members change.
- Callers that are refused on the port for nodes are logged with their address and the names in their certificate. The
  logged `peer_id` is the caller's own claim; the address and the certificate are verified.
- A caller that retries is logged once until it is accepted, and `REFUSED_LOGGED` limits the lines of all callers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, NoReturn, cast
from urllib.parse import unquote

import grpc
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.message import DecodeError
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status
from msgspec import Struct

from tallystick.errors import ERROR_DOMAIN, Reason
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.identity import NODE_ID_KEY
from tallystick_node.peers.limits import REFUSED_LOGGED

DETAILS_KEY: Final = "grpc-status-details-bin"

_REFUSED: Final = (grpc.StatusCode.FAILED_PRECONDITION, Reason.INVALID_REQUEST)
_DENIED: Final = (grpc.StatusCode.PERMISSION_DENIED, Reason.DENIED)
_BAD: Final = (grpc.StatusCode.INVALID_ARGUMENT, Reason.INVALID_REQUEST)

_ROWS: Final[Mapping[Refusal, tuple[grpc.StatusCode, Reason]]] = {
    Refusal.BAD_METADATA: _BAD,
    Refusal.OTHER_CLUSTER: _REFUSED,
    Refusal.OTHER_VERSION: _REFUSED,
    Refusal.OWN_NODE_ID: _REFUSED,
    Refusal.UNKNOWN_NODE: _DENIED,
    Refusal.REMOVED: _DENIED,
    Refusal.WRONG_CERTIFICATE: _DENIED,
    Refusal.NOT_ENCRYPTED: _DENIED,
    Refusal.OLD_INCARNATION: _REFUSED,
    Refusal.OTHER_DATA_FOLDER: _REFUSED,
    Refusal.LOST_DATA: _REFUSED,
    Refusal.REPLACED: _REFUSED,
    Refusal.SUPERSEDED: (grpc.StatusCode.ABORTED, Reason.UNREACHABLE),
    Refusal.FRAME_TOO_LARGE: (grpc.StatusCode.INVALID_ARGUMENT, Reason.TOO_LARGE),
    Refusal.BAD_FRAME: _BAD,
    Refusal.OVERLOADED: (grpc.StatusCode.RESOURCE_EXHAUSTED, Reason.OVERLOADED),
    Refusal.BEHIND: (grpc.StatusCode.UNAVAILABLE, Reason.BEHIND),
    Refusal.STALLED: (grpc.StatusCode.ABORTED, Reason.UNREACHABLE),
    Refusal.STOPPING: (grpc.StatusCode.UNAVAILABLE, Reason.STOPPING),
}


class PeerRefusedError(Struct, frozen=True):
    """A refused or ended stream, with a sentence for people."""

    refusal: Refusal
    sentence: str

    @property
    def code(self) -> grpc.StatusCode:
        """Status code of the call."""
        return _ROWS[self.refusal][0]

    @property
    def trailers(self) -> tuple[tuple[str, bytes], ...]:
        """Trailing metadata with the `ErrorInfo`."""
        code_number: int = self.code.value[0]
        info = ErrorInfo(reason=_ROWS[self.refusal][1], domain=ERROR_DOMAIN, metadata={"refusal": self.refusal})
        detail = AnyMessage()
        detail.Pack(info)
        status = Status(code=code_number, message=self.sentence, details=[detail])
        return ((DETAILS_KEY, status.SerializeToString()),)

    async def abort[QuestionT, AnswerT](self, context: grpc.aio.ServicerContext[QuestionT, AnswerT]) -> NoReturn:
        """End the call with this error."""
        await context.abort(self.code, self.sentence, self.trailers)


def stopping() -> PeerRefusedError:
    """Return the refusal of a node that is stopping."""
    return PeerRefusedError(Refusal.STOPPING, "This node is stopping.")


def refusal_of(error: grpc.aio.AioRpcError) -> Refusal | None:
    """Return the reason for which a node refused a call, or None if there is no known one."""
    # gRPC's metadata are pairs, but its type stubs declare another type.
    trailers = cast("Sequence[tuple[str, str | bytes]]", error.trailing_metadata() or ())
    for key, value in trailers:
        if key == DETAILS_KEY and isinstance(value, bytes):
            try:
                details = Status.FromString(value).details
                info = ErrorInfo()
                if details and details[0].Unpack(info) and info.domain == ERROR_DOMAIN:
                    return Refusal(info.metadata["refusal"])
            except DecodeError, ValueError:
                return None
    return None


def describe(error: grpc.aio.AioRpcError) -> str:
    """Return the error of a call as text for logs."""
    return f"{error.code().name}: {error.details()}"


_log: Final = logging.getLogger(__name__)

_REMEMBERED: Final = 200
_NAMES: Final = 5
_NAME_CHARS: Final = 200
_SAN_KEY: Final = "x509_subject_alternative_name"
_COMMON_NAME_KEY: Final = "x509_common_name"

_STRANGERS: Final = frozenset(
    (
        Refusal.BAD_METADATA,
        Refusal.OTHER_CLUSTER,
        Refusal.OTHER_VERSION,
        Refusal.OWN_NODE_ID,
        Refusal.UNKNOWN_NODE,
        Refusal.REMOVED,
        Refusal.WRONG_CERTIFICATE,
    )
)

type Context = grpc.aio.ServicerContext[Any, Any]


class RefusedCallers:
    """Callers that were logged. All services on the port for nodes share one instance."""

    def __init__(self) -> None:
        self._logged: dict[tuple[object, ...], None] = {}
        self._minute = -1
        self._lines = 0

    def accepted(self, node_id: str) -> None:
        """Log this node again if it is refused later."""
        self._logged = {key: None for key in self._logged if key[1] != node_id}

    def log(self, context: Context, refused: PeerRefusedError) -> None:
        """Log the caller of a stream, unless it was logged before or there are too many."""
        about = self.describe_new(context, "stream", refused.refusal, refused.sentence)
        if about is not None:
            _log.warning("refused the connection of a peer", extra={"event": "peer_refused", **about})

    def log_non_member(self, context: Context, refused: PeerRefusedError) -> None:
        """Log a caller that was refused because of its identity. For services that regularly refuse members."""
        if refused.refusal in _STRANGERS:
            self.log(context, refused)

    def log_method(self, context: Context, method: str) -> None:
        """Log the caller of an unknown method, which is probably a client."""
        why = f"{method[:_NAME_CHARS]} is not a method for nodes"
        about = self.describe_new(context, "method", "unknown_method", why)
        if about is not None:
            _log.warning("refused a call on the port for nodes", extra={"event": "peer_refused", **about})

    def describe_new(self, context: Context, call: str, refusal: str, why: str) -> dict[str, object] | None:
        """Return the log fields for a caller, or None if it must not be logged."""
        address = unquote(context.peer()).partition(":")[2]  # ipv4:127.0.0.1:1234
        names, node_id = _certificate_names(context), claimed_node_id(context)
        key = (call, node_id, refusal, address.rpartition(":")[0], *names)
        if refusal == Refusal.STOPPING or key in self._logged or not self._has_capacity():
            return None
        self._logged[key] = None
        if len(self._logged) > _REMEMBERED:
            del self._logged[next(iter(self._logged))]
        return {"peer_id": node_id, "address": address, "certificate": names, "refusal": str(refusal), "why": why}

    def _has_capacity(self) -> bool:
        minute = int(asyncio.get_running_loop().time() // 60)
        if minute != self._minute:
            self._minute, self._lines = minute, 0
        self._lines += 1
        return self._lines <= REFUSED_LOGGED


class OtherMethods(grpc.GenericRpcHandler):  # type: ignore[type-arg]  # generic only in the type stubs
    """Refuses and logs calls of unknown methods. Must be registered after all services."""

    def __init__(self, callers: RefusedCallers) -> None:
        self._callers = callers

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        """Return the handler that refuses the call."""
        return grpc.stream_stream_rpc_method_handler(partial(self._refuse, handler_call_details.method))

    async def _refuse(self, method: str, _requests: object, context: Context) -> NoReturn:
        self._callers.log_method(context, method)
        await context.abort(
            grpc.StatusCode.UNIMPLEMENTED, "This port is for nodes; use the client port (client_address)."
        )
        raise AssertionError("abort raises")


def claimed_node_id(context: Context) -> str:
    """Return the node id that a caller claims, unverified."""
    return str(dict(context.invocation_metadata() or ()).get(NODE_ID_KEY, "?"))[:_NAME_CHARS]


def _certificate_names(context: Context) -> list[str]:
    """Return the common name and the alternative names, as text."""
    found = context.auth_context()
    names = [*found.get(_COMMON_NAME_KEY, ()), *found.get(_SAN_KEY, ())]
    return list(dict.fromkeys(bytes(name).decode("utf-8", "replace")[:_NAME_CHARS] for name in names))[:_NAMES]
