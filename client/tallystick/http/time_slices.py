"""Shares a fixed number of a node's streams among any number of requests. A node serves 1,000 calls by default."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from tallystick._common.cancellation import cancel_and_wait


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
