"""Marks the timers of a client's periodic work, so that the simulation can skip the rounds that change nothing.

A timer keeps the context in which it was set, and the node's `sim/idle_skip.py` finds the mark there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

ROUTINE: Final[ContextVar[tuple[asyncio.Task[object] | None, object]]] = ContextVar("tallystick_routine")
"""The task and its mark. Other tasks may inherit this value, but it doesn't apply to them."""


@contextmanager
def routine(mark: object) -> Iterator[None]:
    """Say what the current task waits for within the block."""
    ROUTINE.set((asyncio.current_task(), mark))
    try:
        yield
    finally:
        ROUTINE.set((None, None))  # A token would be refused if the garbage collector closes the coroutine.
