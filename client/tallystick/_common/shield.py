"""Waits for work that must continue if the caller is cancelled. The node uses it too."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


async def shield[T](work: Awaitable[T]) -> T:
    """Return the result of the work. Cancelling the caller does not cancel the work.

    `asyncio.shield` logs an error if the work fails after a caller was cancelled, even if its owner handles that
    failure. Here that is ordinary: a read times out, and then its shared request finds no leader.
    """
    future = asyncio.ensure_future(work)
    if not future.done():
        await asyncio.wait((future,))
    return future.result()
