"""HTTP server: `/yjs/<namespace>/<context>` for Yjs clients, `/healthz` for health checks, `/metrics` for Prometheus.

- Browsers may connect only from configured origins. Otherwise any web page could access this port.
- With TLS, clients need a certificate, as on the gRPC port. It has the client's name. With `token_address`, a
  token does as well.
- All requests but health checks pass the guard. A Yjs client is refused by a close code where possible, since browsers
  cannot see the status of a handshake.
"""

from __future__ import annotations

import asyncio
import http
import logging
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, cast
from urllib.parse import parse_qs, unquote, urlsplit
from weakref import WeakSet

from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.datastructures import Headers
from websockets.http11 import Request, Response
from websockets.typing import Origin, Subprotocol

from tallystick._common.encryption.pem import load_pem
from tallystick.errors import Reason, TallystickError
from tallystick_node.access.active_rules import RECHECK
from tallystick_node.access.audit.log import OK
from tallystick_node.access.guard import CANCELLED, Admission, Guard, Principal
from tallystick_node.access.identity import CERTIFICATE, CLIENT_SUFFIX, Credentials, certificate_name
from tallystick_node.access.needs import Need
from tallystick_node.access.permissions import Kind
from tallystick_node.access.rules import Mode, Right
from tallystick_node.config.parsers import split_address
from tallystick_node.config.tls_reload import TLSReload
from tallystick_node.config.values import TLSConfig
from tallystick_node.contexts import limits
from tallystick_node.contexts.yjs.connection import RecentRefusals, close_code, refuse, serve_client
from tallystick_node.contexts.yjs.messages import AwarenessState, BadMessageError
from tallystick_node.contexts.yjs.room import Change, Room, Rooms

log: Final = logging.getLogger(__name__)

CONNECTIONS: Final = 2000
"""Maximum number of Yjs clients. Further ones are refused with status 503."""

CLOSE_S: Final = 1.0
"""Time that Yjs clients have to close their connections when the node stops."""

PONG_S: Final = 300.0
"""Time that a Yjs client has to answer a ping. The answer waits behind all edits that the client is sending."""

_MESSAGE_BYTES: Final = limits.DOCUMENT_BYTES + 1024
_ACTOR_CHARS: Final = 200
_PREFIX: Final = "/yjs/"
_DENIED: Final = 4403
_STATUSES: Final = {Reason.UNAUTHENTICATED: http.HTTPStatus.UNAUTHORIZED, Reason.DENIED: http.HTTPStatus.FORBIDDEN}

_KNOWN_S: Final = 3.0
"""Time for which a node waits for edits that a reader has from another node, before it takes them for the reader's."""

_LOOK_EVERY_S: Final = 0.2
_EMPTY: Final = b"\0\0"

_SUBPROTOCOL: Final = "yjs"

_OFFERED: Final = "Sec-WebSocket-Protocol"
_BEARER: Final = "bearer."


class _Connection(ServerConnection):
    """A connection, with what its request says about the client.

    Attributes:
        client_key: identifies the client and its document across connections.
    """

    caller: Principal
    client_key: int


