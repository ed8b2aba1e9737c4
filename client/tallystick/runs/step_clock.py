"""The clock for the `timeout_s` of an attempt, which stands still during waits for permits and a tool's questions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class StepClock:
    """Counts from its creation. `set_left` gets None when it stops, and the seconds that are left when it continues."""

    def __init__(
        self, timeout_s: float, set_left: Callable[[float | None], None], *, stops_for_questions: bool = False
    ) -> None:
        self.stops_for_questions, self._timeout_s = stops_for_questions, timeout_s
        self._loop, self._set_left = asyncio.get_running_loop(), set_left
        self._left_s, self._since_s, self._waits = timeout_s, self._loop.time(), 0

    @contextmanager
    def stopped(self, *, restarts: bool = False) -> Iterator[None]:
        """Don't count the time of the block, which may run on the event loop of another client."""
        self._loop.call_soon_threadsafe(self._count, 1)
        try:
            yield
        finally:
            if not self._loop.is_closed():
                self._loop.call_soon_threadsafe(self._count, -1, self._timeout_s if restarts else None)

    def _count(self, change: int, left_s: float | None = None) -> None:
        if left_s:
            self._left_s = left_s
        elif not self._waits:
            self._left_s -= self._loop.time() - self._since_s
        self._waits, self._since_s = self._waits + change, self._loop.time()
        self._set_left(None if self._waits else self._left_s)
