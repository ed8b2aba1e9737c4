"""The portal through which a plain tool or graph node calls its agent, as it does to ask or to wait for a child."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from typing import Any, Final

from tallystick._blocking.portal import BorrowedPortal
from tallystick.runs.limits.spare_threads import REPLACED_THREADS, spare_threads

_LONG_CALL_S: Final = 0.05


class ToolPortal(BorrowedPortal):
    """Replaces the thread of a long call in its pool. Otherwise a few waiting tools would stop every other one."""

    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop())
        self._spare = spare_threads(self.loop)
        anyio = sys.modules.get("anyio.to_thread")  # Pydantic AI takes its threads from there.
        self._limiter: Any = anyio and anyio.current_default_thread_limiter()

    def submit[T](self, coroutine: Coroutine[object, None, T]) -> Future[T]:
        """Start a coroutine, and return its future."""
        future = super().submit(coroutine)
        self._on_loop(self.loop.call_later, _LONG_CALL_S, self._replace_thread, future)
        return future

    def _replace_thread(self, call: Future[Any]) -> None:
        if call.done():
            return
        stack = ExitStack()
        stack.enter_context(self._spare.standing_in())
        if self._limiter and self._spare.long_waits <= REPLACED_THREADS:
            self._add_tokens(1)
            stack.callback(self._add_tokens, -1)
        call.add_done_callback(lambda _: self._on_loop(stack.close))

    def _add_tokens(self, count: int) -> None:
        self._limiter.total_tokens += count

    def _on_loop(self, *call: Any) -> None:
        with suppress(RuntimeError):  # The loop has been closed.
            self.loop.call_soon_threadsafe(*call)