class WebServer:
    """The HTTP server.

    Args:
        metrics: returns the response of `/metrics`.
        is_serving: returns whether `/healthz` responds with 200 instead of 503.
        admits_tokens: with TLS, a client needs no certificate if it has a token.
    """

    def __init__(
        self,
        rooms: Rooms,
        metrics: Callable[[], Awaitable[bytes]],
        is_serving: Callable[[], bool],
        origins: Sequence[str],
        guard: Guard,
        *,
        admits_tokens: bool = False,
    ) -> None:
        self._guard = guard
        self._admits_tokens = admits_tokens
        self._rooms = rooms
        self._metrics = metrics
        self._is_serving = is_serving
        self._origins: list[Origin | None] = [None, *(Origin(origin) for origin in origins)]
        self._server: Server | None = None
        self._accepted: WeakSet[ServerConnection] = WeakSet()
        """All connections, also those being opened or closed. uvloop's TLS transports allow no weak references."""
        self._refusals = RecentRefusals()
        self.connections = 0

    async def start(self, address: str, tls: TLSConfig | None, reload: TLSReload | None = None) -> None:
        """Listen on `host:port`."""
        host, port = split_address(address)
        context = None
        if tls is not None:
            load = partial(_ssl, tls, needs_certificate=not self._admits_tokens)
            context = load() if reload is None else reload.server_context(load(), load)
        self._server = await serve(
            self._client,
            host,
            port,
            ssl=context,
            select_subprotocol=_select_subprotocol,
            process_request=self._route,
            origins=self._origins,
            max_size=_MESSAGE_BYTES,
            max_queue=4,
            ping_timeout=PONG_S,
            compression=None,
            server_header=None,
            logger=_wire_log(),
            create_connection=self._connection_class(),
        )

    def _connection_class(self) -> type[ServerConnection]:
        accepted = self._accepted

        class Connection(_Connection):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                super().connection_made(transport)
                accepted.add(self)

        return Connection

    async def stop(self) -> None:
        """Close all connections with code 1001, after which clients reconnect, and accept no more.

        Connections that are still open after `CLOSE_S` are aborted.
        """
        if self._server is None:
            return
        self._server.close()
        closed = asyncio.ensure_future(self._server.wait_closed())
        await asyncio.wait((closed,), timeout=CLOSE_S)
        for connection in list(self._accepted):
            connection.transport.abort()
        await closed

    async def _route(self, connection: ServerConnection, request: Request) -> Response | None:
        path = urlsplit(request.path).path
        if path == "/healthz":
            status = http.HTTPStatus.OK if self._is_serving() else http.HTTPStatus.SERVICE_UNAVAILABLE
            return connection.respond(status, f"{status.phrase}\n")
        credentials = self._credentials(connection, request)
        caller = self._guard.caller(credentials, _address(connection))
        if path == "/metrics":
            return await self._serve_metrics(connection, caller)
        room_name = room_of(path)
        if credentials.needs_token and credentials.token is None:
            call = self._guard.call(caller, "HTTP", ()) if room_name is None else self._opening(caller, room_name)
            return await _refusal(connection, call)
        if room_name is None:
            return connection.respond(http.HTTPStatus.NOT_FOUND, "Not Found\n")
        if self.connections >= CONNECTIONS:
            return connection.respond(http.HTTPStatus.SERVICE_UNAVAILABLE, "too many connections\n")
        known = cast("_Connection", connection)
        known.caller, known.client_key = caller, _client_key(connection, request, credentials)
        code = self._refusals.code_of(known.client_key, connection.loop.time())
        if code == _DENIED:  # the rules may have changed since
            return await _refusal(connection, self._opening(caller, room_name))
        if code is not None:
            return connection.respond(http.HTTPStatus(code - 4000), f"closed with code {code} a moment ago\n")
        return None

    def _credentials(self, connection: ServerConnection, request: Request) -> Credentials:
        """Tokens count only over TLS, and only where they are in use: a proxy may pass on a header of its own."""
        certificate, token = _certificate(connection), _take_token(request.headers)
        if certificate is None:
            return Credentials()
        has_tokens = self._admits_tokens or self._guard.active.has_document
        return Credentials(_name_in(certificate), token if has_tokens else None, needs_token=not certificate)

    def _opening(self, caller: Principal, room_name: tuple[str, str]) -> Admission:
        return self._guard.call(caller, "Yjs", [Need(Right.READ, *room_name, Kind.CONTEXT)])

    async def _serve_metrics(self, connection: ServerConnection, caller: Principal) -> Response:
        call = self._guard.call(caller, "/metrics", [Need.in_cluster(Right.STATUS)], shows_alarms=True)
        result = CANCELLED
        try:
            if (refusal := await _refusal(connection, call)) is not None:
                return refusal
            response = connection.respond(http.HTTPStatus.OK, (await self._metrics()).decode())
            result = OK
        finally:
            call.end(result)
        del response.headers["Content-Type"]
        response.headers["Content-Type"] = CONTENT_TYPE_PLAIN_0_0_4
        return response

    async def _client(self, connection: ServerConnection) -> None:
        socket, request = cast("_Connection", connection), connection.request
        room_name = room_of(urlsplit(request.path).path) if request is not None else None
        if request is None or room_name is None:
            return
        caller, result = socket.caller, CANCELLED
        call = self._opening(caller, room_name)
        self.connections += 1
        try:
            await call.admit()
            call.open()
            RECHECK.set(call.recheck)
            async with self._rooms.open(*room_name, _author(socket, request), _peer(socket)) as room:
                await _GuardedRoom(room, caller, call, Need(Right.WRITE, *room_name, Kind.CONTEXT)).serve(socket)
            result = OK
        except (TallystickError, BadMessageError) as error:
            reason = error.reason if isinstance(error, TallystickError) else Reason.INVALID_REQUEST
            call.end(reason)
            log.info("refused a Yjs client", extra={"event": "web_refused", "reason": str(reason)})
            self._refusals.add(socket.client_key, close_code(error), socket.loop.time())
            await refuse(socket, error)
        finally:
            call.end(result)
            self.connections -= 1


