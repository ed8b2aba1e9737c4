"""Proxies whose connections can be cut, to simulate faulty links between processes."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import random
import time
from collections.abc import Callable, Mapping
from typing import Final

_RECORDED_BYTES_MAX: Final = 64 * 1024 * 1024

_CHUNK_BYTES: Final = 64 * 1024
_DELAYED_CHUNKS_MAX: Final = 1024
"""Chunks that one connection delays in one direction. Further data waits in the kernel."""

_HEAD_END: Final = b"\r\n\r\n"


class Proxy:
    """Forwards connections from `listen` to `target` (both `host:port`) between `start` and `stop`.

    If `listen` is empty, connections are passed to `accept` instead.

    Args:
        second: another pair of `listen` and `target`, cut and healed together with the first.

    Attributes:
        recorded: data in both directions, up to 64 MiB, if `record` was set.
        forth: the direction to the target.
        back: the direction from the target.
    """

    def __init__(
        self, listen: str, target: str, *, record: bool = False, second: tuple[str, str] | None = None
    ) -> None:
        self.listen: Final = listen
        self.recorded = bytearray()
        self.forth: Final = _Direction(self._seen)
        self.back: Final = _Direction(self._seen)
        self._target = target
        self._record = record
        self._refusing = False
        self._second = second
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    async def start(self) -> None:
        """Start to accept connections."""
        if not self.listen:
            return
        for listen, target in ((self.listen, self._target), *([self._second] if self._second else [])):
            host, _, port = listen.rpartition(":")
            accept = functools.partial(self.accept, target=target)
            self._servers.append(await asyncio.start_server(accept, host, int(port)))

    async def stop(self) -> None:
        """Stop, and close all connections. Call it on the event loop of `start`."""
        for server in self._servers:
            server.close()
        await self.reset()

    def cut(self, *, forth: bool = True, back: bool = True) -> None:
        """Stop forwarding without closing connections: to the target (`forth`), from the target (`back`), or both."""
        if forth:
            self.forth.is_cut = True
        if back:
            self.back.is_cut = True

    async def reset(self) -> None:
        """Close all connections, and refuse new ones."""
        self._refusing = True
        await self.drop()

    def heal(self) -> None:
        """Forward data without faults, and accept connections again. A silence stays."""
        self._refusing = False
        self.forth.set(is_cut=False)
        self.back.set(is_cut=False)

    def silence(self) -> None:
        """Discard all data until `wake`. Connections stay open, and new ones get no answer."""
        self.forth.is_silent = self.back.is_silent = True

    async def wake(self) -> None:
        """End a silence. Its connections have lost data, so they are closed. Call it on the proxy's event loop."""
        if self.forth.is_silent:
            self.forth.is_silent = self.back.is_silent = False
            await self._drop_connections()

    async def drop(self) -> None:
        """Close all connections. New ones are accepted."""
        if self._connections and self._loop is not None:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._drop_connections(), self._loop))

    async def _drop_connections(self) -> None:
        tasks = list(self._connections)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: str = "") -> None:
        """Forward a connection until it ends. `target` replaces this proxy's target."""
        task = asyncio.current_task()
        if task is None or self._refusing:
            writer.transport.abort()
            return
        self._loop = task.get_loop()
        self._connections.add(task)
        try:
            # asyncio's server would log a cancelled handler.
            with contextlib.suppress(asyncio.CancelledError):
                await self._serve(reader, writer, target or self._target)
        finally:
            self._connections.discard(task)
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: str) -> None:
        host, _, port = target.rpartition(":")
        try:
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
        except OSError:
            if self.forth.is_silent:
                await discard(reader)
            return
        pumps = [
            asyncio.create_task(self.forth.forward(reader, far_writer)),
            asyncio.create_task(self.back.forward(far_reader, writer)),
        ]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            if self.forth.is_silent:
                await asyncio.wait(pumps)
        finally:
            far_writer.transport.abort()  # before any `await`, which may be cancelled
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)

    def _seen(self, data: bytes) -> None:
        if self._record and len(self.recorded) < _RECORDED_BYTES_MAX:
            self.recorded += data


