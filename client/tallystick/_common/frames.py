"""Messages over TCP, TLS or a Unix socket. Each frame has four bytes with its length, then the message.

gRPC often costs more CPU than the messages themselves. So it is used only to authenticate the client: on a gRPC stream
the node names a port and a ticket. The client connects to that port, and sends the ticket as the first frame.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from collections.abc import Callable
from typing import Final, cast

from tallystick._common.system import TCP_KEEPIDLE, tcp_info

_LENGTH: Final = struct.Struct("<I")
_GATHERED_BYTES: Final = 256 * 1024
"""Frames of one pass of the event loop are sent together up to this size."""

_INFO_BYTES: Final = 60
_RETRANSMITS: Final = 2
"""Position in `TCP_INFO` of the number of times that the oldest unacknowledged data was repeated."""
_PROBES: Final = 3
"""Position of the number of unanswered probes."""
_LAST_ACK_MS: Final = struct.Struct("=56xI")
"""Time since the last acknowledgement."""
_UNANSWERED: Final = 2
"""A single packet may be lost."""


class FrameConnection(asyncio.Protocol):
    """One end of a connection. Created for `open_frames` or by a server.

    Frames arrive complete and in order, or the connection ends. No frame is sent twice.

    Attributes:
        receive: called with each frame, on the event loop; must not block. An exception from it ends the connection.
        closed: called once with the reason when the connection has ended.
        max_frame_bytes: a larger frame from the other end ends the connection.
    """

    def __init__(
        self,
        max_frame_bytes: int,
        receive: Callable[[bytes], None],
        closed: Callable[[str], None] | None = None,
    ) -> None:
        self.receive = receive
        self.closed = closed or _ignore
        self.max_frame_bytes = max_frame_bytes
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._outgoing: list[bytes] = []
        self._outgoing_bytes = 0
        self._can_write = asyncio.Event()
        self._end = ""
        self._silence_timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        """Whether frames can be sent."""
        return self._transport is not None and not self._transport.is_closing()

    @property
    def is_full(self) -> bool:
        """Whether the send buffer is full: wait for `writable` before sending more."""
        return not self._can_write.is_set()

    async def writable(self) -> None:
        """Wait until more can be sent, or the connection has ended."""
        await self._can_write.wait()

    def send(self, frame: bytes, *, at_once: bool = False) -> None:
        """Send a frame, together with others of this pass of the event loop. Dropped if the connection has ended.

        Args:
            at_once: send it now, with all earlier ones; for callers that combine messages themselves.
        """
        if self._transport is None or self._transport.is_closing():
            return
        if not self._outgoing and not at_once:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outgoing += (_LENGTH.pack(len(frame)), frame)
        self._outgoing_bytes += len(frame)
        if at_once or self._outgoing_bytes > _GATHERED_BYTES:
            self._flush()

    def pause_reading(self) -> None:
        """Stop reading, which fills the other end's send buffer."""
        if self._transport is not None:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Continue reading."""
        if self._transport is not None:
            self._transport.resume_reading()

    def close(self) -> None:
        """Send what is left, and end the connection."""
        if self._transport is not None:
            self._flush()
            self._transport.close()

    def abort(self, reason: str) -> None:
        """End the connection at once. `closed` is called with this reason."""
        self._end = self._end or reason
        if self._transport is not None:
            self._transport.abort()

    def set_timeouts(self, silent_s: float) -> None:
        """End the connection after the other machine has not answered for this long, if the system supports that.

        A program that reads nothing, on a machine that answers, keeps its connection.
        """
        found = None if self._transport is None else self._transport.get_extra_info("socket")
        if found is None or found.family not in (socket.AF_INET, socket.AF_INET6):
            return
        found.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _set_keepalive(found, silent_s)
        if self._silence_timer is not None:
            self._silence_timer.cancel()
        self._check_silence(found, silent_s)

    def _check_silence(self, connection: socket.socket, silent_s: float) -> None:
        if not self.is_open:
            return
        if _is_silent(connection, silent_s):
            self.abort(f"the other machine has not answered for {silent_s:g} s")
            return
        loop = asyncio.get_running_loop()
        self._silence_timer = loop.call_later(silent_s / 4, self._check_silence, connection, silent_s)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Implement `asyncio.Protocol`."""
        self._transport = cast("asyncio.Transport", transport)
        self._can_write.set()
        if self._end:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        """Implement `asyncio.Protocol`."""
        if self._received:
            self._received += data
            data = bytes(self._received) if self._has_frame() else b""
            if not data:
                return
            self._received.clear()
        at, end = 0, len(data)
        while end - at >= _LENGTH.size and not self._end:
            (size,) = _LENGTH.unpack_from(data, at)
            if size > self.max_frame_bytes:
                self.abort(f"a frame has {size} bytes; the maximum is {self.max_frame_bytes}")
                return
            begin = at + _LENGTH.size
            if end - begin < size:
                break
            at = begin + size
            self.receive(data[begin:at])
        self._received += data[at:]

    def pause_writing(self) -> None:
        """Implement `asyncio.Protocol`."""
        self._can_write.clear()

    def resume_writing(self) -> None:
        """Implement `asyncio.Protocol`."""
        self._can_write.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """Implement `asyncio.Protocol`."""
        self._can_write.set()
        self._outgoing.clear()
        if self._silence_timer is not None:
            self._silence_timer.cancel()
        self.closed(self._end or (str(exc) or type(exc).__name__ if exc else "the other end closed the connection"))

    def _has_frame(self) -> bool:
        """Return whether the buffer has a complete frame, or the length of one that is too large."""
        if len(self._received) < _LENGTH.size:
            return False
        size = int(_LENGTH.unpack_from(self._received)[0])
        return size > self.max_frame_bytes or len(self._received) >= _LENGTH.size + size

    def _flush(self) -> None:
        if self._outgoing and self._transport is not None:
            self._transport.write(b"".join(self._outgoing))
            self._outgoing.clear()
            self._outgoing_bytes = 0


