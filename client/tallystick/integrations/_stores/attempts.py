"""Repeat a read and the write that depends on it, while other writers come between them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from tallystick._connection.retry import wait_s
from tallystick.errors import Conflict, Invalid, NotFound, Reason

ATTEMPTS: Final = 100
"""An attempt fails only when another writer succeeds, so this many writers at once all succeed."""

# The log has grown; the agent was deleted; or it was created again, and lacks a key that the write deletes.
_CHANGED: Final = (Reason.SEQ_CONFLICT, Reason.AGENT_NOT_FOUND, Reason.INVALID_OPERATION)
_RANDOM: Final = Random()


async def read_and_write[T](name: str, attempt: Callable[[], Awaitable[T]]) -> T:
    """Return the result of the first attempt whose write is not refused because the agent has changed.

    Args:
        name: the agent, for the error.

    Raises:
        Conflict: other writers came first `ATTEMPTS` times.
    """
    for number in range(ATTEMPTS):
        try:
            return await attempt()
        except (Conflict, Invalid, NotFound) as error:
            if error.reason not in _CHANGED:
                raise
            last = error
        await asyncio.sleep(wait_s(number, _RANDOM))
    raise Conflict(
        f"other writers changed the agent {name!r} during each of {ATTEMPTS} attempts; nothing was written: try again",
        reason=Reason.SEQ_CONFLICT,
        metadata={"agent": name},
    ) from last
