"""Locks by key, for the tasks of one client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Hashable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Final
from weakref import WeakValueDictionary

_LONG_WAIT_S: Final = 5.0
_held: Final[ContextVar[frozenset[tuple[int, Hashable]]]] = ContextVar("tallystick_held_keys", default=frozenset())


class KeyedLocks:
    """Lets one task at a time use a key. A lock exists only while it is used."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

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
        lock = self._locks.setdefault(key, new := asyncio.Lock())
        timer = None
        if on_long_wait and lock is not new:
            timer = asyncio.get_running_loop().call_later(_LONG_WAIT_S, on_long_wait, key)
        try:
            await lock.acquire()
        finally:
            if timer:
                timer.cancel()
        token = _held.set(_held.get() | {entry})
        try:
            yield
        finally:
            lock.release()
            _held.reset(token)