class _Direction:
    """The faults of one direction. They can be set from any thread, and apply to all data that is sent afterwards.

    A message is a chunk of data, as the proxy reads it.

    Attributes:
        is_cut: data is held back.
        delay_s: shortest and longest delay of a message; None: no delay.
        lost_share: probability that a message is lost, which breaks its connection.
        is_silent: data is discarded.
    """

    def __init__(self, seen: Callable[[bytes], None]) -> None:
        self.is_cut = False
        self.delay_s: tuple[float, float] | None = None
        self.lost_share = 0.0
        self.is_silent = False
        self._seen = seen
        self._random = random.Random()  # not the module's, which a test may have seeded
        self._changed = asyncio.Event()
        self._loop: asyncio.AbstractEventLoop | None = None

    def set(self, *, is_cut: bool, delay_s: tuple[float, float] | None = None, lost_share: float = 0.0) -> None:
        """Replace the faults. At the end of a cut or a delay, the data that waits is forwarded."""
        self.delay_s, self.lost_share, self.is_cut = delay_s, lost_share, is_cut
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so nothing waits
                self._loop.call_soon_threadsafe(self._changed.set)

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Copy data until the connection ends or a message is lost."""
        self._loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            while data := await self._read(reader):
                if self.delay_s is not None:
                    await self._forward_late(data, reader, writer)
                    return
                await self._write(data, writer)

    async def _forward_late(self, data: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Read on while messages wait, so that their delays do not add up."""
        waiting: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_DELAYED_CHUNKS_MAX)
        waiting.put_nowait((self._due_s(), data))
        reading = asyncio.create_task(self._read_into(waiting, reader))
        try:
            while True:
                due_s, data = await waiting.get()
                if not data:
                    return
                while self.delay_s is not None and (left_s := due_s - time.monotonic()) > 0:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(left_s):
                            await self._change()
                await self._write(data, writer)
        finally:
            reading.cancel()

    async def _read_into(self, waiting: asyncio.Queue[tuple[float, bytes]], reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(OSError):
            while data := await self._read(reader):
                await waiting.put((self._due_s(), data))
        await waiting.put((0.0, b""))

    def _due_s(self) -> float:
        return time.monotonic() + self._random.uniform(*(self.delay_s or (0.0, 0.0)))

    async def _read(self, reader: asyncio.StreamReader) -> bytes:
        """Return the next message; nothing if the connection has ended or the message is lost."""
        await self._until_open()
        data = await reader.read(_CHUNK_BYTES)
        if data:
            await self._until_open()
        is_lost = self.lost_share and not self.is_silent and self._random.random() < self.lost_share
        return b"" if is_lost else data

    async def _write(self, data: bytes, writer: asyncio.StreamWriter) -> None:
        await self._until_open()
        if not self.is_silent:
            self._seen(data)
            writer.write(data)
            await writer.drain()

    async def _until_open(self) -> None:
        while self.is_cut:
            await self._change()

    async def _change(self) -> None:
        self._changed.clear()
        await self._changed.wait()


async def discard(reader: asyncio.StreamReader) -> None:
    """Read until the connection ends."""
    with contextlib.suppress(OSError):
        while await reader.read(_CHUNK_BYTES):
            pass


class OutgoingProxy:
    """Accepts connections of one node between `start` and `stop`, and passes each to the link to its target.

    The cluster's log has one address for each member, the same for all nodes, but each pair of nodes needs a link of
    its own that can be cut. So each node gets a proxy, by environment variables of gRPC. It sends `CONNECT host:port`
    to the proxy, which passes the connection to the link between the two nodes. Addresses of no other node are refused.

    Args:
        links: links by address of the target node; may change.

    Attributes:
        was_used: whether there was a connection.
    """

    def __init__(self, listen: str, links: Mapping[str, Proxy]) -> None:
        self.listen: Final = listen
        self.was_used = False
        self._links = links
        self._server: asyncio.Server | None = None
        self._asked: set[asyncio.Task[None]] = set()

    @property
    def environment(self) -> Mapping[str, str]:
        """Environment variables that make gRPC connect through this proxy."""
        return {
            "GRPC_ADDRESS_HTTP_PROXY": self.listen,
            "GRPC_ADDRESS_HTTP_PROXY_ENABLED_ADDRESSES": "127.0.0.0/8",
        }

    async def start(self) -> None:
        """Start to accept connections."""
        host, _, port = self.listen.rpartition(":")
        self._server = await asyncio.start_server(self._accept, host, int(port))

    async def stop(self) -> None:
        """Accept no more connections. Open ones belong to the links."""
        if self._server is not None:
            self._server.close()
        tasks = list(self._asked)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.was_used = True
        target = await self._read_target(reader)
        link = self._links.get(target)
        if link is None:
            writer.transport.abort()
            return
        writer.write(b"HTTP/1.1 200 OK" + _HEAD_END)
        await link.accept(reader, writer, target)

    async def _read_target(self, reader: asyncio.StreamReader) -> str:
        """Return the requested address, or an empty text. A paused node may take long to send it."""
        task = asyncio.current_task()
        if task is None:
            return ""
        self._asked.add(task)
        try:
            head = await reader.readuntil(_HEAD_END)
        except OSError, EOFError, asyncio.LimitOverrunError, asyncio.CancelledError:
            return ""  # asyncio's server would log a cancelled handler
        finally:
            self._asked.discard(task)
        method, _, rest = head.decode("latin-1").partition(" ")
        return rest.partition(" ")[0] if method == "CONNECT" else ""
