"""Locks by key, for the tasks of one client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Hashable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Final
from weakref import WeakValueDictionary

_held: Final[ContextVar[frozenset[tuple[int, Hashable]]]] = ContextVar("tallystick_held_keys", default=frozenset())


class KeyedLocks:
    """Lets one task at a time use a key. A lock exists only while it is used."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def hold(self, key: Hashable) -> AsyncGenerator[None]:
        """Wait until no other task holds the key, and hold it within the block.

        Code that is called within the block can enter it again, so that it does not wait for itself.
        """
        entry = (id(self), key)
        if entry in _held.get():
            yield
            return
        lock = self._locks.setdefault(key, asyncio.Lock())
        async with lock:
            token = _held.set(_held.get() | {entry})
            try:
                yield
            finally:
                _held.reset(token)
