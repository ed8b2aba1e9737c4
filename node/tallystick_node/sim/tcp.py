"""Simulated TCP for asyncio: byte streams that arrive in pieces of any size. There is no TLS.

The place of a connection is that of the process that opens it: a node, or else "clients".
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from typing import Final, cast

from tallystick_node.sim.loop import TCPServer, current_process
from tallystick_node.sim.network import CLIENT, CLIENTS, SERVER, Connection, End, Frame, Network

_KEEPALIVE_S: Final = 4.0
"""Time without an answer after which a connection breaks."""
_PIECE_SHARE: Final = 0.2
"""Share of writes that arrive in two pieces."""
_FULL_BYTES: Final = 4096
"""Size of data in transit above which the writer must pause."""
_LOOK_S: Final = 0.005
"""Interval at which a paused writer checks the data in transit."""
_FIRST_PORT: Final = 50_000

Make = Callable[[], asyncio.BaseProtocol]


class SimTCP:
    """Implements `TCP` for `SimLoop`."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._next_port = _FIRST_PORT

    async def connect(self, make: Make, host: str, port: int) -> tuple[SimTransport, asyncio.BaseProtocol]:
        """Connect, as `asyncio.loop.create_connection`."""
        loop, context = self._network.loop, contextvars.copy_context()
        process = current_process()
        opened: asyncio.Future[SimTransport] = loop.create_future()

        def done(connection: Connection | None) -> End | None:
            if opened.done():  # the caller was cancelled
                if connection is not None:
                    connection.close(CLIENT)
                return None
            if connection is None:
                opened.set_exception(ConnectionRefusedError(f"nobody listens at {host}:{port}"))
                return None
            transport = SimTransport(self._network, connection, CLIENT, make())
            opened.set_result(transport)
            return transport

        place = CLIENTS if process is None else process.name
        self._network.connect(place, f"{host}:{port}", _KEEPALIVE_S, context, done)
        transport = await opened
        return transport, transport.get_protocol()

    def listen(self, make: Make, host: str, port: int) -> TCPServer:
        """Listen, as `asyncio.loop.create_server`."""
        if port == 0:
            self._next_port += 1
            port = self._next_port
        return SimTCPServer(self._network, make, host, port)


class SimTCPServer:
    """Simulated `asyncio.Server`, and its own socket."""

    def __init__(self, network: Network, make: Make, host: str, port: int) -> None:
        self.place = host
        self.context = contextvars.copy_context()
        self._network = network
        self._make = make
        self._name = (host, port)
        network.listen(f"{host}:{port}", self)

    @property
    def sockets(self) -> tuple[SimTCPServer]:
        return (self,)

    def getsockname(self) -> tuple[str, int]:
        return self._name

    def close(self) -> None:
        self._network.unlisten("{}:{}".format(*self._name), self)

    async def wait_closed(self) -> None:
        """Do nothing: `close` is immediate."""

    def accept(self, connection: Connection) -> End:
        return SimTransport(self._network, connection, SERVER, self.context.run(self._make))


class SimTransport(asyncio.Transport):
    """One end of a connection, as an asyncio transport."""

    def __init__(self, network: Network, connection: Connection, side: int, protocol: asyncio.BaseProtocol) -> None:
        super().__init__()
        self._network = network
        self._connection = connection
        self._side = side
        self._protocol = cast("asyncio.Protocol", protocol)
        self._is_closing = False
        self._is_paused = False
        self._is_reading = True
        self._unread: list[bytes] = []
        protocol.connection_made(self)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def is_closing(self) -> bool:
        return self._is_closing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing or not data:
            return
        rng, data = self._network.rng, bytes(data)
        cut = rng.randrange(len(data)) if rng.random() < _PIECE_SHARE else 0
        for piece in (data[:cut], data[cut:]):
            if piece:
                self._connection.send(1 - self._side, ("bytes", piece, len(piece)))
        if not self._is_paused and self.get_write_buffer_size() > _FULL_BYTES:
            self._is_paused = True
            self._protocol.pause_writing()
            self._network.loop.call_later(_LOOK_S, self._resume_if_drained)

    def get_write_buffer_size(self) -> int:
        """Return the size of data in transit, since that counts as buffered here."""
        return self._connection.waiting_bytes(1 - self._side)

    def close(self) -> None:
        """Close the connection; written data arrives first."""
        if not self._is_closing:
            self._connection.close(self._side)
            self._end(None)

    abort = close

    def pause_reading(self) -> None:
        """Stop delivering data. The other end may keep writing without a limit."""
        self._is_reading = False

    def resume_reading(self) -> None:
        if not self._is_reading:
            self._is_reading = True
            self._network.loop.call_soon(self._read)

    def arrived(self, frame: Frame) -> None:
        self._unread.append(cast("bytes", frame[1]))
        self._read()

    def _read(self) -> None:
        while self._unread and self._is_reading and not self._is_closing:
            self._protocol.data_received(self._unread.pop(0))

    def broke(self, why: str) -> None:
        self._end(ConnectionResetError(why))

    def _end(self, error: Exception | None) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._network.loop.call_soon(self._protocol.connection_lost, error)

    def _resume_if_drained(self) -> None:
        if self._is_closing:
            return
        if self.get_write_buffer_size() > _FULL_BYTES:
            self._network.loop.call_later(_LOOK_S, self._resume_if_drained)
            return
        self._is_paused = False
        self._protocol.resume_writing()
