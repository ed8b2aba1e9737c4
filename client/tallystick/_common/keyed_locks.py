"""Locks by key, for the tasks of one client."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Hashable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Final

_LONG_WAIT_S: Final = 5.0
_held: Final[ContextVar[frozenset[tuple[int, Hashable]]]] = ContextVar("tallystick_held_keys", default=frozenset())


class KeyedLocks:
    """Lets one task at a time use a key. A lock exists only while it is used."""

    def __init__(self) -> None:
        self._waiting: dict[Hashable, deque[asyncio.Future[None]] | None] = {}
        """The keys that are held, each with the tasks that wait for it."""

    def take(self, key: Hashable) -> bool:
        """Hold a key until `release` if it is free, and return whether it was. Unlike `hold`, this isn't reentrant."""
        if key in self._waiting:
            return False
        self._waiting[key] = None
        return True

    def release(self, key: Hashable) -> None:
        """Pass a key on to the task that has waited longest."""
        waiting = self._waiting[key]
        while waiting:
            if not (turn := waiting.popleft()).done():
                turn.set_result(None)
                return
        del self._waiting[key]

    @asynccontextmanager
    async def hold[KeyT: Hashable](
        self, key: KeyT, on_long_wait: Callable[[KeyT], None] | None = None
    ) -> AsyncGenerator[None]:
        """Wait until no other task holds the key, and hold it within the block.

        Code that is called within the block can enter it again, so that it does not wait for itself.
        """
        entry = (id(self), key)
        if entry in _held.get():
            yield
            return
        if not self.take(key):
            await self._wait(key, on_long_wait)
        token = _held.set(_held.get() | {entry})
        try:
            yield
        finally:
            self.release(key)
            _held.reset(token)

    async def _wait[KeyT: Hashable](self, key: KeyT, on_long_wait: Callable[[KeyT], None] | None) -> None:
        loop = asyncio.get_running_loop()
        waiting = self._waiting[key] = self._waiting[key] or deque()
        waiting.append(turn := loop.create_future())
        timer = loop.call_later(_LONG_WAIT_S, on_long_wait, key) if on_long_wait else None
        try:
            await turn
        except BaseException:
            if turn in waiting:
                waiting.remove(turn)
            elif not turn.cancelled():  # The key had just been passed to this task.
                self.release(key)
            raise
        finally:
            if timer:
                timer.cancel()
