"""Shares a node, which serves 1,000 calls by default, among any number of requests.

Thousands of streams may begin or end together, so their reads take turns. So do watches, on a fixed number of streams.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from tallystick._common.cancellation import cancel_and_wait
from tallystick._connection.retry import has_timed_out
from tallystick.errors import Unavailable
from tallystick.http import limits


class ReadQueue:
    """Admits `RUN_READS` reads at a time. `answered` counts those that have ended without an error."""

    def __init__(self) -> None:
        self.answered = 0
        self._places = asyncio.Semaphore(limits.RUN_READS)

    async def run[T](self, read: Callable[[], Awaitable[T]]) -> T:
        """Make a read in its turn. Repeat it if the node or this process may only have been too busy."""
        attempts = 0
        while True:
            async with self._places:
                answered, attempts = self.answered, attempts + 1
                try:
                    result = await read()
                except Unavailable as error:
                    is_busy = self.answered > answered or has_timed_out(error)
                    if not is_busy or attempts == limits.READ_ATTEMPTS:
                        raise
                else:
                    self.answered += 1
                    return result


class TimeSlicer:
    """Lets `places` tasks work at once. While others are waiting, each gives up its place after `slice_s` seconds."""

    def __init__(self, places: int, slice_s: float) -> None:
        self._free = asyncio.Semaphore(places)
        self._slice_s = slice_s
        self._waiting = 0

    async def run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Call `work` until it returns. It is cancelled at the end of a slice, so it must keep its progress."""
        while True:
            self._waiting += 1
            try:
                await self._free.acquire()
            finally:
                self._waiting -= 1
            task = asyncio.create_task(work())
            task.add_done_callback(lambda _: self._free.release())
            try:
                while not (await asyncio.wait((task,), timeout=self._slice_s))[0] and not self._waiting:
                    pass
            finally:
                await cancel_and_wait(task)
            if not task.cancelled():
                return
