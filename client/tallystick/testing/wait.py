"""Waits for conditions with a deadline, instead of a fixed sleep.

Example:
    async def is_read() -> bool:
        return (await agent.read()).state.get("page") == 20

    await eventually(is_read, within_s=10, what="page 20 is read")
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

POLL_S: Final = 0.03
"""Pause between two calls of the condition, in seconds."""

T = TypeVar("T")  # Releases have made this name public.


async def eventually(look: Callable[[], Awaitable[T | None]], *, within_s: float, what: str) -> T:  # noqa: UP047
    """Call `look` until its result is neither None nor False, and return it.

    Raises:
        AssertionError: this took longer than `within_s`; the message has `what`.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + within_s
    while True:
        found = await look()
        if found is not None and found is not False:
            return found
        if loop.time() >= deadline_s:
            raise AssertionError(f"timed out after {within_s} s waiting for: {what}")
        await asyncio.sleep(POLL_S)
