"""The time limit of a framework's tool, which doesn't count the wait for a person."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress


class ToolTimer:
    """Starts anew after a question, as it would after a suspension. `set_deadline` takes the event loop's time."""

    def __init__(self, timeout_s: float, set_deadline: Callable[[float | None], None]) -> None:
        self._timeout_s, self._set_deadline, self._stops = timeout_s, set_deadline, 1
        self.restart()

    def stop(self) -> None:
        """Remove the deadline."""
        self._stops += 1
        with suppress(RuntimeError):  # The `asyncio.timeout` has ended.
            self._set_deadline(None)

    def restart(self) -> None:
        """Undo one `stop`, and set a new deadline if that was the last."""
        self._stops -= 1
        if not self._stops:
            with suppress(RuntimeError):
                self._set_deadline(asyncio.get_running_loop().time() + self._timeout_s)
