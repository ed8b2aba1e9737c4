"""Return kept results in the order in which their calls completed, so that the same call wins a race again.

Only calls that have been made are ordered. Nothing waits for a call that the code may never make.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_TURNS: Final = 12
"""Turns of the event loop before each result. They let tasks that were just created make their calls, and let the last
result reach whoever waits for it: each level of `gather`, `wait` or `wait_for` takes up to three."""

_HOLD_S: Final = 5.0
"""The longest hold. Its call may be waiting for a lease that one of the held calls has."""


class Order:
    """The calls of one scope that wait to return."""

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._looking: dict[int, None] = {}
        self._waiting: list[tuple[float, int, asyncio.Future[None]]] = []
        self._holds: dict[object, asyncio.TimerHandle] = {}
        self._turns_left = 0
        self._is_turning = False

    @contextmanager
    def looking(self) -> Iterator[None]:
        """Hold back all results while a call finds out whether it has one, since that may be an earlier one."""
        number = next(self._numbers)
        self._looking[number] = None
        try:
            yield
        finally:
            del self._looking[number]
            self._start()

    def hold(self, holder: object) -> None:
        """Hold back all results until `release`, since the call whose turn it is can't return at once."""
        self._holds[holder] = asyncio.get_running_loop().call_later(_HOLD_S, self.release, holder)

    def release(self, holder: object) -> None:
        """End a `hold`."""
        if (timer := self._holds.pop(holder, None)) is not None:
            timer.cancel()
            self._start()

    def now(self) -> int:
        """Return a mark for `after_kept`."""
        return next(self._numbers)

    async def turn(self, seq: float) -> None:
        """Wait until the result that was stored at this seq may be returned."""
        released = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (seq, next(self._numbers), released))
        self._start()
        await released

    async def after_kept(self, began: int) -> None:
        """Let a call that was really made return after those that were waiting for kept results when it `began`."""
        if self._waiting or self._holds or next(iter(self._looking), math.inf) < began:
            await self.turn(math.inf)

    def _start(self) -> None:
        self._turns_left = _TURNS
        if self._waiting and not self._is_turning:
            self._is_turning = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        if self._turns_left:
            self._turns_left -= 1
            asyncio.get_running_loop().call_soon(self._turn)
            return
        self._is_turning = False
        if not (self._looking or self._holds):
            _, _, released = heapq.heappop(self._waiting)
            if not released.done():
                released.set_result(None)
            self._start()
