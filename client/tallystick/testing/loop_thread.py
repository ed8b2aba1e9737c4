"""An event loop on a thread of its own, so that a local cluster works whatever the test does with its event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine

from tallystick._blocking.portal import Portal
from tallystick.errors import Reason, Unavailable


class LoopThread:
    """Runs coroutines for other threads and event loops. The thread starts with the first `run`."""

    def __init__(self) -> None:
        self._portal: Portal | None = None
        self._is_closed = False
        self._lock = threading.Lock()

    @property
    def is_running(self) -> bool:
        """Whether the thread has started, and is not closed."""
        return self._portal is not None and not self._is_closed

    async def run[T](self, coroutine: Coroutine[object, None, T]) -> T:
        """Return the result of a coroutine, without blocking the caller's event loop."""
        return await asyncio.wrap_future(self._started(coroutine).submit(coroutine))

    def wait[T](self, coroutine: Coroutine[object, None, T]) -> T:
        """Block until a coroutine has ended, and return its result."""
        return self._started(coroutine).run(coroutine)

    async def close(self, last: Callable[[], Coroutine[object, None, None]]) -> None:
        """Run this last coroutine and end the thread, if it runs. Then `run` and `wait` raise `Unavailable`."""
        with self._lock:
            self._is_closed = True
        if self._portal is not None:
            await asyncio.to_thread(self._portal.close, last)

    def _started(self, coroutine: Coroutine[object, None, object]) -> Portal:
        with self._lock:
            if self._is_closed:
                coroutine.close()
                raise Unavailable("the local cluster has ended", reason=Reason.STOPPING)
            if self._portal is None:
                self._portal = Portal()
            return self._portal
