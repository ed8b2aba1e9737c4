"""TCP connections that carry the messages between two nodes, in place of their gRPC stream.

- The gRPC stream identifies the sender, and gives it a ticket for the connection. Both end together.
- All messages of a stream use the same transport, to keep their order. A frame on the other one is refused.
- The receiver accepts the connection before the first message is sent, so that messages cannot overtake each other. If
  that fails, the messages go over gRPC.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import socket
from collections.abc import Callable
from typing import Final, NamedTuple

from tallystick._common.frames import FrameConnection, open_frames
from tallystick._generated.peer_pb2 import ContextReply, LinkStatus
from tallystick_node.config.parsers import split_address
from tallystick_node.host.frame_server import FrameServer
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.grpc_setup import PeerCredentials
from tallystick_node.peers.identity import certificate_name
from tallystick_node.peers.limits import KEEPALIVE_S, TCP_CONNECT_S
from tallystick_node.peers.refusals import PeerRefusedError
from tallystick_node.peers.streams import Stream

_log: Final = logging.getLogger(__name__)

_STREAM_ENDS_S: Final = 0.1
"""Time that the stream gets to end after its TCP connection."""
_HEAD_END: Final = b"\r\n\r\n"
_HEAD_BYTES: Final = 4096

ACCEPTED: Final = b"accepted"
"""Answer to the ticket. The accepting node sends nothing else, unless the peer asks for it."""


class FramesPort(NamedTuple):
    """Port for these connections.

    Attributes:
        advertised: address for peers; None: this port on the host at which they reached this node.
    """

    server: FrameServer
    advertised: str | None = None

    @property
    def address(self) -> str:
        """Value of `LinkStatus.frames_address`; empty while the port is closed."""
        return (self.advertised or f":{self.server.port}") if self.server.port else ""


class IncomingTCP:
    """The TCP connection of one stream, which the peer may never open.

    Attributes:
        ticket: ticket for the connection; empty if this node accepts none.

    Args:
        take: handles a frame, or returns the reason why it is refused.
    """

    def __init__(
        self, stream: Stream, port: FramesPort | None, take: Callable[[bytes], PeerRefusedError | None]
    ) -> None:
        self._stream = stream
        self._port = port
        self._take = take
        self._connection: FrameConnection | None = None
        self._is_used = False
        self._is_grpc_used = False
        self.ticket: Final = port.server.issue(self._accept) if port is not None and port.address else b""

    @property
    def used_connection(self) -> FrameConnection | None:
        """The connection, once the peer has sent a frame on it."""
        return self._connection if self._is_used else None

    def take_grpc(self, frame: bytes) -> PeerRefusedError | None:
        """Handle a frame from the gRPC stream, or return the reason why it is refused."""
        self._is_grpc_used = True
        return _two_transports_error(self._stream) if self._is_used else self._take(frame)

    def pause_reading(self) -> None:
        """Stop reading from the TCP connection."""
        if self._connection is not None:
            self._connection.pause_reading()

    def resume_reading(self) -> None:
        """Continue to read from the TCP connection."""
        if self._connection is not None:
            self._connection.resume_reading()

    def close(self) -> None:
        """Close the connection after the end of the stream."""
        if self._port is not None:
            self._port.server.revoke(self.ticket)
        if self._connection is not None:
            self._connection.abort("the peer's gRPC stream has ended")

    def _accept(self, connection: FrameConnection) -> None:
        self._connection = connection
        connection.set_timeouts(2 * KEEPALIVE_S)
        connection.receive = self._receive
        connection.closed = self._closed
        connection.send(ACCEPTED)

    def _receive(self, frame: bytes) -> None:
        if self._stream.ended.done():
            return
        self._is_used = True
        refused = _two_transports_error(self._stream) if self._is_grpc_used else self._take(frame)
        if refused is not None:
            self._stream.end(refused)

    def _closed(self, _reason: str) -> None:
        """End the stream with its connection, if that was used. Otherwise the peer may have switched to gRPC."""
        if self._is_used and not self._stream.ended.done():
            self._stream.ended.set_result(None)


def _two_transports_error(stream: Stream) -> PeerRefusedError:
    return PeerRefusedError(Refusal.BAD_FRAME, f"Node {stream.caller.node_id} sent frames both over TCP and over gRPC.")


class OutgoingTCP:
    """One connection to a peer.

    Attributes:
        connection: sends frames.
        ended: resolves to the reason when the connection ends.
    """

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.ended: Final[asyncio.Future[str]] = loop.create_future()
        self.connection: Final = FrameConnection(len(ACCEPTED), self._receive, self.ended.set_result)
        self._accepted: Final[asyncio.Future[None]] = loop.create_future()

    async def open(
        self,
        peer_id: str,
        address: str,
        ticket: bytes,
        credentials: PeerCredentials | None,
    ) -> None:
        """Connect, and wait until the peer accepts.

        Raises:
            OSError: the peer did not accept within `TCP_CONNECT_S`.
        """
        tls = None if credentials is None or credentials.tcp is None else credentials.tcp.client
        host, port = split_address(address)
        try:
            async with asyncio.timeout(TCP_CONNECT_S):
                await open_frames(
                    self.connection,
                    host,
                    port,
                    ticket,
                    tls=tls,
                    server_name=certificate_name(peer_id),
                    timeout_s=TCP_CONNECT_S,
                    silent_s=2 * KEEPALIVE_S,
                    through=await _connect_through_proxy(host, address),
                )
                await asyncio.wait((self._accepted, self.ended), return_when=asyncio.FIRST_COMPLETED)
        except BaseException:
            self.close()
            raise
        if not self._accepted.done():
            raise ConnectionRefusedError(self.ended.result())

    async def wait_end(self) -> str:
        """Return the reason for the end of the connection.

        The stream gets some time to end first, since its reason is more precise.
        """
        await asyncio.wait((self.ended,))
        await asyncio.sleep(_STREAM_ENDS_S)
        return f"the TCP connection for messages ended: {self.ended.result()}"

    def close(self) -> None:
        """End the connection. Data that was not sent yet is lost."""
        self.connection.abort("this node ended it")

    def _receive(self, frame: bytes) -> None:
        if frame != ACCEPTED or self._accepted.done():
            self.connection.abort("the peer sent what it should not")
        else:
            self._accepted.set_result(None)


class TCPDialler:
    """Opens the TCP connection for each stream to one peer.

    Args:
        endpoint: address of the streams.
        logs: log failures, unless the previous one was the same.
    """

    def __init__(
        self,
        peer_id: str,
        endpoint: str,
        credentials: PeerCredentials | None,
        *,
        logs: bool = True,
    ) -> None:
        self._peer_id = peer_id
        self._endpoint = endpoint
        self._credentials = credentials
        self._logs = logs
        self._last_failure = ""

    async def open(self, accepted: LinkStatus | ContextReply) -> OutgoingTCP | None:
        """Connect if the peer that accepted the stream supports it. None: the gRPC stream carries the frames."""
        address = address_of(accepted, self._endpoint)
        if not address or (self._credentials is not None and self._credentials.tcp is None):
            return None
        tcp = OutgoingTCP()
        try:
            await tcp.open(self._peer_id, address, accepted.frames_ticket, self._credentials)
        except (OSError, ValueError) as error:
            self._log_failure(
                address, f"no answer within {TCP_CONNECT_S} s" if isinstance(error, TimeoutError) else str(error)
            )
            return None
        self._last_failure = ""
        return tcp

    def _log_failure(self, address: str, why: str) -> None:
        if self._logs and why != self._last_failure:
            extra = {"event": "peer_tcp_unreachable", "peer_id": self._peer_id, "endpoint": address, "why": why}
            _log.warning("messages to a peer go over gRPC: its TCP port cannot be reached", extra=extra)
        self._last_failure = why


def address_of(status: LinkStatus | ContextReply, endpoint: str) -> str:
    """Return the address for frames of a peer that accepted a stream at `endpoint`, or "" if it has none."""
    address = status.frames_address
    return f"{endpoint.rpartition(':')[0]}{address}" if address.startswith(":") else address


async def _connect_through_proxy(host: str, address: str) -> socket.socket | None:
    """Connect through the HTTP proxy that gRPC uses for this address. Return None if there is none."""
    proxy = os.environ.get("GRPC_ADDRESS_HTTP_PROXY", "")
    if not proxy or not _is_among(host, os.environ.get("GRPC_ADDRESS_HTTP_PROXY_ENABLED_ADDRESSES", "")):
        return None
    loop = asyncio.get_running_loop()
    through = socket.socket()
    through.setblocking(False)  # noqa: FBT003 - a positional-only parameter
    try:
        await loop.sock_connect(through, split_address(proxy))
        await _ask_proxy(through, address)
    except BaseException:
        through.close()
        raise
    return through


async def _ask_proxy(proxy: socket.socket, address: str) -> None:
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(proxy, f"CONNECT {address} HTTP/1.1\r\nHost: {address}".encode() + _HEAD_END)
    head = b""
    while not head.endswith(_HEAD_END):  # the peer sends nothing before it has the ticket
        data = await loop.sock_recv(proxy, _HEAD_BYTES)
        head += data
        if not data or len(head) > _HEAD_BYTES:
            raise ConnectionRefusedError("the proxy ended the connection")
    if head.split(maxsplit=2)[1:2] != [b"200"]:
        raise ConnectionRefusedError(f"the proxy refused to connect to {address}")


def _is_among(host: str, networks: str) -> bool:
    """Return whether an IP address is in one of these comma-separated networks, in gRPC's notation."""
    try:
        address = ipaddress.ip_address(host)
        return any(address in ipaddress.ip_network(each.strip(), strict=False) for each in networks.split(","))
    except ValueError:
        return False
