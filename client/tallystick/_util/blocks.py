"""Context managers that only some calls need, so that the other calls don't pay for an empty one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager


async def within[T](block: AbstractContextManager[object], work: Callable[[], Awaitable[T]]) -> T:
    """Do some work within a block, which must not suppress errors."""
    with block:
        return await work()
