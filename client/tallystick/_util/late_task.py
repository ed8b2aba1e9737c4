"""A task that begins after a delay. Most are cancelled before that, and then cost only a timer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine


class LateTask:
    """Runs `work` as a task after `delay_s`, in a copy of the current context."""

    def __init__(self, delay_s: float, work: Callable[[], Coroutine[object, object, None]]) -> None:
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._start, work)
        self._task: asyncio.Task[None] | None = None

    def cancel(self) -> None:
        """Cancel the task, or never begin it."""
        self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    async def ended(self) -> None:
        """Wait for the end of the task, if it has begun."""
        if self._task is not None:
            await asyncio.wait((self._task,))

    def _start(self, work: Callable[[], Coroutine[object, object, None]]) -> None:
        self._task = asyncio.create_task(work())
