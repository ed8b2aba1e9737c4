"""Incoming TCP connection for a peer's messages, in place of its gRPC stream.

- The gRPC stream identifies the peer, and gives it a ticket for the connection. Both end together.
- All messages of a stream use the same transport, to keep their order. A frame on the other one is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tallystick._rpc.frames import FrameConnection
from tallystick_node.host.frame_server import FrameServer
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.limits import KEEPALIVE_S
from tallystick_node.peers.refusals import PeerRefusedError
from tallystick_node.peers.streams import Stream

ACCEPTED: Final = b"accepted"
"""Answer to the ticket. The accepting node sends nothing else, unless the peer asks for it."""


@dataclass(frozen=True, slots=True)
class FramesPort:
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
        return _both_ways(self._stream) if self._is_used else self._take(frame)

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
        refused = _both_ways(self._stream) if self._is_grpc_used else self._take(frame)
        if refused is not None:
            self._stream.end(refused)

    def _closed(self, _reason: str) -> None:
        """End the stream with its connection, if that was used. Otherwise the peer may have switched to gRPC."""
        if self._is_used and not self._stream.ended.done():
            self._stream.ended.set_result(None)


def _both_ways(stream: Stream) -> PeerRefusedError:
    return PeerRefusedError(Refusal.BAD_FRAME, f"Node {stream.caller.node_id} sent frames both over TCP and over gRPC.")
