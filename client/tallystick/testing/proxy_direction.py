"""One direction of a proxy's connections: its faults, and the copying of data under them."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from typing import Final

_CHUNK_BYTES: Final = 64 * 1024
_DELAYED_CHUNKS_MAX: Final = 1024
"""Chunks that one connection delays in one direction. Further data waits in the kernel."""


class Direction:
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
