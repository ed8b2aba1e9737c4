"""Waits for a condition with a deadline. Tests use this instead of sleeping for a fixed time.

    await until(lambda: link.is_connected, "the link is up")
    until_sync(lambda: log.exists())

Both functions return the first true value of the condition, and raise `AssertionError` after `within_s` seconds.
"""

from __future__ import annotations

import asyncio
import inspect
import time

WITHIN_S = 30.0


async def until(condition, what="", *, within_s=WITHIN_S):
    """Wait on the event loop, whose time may be virtual. The condition may be an async function."""
    clock = asyncio.get_running_loop().time
    began_s = clock()
    while True:
        found = condition()
        if inspect.isawaitable(found):
            found = await found
        if found:
            return found
        await asyncio.sleep(_pause_s(clock() - began_s, within_s, what))


def until_sync(condition, what="", *, within_s=WITHIN_S):
    """Wait by blocking this thread."""
    began_s = time.monotonic()
    while not (found := condition()):
        time.sleep(_pause_s(time.monotonic() - began_s, within_s, what))
    return found


def _pause_s(waited_s, within_s, what):
    if waited_s >= within_s:
        raise AssertionError(f"timed out after {within_s:g} s waiting until {what or 'the condition holds'}")
    # The pause grows with the wait, so that a short wait ends promptly and a long one costs little.
    return min(0.001 + waited_s / 20, 0.05)
