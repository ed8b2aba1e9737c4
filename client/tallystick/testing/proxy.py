"""A TCP proxy whose connections can be cut, to simulate a faulty link between two processes.

- `cut` forwards nothing and closes nothing, like an unplugged cable, in one direction or both. Data sent meanwhile
  waits in the kernel, and arrives after `heal`, late, as if TCP had sent it again.
- `reset` closes all connections, and refuses new ones until `heal`.
- `silence` discards all data, and hides from each end that the other is gone, like a machine without power.

Connections are served by the event loop that accepts them. Faults can be set from any thread or event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from typing import Final

from tallystick.testing.proxy_direction import Direction, discard

_RECORDED_BYTES_MAX: Final = 64 * 1024 * 1024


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
        self.forth: Final = Direction(self._seen)
        self.back: Final = Direction(self._seen)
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
