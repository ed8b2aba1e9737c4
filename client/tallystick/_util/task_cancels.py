"""Counts the cancels of a task, including those that were cleared so that a framework would run in its cleanup."""

from __future__ import annotations

import asyncio
from typing import Any, Final
from weakref import ref

_cleared: Final[dict[ref[asyncio.Task[Any]], int]] = {}


def cancels_of(task: asyncio.Task[Any]) -> int:
    """Return how often a task has been cancelled."""
    return task.cancelling() + (_cleared.get(ref(task), 0) if _cleared else 0)


def clear_cancels() -> None:
    """Make the current task look uncancelled to other libraries."""
    if (task := asyncio.current_task()) and task.cancelling():
        _cleared[ref(task, _cleared.pop)] = cancels_of(task)
        for _ in range(task.cancelling()):
            task.uncancel()
