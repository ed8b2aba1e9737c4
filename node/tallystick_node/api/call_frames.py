"""Accepts clients' calls over TCP or TLS connections, which are faster than gRPC streams.

A client receives a ticket on its gRPC stream and presents it on the TCP port. The connection has the identity of that
stream and ends with it.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from google.protobuf.message import DecodeError

from tallystick._pem import load_pem
from tallystick._rpc.call_limits import FRAME_BYTES
from tallystick._rpc.frames import FrameConnection
from tallystick.v1 import calls_pb2
from tallystick_node.api.call_dispatch import CallDispatch, Methods
from tallystick_node.api.call_methods import Caller
from tallystick_node.host.frame_server import FrameServer

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FramesAddress:
    """Address on which a node accepts these connections.

    Attributes:
        port: 0 lets the system choose one.
        advertised: "host:port" for clients; empty means this port on the host that they use for gRPC.
        tls: None means no TLS.
    """

    host: str
    port: int
    advertised: str = ""
    tls: ssl.SSLContext | None = None


def server_context(ca: Path, cert: Path, key: Path) -> ssl.SSLContext | None:
    """Return a TLS context that requires client certificates, or None, with a warning, if the files cannot be used."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        load_pem(context, ca, cert, key)
    except ssl.SSLError as error:  # gRPC's TLS library accepts some files that this one refuses, such as short keys
        extra = {"event": "client_tcp_unavailable", "path": str(cert), "why": str(error)}
        log.warning("clients' calls go over gRPC: this certificate is refused for TCP", extra=extra)
        return None
    context.verify_mode = ssl.CERT_REQUIRED
    return context


class CallPort:
    """TCP port for calls."""

    def __init__(self, random_bytes: Callable[[int], bytes]) -> None:
        self._server = FrameServer(FRAME_BYTES, random_bytes)
        self._advertised = ""

    async def start(self, address: FramesAddress) -> None:
        """Listen on an address.

        Raises:
            OSError: the port is in use, or the host is not an address of this machine.
        """
        await self._server.start(address.host, address.port, address.tls)
        self._advertised = address.advertised or f":{self._server.port}"

    def issue(self, calls: FrameCalls) -> calls_pb2.FramesEndpoint | None:
        """Return the address and a ticket for one connection, or None if the port is closed."""
        if not self._advertised:
            return None
        return calls_pb2.FramesEndpoint(address=self._advertised, ticket=self._server.issue(calls.accept))

    async def close(self) -> None:
        """Close the port and all connections."""
        self._advertised = ""
        await self._server.close()


class FrameCalls:
    """The calls of one connection. It exists from the time when the ticket is issued."""

    def __init__(self, methods: Methods, caller: Caller) -> None:
        self._calls = CallDispatch(methods, caller, self._schedule)
        self._connection: FrameConnection | None = None
        self._loop = asyncio.get_running_loop()
        self._is_scheduled = False
        self._is_ended = False
        self._waiting_writable: asyncio.Task[None] | None = None

    def accept(self, connection: FrameConnection) -> None:
        """Accept the connection that presented the ticket, and confirm it with an empty message."""
        connection.receive, connection.closed = self._receive, self._closed
        if self._is_ended:
            connection.abort("its stream has ended")
            return
        self._connection = connection
        connection.send(b"", at_once=True)

    def close(self) -> None:
        """Refuse new calls."""
        self._calls.close()

    def end(self) -> None:
        """Close the connection, and end running calls without a response."""
        self._is_ended = True
        self._calls.cancel()
        if self._connection is not None:
            self._connection.abort("its stream has ended")

    def _receive(self, frame: bytes) -> None:
        try:
            message = calls_pb2.CallsRequest.FromString(frame)
        except DecodeError:
            if self._connection is not None:
                self._connection.abort("a message cannot be read")
            return
        self._calls.start(message)

    def _closed(self, _reason: str) -> None:
        self._calls.cancel()

    def _schedule(self) -> None:
        """Send results at the end of this pass of the event loop, together with others that arrive in it."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        connection = self._connection
        if connection is None:
            return
        while self._calls.has_results and not connection.is_full:
            connection.send(self._calls.next_message().SerializeToString(), at_once=True)
        self._is_scheduled = self._calls.has_results
        if self._is_scheduled:
            connection.pause_reading()
            self._waiting_writable = self._loop.create_task(self._flush_later(connection))

    async def _flush_later(self, connection: FrameConnection) -> None:
        """Continue when the client has read its responses. Until then, none of its calls are read."""
        await connection.writable()
        if connection.is_open:
            connection.resume_reading()
        self._flush()