class _GuardedRoom:
    """A `Room` whose edits need the right `write`.

    Each Yjs client sends what it has when it connects. A reader's update is dropped if the document has all of it.
    """

    def __init__(self, room: Room, caller: Principal, call: Admission, write: Need) -> None:
        self._room = room
        self._caller = caller
        self._call = call
        self._write = (write,)
        self._has_written = False
        self.state_vector = room.state_vector
        self.contains = room.contains

    async def serve(self, socket: ServerConnection) -> None:
        """Do as `serve_client`, and raise `Denied` as soon as the access is revoked or the token expires."""
        await self._call.until_revoked(lambda: serve_client(socket, self))

    async def merge(self, updates: Sequence[bytes]) -> bool:
        """Merge updates; see `Room`. Raises `Denied` if one has an edit that the client may not make."""
        edits = []
        for update in updates:
            if not await self._is_no_edit(update):
                await self._call.admit_more(self._write)
                self._has_written = True
                edits.append(update)
        return await self._room.merge(edits)

    async def _is_no_edit(self, update: bytes) -> bool:
        mode = self._caller.guard.active.rules.mode
        if update == _EMPTY:
            return True
        if self._has_written or mode is Mode.OFF:
            return False
        loop = asyncio.get_running_loop()
        until_s = loop.time() + (_KNOWN_S if mode is Mode.ENFORCE else 0)  # a dry run must not delay edits
        while self._caller.refusal(self._write) is not None:
            if await self._room.contains(update):
                return True
            if loop.time() >= until_s:
                break
            await asyncio.sleep(_LOOK_EVERY_S)
        return False

    async def diff(self, state_vector: bytes) -> bytes:
        """Return the edits that a state vector lacks as one update."""
        update = await self._room.diff(state_vector)
        self._before_sending()
        return update

    async def changes(self) -> AsyncIterator[Change]:
        """Yield edits and presence changes of other clients; see `Room`."""
        async for change in self._room.changes():
            self._before_sending()
            yield change

    def present(self, states: Sequence[AwarenessState]) -> None:
        """Set the presence of this client, which a reader may do too."""
        self._room.present(states)

    def presences(self) -> Sequence[AwarenessState]:
        """Return the presence of all clients of the document."""
        return self._room.presences()

    def _before_sending(self) -> None:
        self._call.recheck()  # the task that waits for a revocation may not have run yet
        if self._call.stream is not None:
            self._call.stream.sent += 1


async def _refusal(connection: ServerConnection, call: Admission) -> Response | None:
    """Return the response if the guard refuses a call, which is then ended."""
    try:
        await call.admit()
    except TallystickError as error:
        call.end(error.reason)
        status = _STATUSES.get(error.reason, http.HTTPStatus.SERVICE_UNAVAILABLE)
        response = connection.respond(status, f"{error.reason}: {error.message}\n")
        if status is http.HTTPStatus.UNAUTHORIZED:
            response.headers["WWW-Authenticate"] = "Bearer"
        return response
    return None


