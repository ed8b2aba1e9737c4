"""Server for connections of frames (`tallystick._common.frames`), which clients open with a ticket from a gRPC stream.

- The first frame is the ticket. A connection without a valid one is closed without an answer.
- A ticket is valid once, for `TICKET_S` seconds. Until then the connection accepts no frame larger than a ticket.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallystick._common.frames import FrameConnection

TICKET_BYTES: Final = 16
TICKET_S: Final = 10.0
"""Lifetime of a ticket, and time that a new connection gets to send one."""
MAX_WAITING: Final = 256
"""Connections that have not sent a ticket yet. Further ones are closed."""
_PORT_TRIES: Final = 10
SILENT_S: Final = 10.0
"""Time without an answer of the other machine after which a connection is closed."""

type Accept = Callable[[FrameConnection], None]
"""Takes over a connection. It must set `receive` and `closed` before it returns."""


class FrameServer:
    """Accepts connections of frames and hands each to the issuer of its ticket.

    Attributes:
        port: port on which it listens, or 0.

    Args:
        max_frame_bytes: a larger frame closes its connection.
        random_bytes: returns that many cryptographically secure random bytes.
    """

    def __init__(self, max_frame_bytes: int, random_bytes: Callable[[int], bytes]) -> None:
        self.port = 0
        self._max_frame_bytes = max_frame_bytes
        self._random_bytes = random_bytes
        self._server: asyncio.Server | None = None
        self._socket: Path | None = None
        self._tickets: dict[bytes, tuple[Accept, asyncio.TimerHandle]] = {}
        self._connections: dict[FrameConnection, None] = {}  # ordered, so that simulated runs are reproducible
        self._waiting = 0

    async def start(self, host: str, port: int, tls: ssl.SSLContext | None) -> None:
        """Listen on an address.

        Args:
            port: 0 lets the system choose one.

        Raises:
            OSError: the port is in use, or the host is not an address of this machine.
        """
        for left in reversed(range(_PORT_TRIES)):
            self._server = await self._listen(host, port, tls)
            self.port = self._server.sockets[0].getsockname()[1]
            if port != 0 or len(self._server.sockets) == 1:
                return
            self._server.close()  # the host has several addresses, and each got a different port
            try:
                self._server = await self._listen(host, self.port, tls)
            except OSError:  # the port is in use at one of them
                if not left:
                    raise
            else:
                return

    async def start_on_socket(self, path: Path) -> None:
        """Listen on a Unix socket, which `close` removes. One that an earlier process has left is replaced.

        Raises:
            OSError: the socket cannot be created.
        """
        self._server = await asyncio.get_running_loop().create_unix_server(self._make_connection, str(path))
        self._socket = path

    async def _listen(self, host: str, port: int, tls: ssl.SSLContext | None) -> asyncio.Server:
        loop = asyncio.get_running_loop()
        if host == "::" and socket.has_dualstack_ipv6():  # IPv4 too, as gRPC does
            both = socket.create_server((host, port), family=socket.AF_INET6, dualstack_ipv6=True)
            return await loop.create_server(self._make_connection, sock=both, ssl=tls)
        return await loop.create_server(self._make_connection, host, port, ssl=tls)

    def issue(self, accept: Accept) -> bytes:
        """Return a new ticket. `accept` is called with the connection that sends it."""
        ticket = self._random_bytes(TICKET_BYTES)
        timer = asyncio.get_running_loop().call_later(TICKET_S, self.revoke, ticket)
        self._tickets[ticket] = (accept, timer)
        return ticket

    def revoke(self, ticket: bytes) -> None:
        """Make a ticket invalid."""
        found = self._tickets.pop(ticket, None)
        if found is not None:
            found[1].cancel()

    async def close(self) -> None:
        """Stop listening and close all connections."""
        for ticket in list(self._tickets):
            self.revoke(ticket)
        if self._server is not None:
            self._server.close()
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.unlink()
        for connection in list(self._connections):
            connection.abort("the node is stopping")
        if self._server is not None:
            await self._server.wait_closed()

    def _make_connection(self) -> FrameConnection:
        connection = FrameConnection(TICKET_BYTES, lambda ticket: self._take(connection, timer, ticket))
        connection.closed = lambda _reason: self._leave(connection, timer)
        timer = asyncio.get_running_loop().call_later(
            TICKET_S, connection.abort, "the connection sent no ticket in time"
        )
        self._connections[connection] = None
        self._waiting += 1
        if self._waiting > MAX_WAITING:
            connection.abort("too many connections without a ticket")
        return connection

    def _take(self, connection: FrameConnection, timer: asyncio.TimerHandle, ticket: bytes) -> None:
        """Hand the connection to the issuer of its ticket."""
        found = self._tickets.get(ticket)
        if found is None:
            connection.abort("unknown ticket")
            return
        timer.cancel()
        self._waiting -= 1
        self.revoke(ticket)
        connection.max_frame_bytes = self._max_frame_bytes
        connection.set_timeouts(SILENT_S)
        found[0](connection)
        closed = connection.closed

        def leave(reason: str) -> None:
            self._connections.pop(connection, None)
            closed(reason)

        connection.closed = leave

    def _leave(self, connection: FrameConnection, timer: asyncio.TimerHandle) -> None:
        """Clean up after a connection that closed before it sent a valid ticket."""
        timer.cancel()
        self._waiting -= 1
        self._connections.pop(connection, None)
