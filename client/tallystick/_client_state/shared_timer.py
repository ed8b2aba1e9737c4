"""One timer of the event loop for many timeouts of the same length, which are rarely reached."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context


class SharedTimer:
    """Calls each function after a delay unless it is cancelled before. It holds only those that are pending."""

    def __init__(self) -> None:
        self._pending: dict[Callable[[], object], tuple[float, Context]] = {}
        self._is_set = False

    def call_later(self, delay_s: float, function: Callable[[], object]) -> None:
        """Call a function in the present context. All delays must be equal, so that the oldest is due first."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + delay_s
        self._pending[function] = due_s, copy_context()
        if not self._is_set:
            self._set(loop, due_s)

    def cancel(self, function: Callable[[], object]) -> None:
        """Don't call a function any more."""
        self._pending.pop(function, None)

    def _set(self, loop: asyncio.AbstractEventLoop, due_s: float) -> None:
        self._is_set = True
        loop.call_at(due_s, self._ring, loop, due_s, context=Context())  # It must not keep a caller's variables alive.

    def _ring(self, loop: asyncio.AbstractEventLoop, set_for_s: float) -> None:
        self._is_set, now_s = False, max(set_for_s, loop.time())
        for function, (due_s, context) in list(self._pending.items()):
            if due_s > now_s:
                self._set(loop, due_s)
                return
            del self._pending[function]
            context.run(function)