def _select_subprotocol(_connection: ServerConnection, offered: Sequence[Subprotocol]) -> Subprotocol | None:
    """Browsers fail unless one of their subprotocols is echoed; stock clients offer none."""
    return Subprotocol(_SUBPROTOCOL) if _SUBPROTOCOL in offered else None


def room_of(path: str) -> tuple[str, str] | None:
    """Return namespace and name of the context in a path, or None if the path has another form.

    Example:
        >>> room_of("/yjs/demo/the%20plan")
        ('demo', 'the plan')
    """
    if not path.startswith(_PREFIX):
        return None
    namespace, slash, name = path.removeprefix(_PREFIX).partition("/")
    if not (namespace and slash and name):
        return None
    return unquote(namespace), unquote(name)


def _address(socket: ServerConnection) -> str:
    address: object = socket.remote_address
    return str(address[0]) if isinstance(address, tuple) and address else "?"


def _peer(socket: ServerConnection) -> str:
    return f"web:{_address(socket)}"


def _client_key(socket: ServerConnection, request: Request, credentials: Credentials) -> int:
    """Identify a client and its document across connections. Behind a proxy, all clients have one address."""
    headers = (*request.headers.get_all("X-Forwarded-For"), *request.headers.get_all("User-Agent"))
    return hash((_peer(socket), _actor(socket, request), credentials.token, request.path, headers))


def _certificate(socket: ServerConnection) -> dict[str, Any] | None:
    """Return the client's certificate: empty if it has none, None without TLS."""
    session = socket.transport.get_extra_info("ssl_object")
    return None if session is None else session.getpeercert() or {}


def _author(socket: _Connection, request: Request) -> str:
    """Return the name for the edits of a client that was admitted."""
    identity = socket.caller.identity
    if identity is None or identity.by == CERTIFICATE:
        return _actor(socket, request)
    return identity.actor


def _actor(socket: ServerConnection, request: Request) -> str:
    """Return the client's name from its certificate, as on the gRPC port; without TLS from `?actor=`."""
    certificate = _certificate(socket) or {}
    for _, name in certificate.get("subjectAltName", ()):
        if name.endswith(CLIENT_SUFFIX):
            return str(name.removesuffix(CLIENT_SUFFIX))
    if certificate:
        common = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
        return str(common[0]) if common else ""
    given = parse_qs(urlsplit(request.path).query).get("actor", ["web"])
    return given[0][:_ACTOR_CHARS]


def _wire_log() -> logging.Logger:
    """Return the logger for the WebSocket library, which logs only warnings and errors."""
    wire_log = logging.getLogger(f"{__name__}.wire")
    wire_log.setLevel(logging.WARNING)
    wire_log.addFilter(_without_request)
    return wire_log


def _without_request(record: logging.LogRecord) -> bool:
    """Keep only the type of a handshake's error, since its text may quote a header with a token."""
    if record.exc_info and record.exc_info[0] is not None and "handshake" in str(record.msg):
        record.msg, record.args, record.exc_info = f"{record.getMessage()}: {record.exc_info[0].__name__}", (), None
    return True


def _ssl(tls: TLSConfig, *, needs_certificate: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_pem(context, tls.ca, tls.cert, tls.key)
    context.verify_mode = ssl.CERT_REQUIRED if needs_certificate else ssl.CERT_OPTIONAL
    return context


def _take_token(headers: Headers) -> str | None:
    """Return the token, and remove it from the subprotocols: errors of the handshake would quote it."""
    offered = [name.strip() for value in headers.get_all(_OFFERED) for name in value.split(",")]
    if tokens := [name.removeprefix(_BEARER) for name in offered if name.startswith(_BEARER)]:
        del headers[_OFFERED]
        if _SUBPROTOCOL in offered:
            headers[_OFFERED] = _SUBPROTOCOL
        return tokens[0]
    for value in headers.get_all("Authorization"):
        scheme, _, token = value.partition(" ")
        if scheme.lower() == "bearer":
            return token.strip()
    return None


def _name_in(certificate: dict[str, Any]) -> str:
    """Return the identity in a result of `ssl.SSLObject.getpeercert`, or an empty text."""
    return certificate_name(
        (name for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS"),
        (value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"),
    )
