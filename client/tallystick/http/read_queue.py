"""Thousands of streams may begin or end together, so their reads take turns."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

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
