"""Finds the moment from which no code can act for an ended run.

The parts of an execution refer to each other, and collecting such cycles would take a tenth of a worker's time. They
can't be broken at the run's end, since the tasks, threads and callbacks that it has left behind still need them. All
of those find their run in their context, so a marker in that context lives exactly as long as the last of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final


class _Marker:
    __slots__ = ("_callback", "_outer")

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback, self._outer = callback, _MARKER.get()  # An inline child acts for its parent too.

    def __del__(self) -> None:
        self._callback()


_MARKER: Final[ContextVar[_Marker | None]] = ContextVar("tallystick_last_use", default=None)


def after_last_use(callback: Callable[[], None]) -> None:
    """Call a function, on any thread, once the current context and all its later copies are gone."""
    _MARKER.set(_Marker(callback))


def ignore_ended(task: asyncio.Task[Any]) -> None:
    """Don't wait for the context of an ended task, to which the run itself refers."""
    task.get_context().run(_MARKER.set, None)