async def open_frames(
    connection: FrameConnection,
    host: str,
    port: int,
    ticket: bytes,
    *,
    tls: ssl.SSLContext | None = None,
    server_name: str | None = None,
    timeout_s: float = 1.0,
    silent_s: float = 10.0,
    through: socket.socket | None = None,
) -> None:
    """Connect to a port, and send the ticket from its node.

    The ticket is not confirmed: a node that does not know it closes the connection.

    Args:
        tls: verifies the server's certificate; None: no TLS.
        server_name: the name that the certificate must have; None: `host`.
        silent_s: the connection ends when the other machine has not answered for this long.
        through: an existing connection to the port, through a proxy.

    Raises:
        OSError: the port cannot be reached in time, or TLS fails (`TimeoutError`, `ssl.SSLError`).
    """
    loop = asyncio.get_running_loop()
    name = (server_name or host) if tls else None
    async with asyncio.timeout(timeout_s):
        if through is None:
            await loop.create_connection(lambda: connection, host, port, ssl=tls, server_hostname=name)
        else:
            await loop.create_connection(lambda: connection, sock=through, ssl=tls, server_hostname=name)
    connection.set_timeouts(silent_s)
    connection.send(ticket)


async def open_socket_frames(connection: FrameConnection, path: str, ticket: bytes) -> None:
    """Connect to a Unix socket, and send the ticket from its node. Raises `OSError` if nothing listens there."""
    await asyncio.get_running_loop().create_unix_connection(lambda: connection, path)
    connection.send(ticket)


def _ignore(reason: str) -> None:
    del reason


def is_silent_by(info: bytes, silent_s: float) -> bool:
    """Return whether the other machine has not answered sent data for this long, by the value of `TCP_INFO`.

    That is not the same as a program that does not read. TCP repeats unacknowledged data for many minutes before it
    ends a connection. Its option `TCP_USER_TIMEOUT` is no help: it also ends connections to programs that read nothing
    for that time, although their machine answers all probes.
    """
    if len(info) < _INFO_BYTES or max(info[_RETRANSMITS], info[_PROBES]) < _UNANSWERED:
        return False
    (last_ack_ms,) = _LAST_ACK_MS.unpack_from(info)
    return int(last_ack_ms) >= silent_s * 1000


def _set_keepalive(connection: socket.socket, silent_s: float) -> None:
    """Have the system end an idle connection after its other machine has not answered for this long."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    third_s = max(1, round(silent_s / 3))
    for name, value in ((TCP_KEEPIDLE, third_s), ("TCP_KEEPINTVL", third_s), ("TCP_KEEPCNT", 2)):
        option = getattr(socket, name, None)
        if option is not None:
            connection.setsockopt(socket.IPPROTO_TCP, option, value)


def _is_silent(connection: socket.socket, silent_s: float) -> bool:
    """Return `is_silent_by` for a connection. It is always False except on Linux."""
    return is_silent_by(tcp_info(connection, _INFO_BYTES), silent_s)
