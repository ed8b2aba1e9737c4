"""Thousands of streams may begin or end together, so their reads take turns."""

from __future__ import annotations

import asyncio

from tallystick.http import limits


class ReadQueue:
    """Admits `RUN_READS` blocks at a time. `answered` counts those that have ended without an error."""

    def __init__(self) -> None:
        self.answered = 0
        self._places = asyncio.Semaphore(limits.RUN_READS)

    async def __aenter__(self) -> None:
        await self._places.acquire()

    async def __aexit__(self, error_type: object, *_: object) -> None:
        self._places.release()
        if error_type is None:
            self.answered += 1
