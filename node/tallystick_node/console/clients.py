"""The clients of the console: one for each namespace, shared by the tabs that show it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Self

from tallystick import Client
from tallystick_node.console import limits


class Clients:
    """Opens clients on demand, and closes those that have been unused longest. Use it with `async with`."""

    def __init__(self, connect: Callable[[str], Client], first_namespace: str) -> None:
        self._connect = connect
        self._open = {first_namespace: connect(first_namespace)}
        self._users: Counter[str] = Counter()
        self._closing: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*self._closing, *(client.close() for client in self._open.values()))

    def acquire(self, namespace: str) -> Client:
        """Return the client of a namespace. It stays open at least until `release`."""
        client = self._open.pop(namespace, None) or self._connect(namespace)
        self._open[namespace] = client
        self._users[namespace] += 1
        return client

    def release(self, namespace: str) -> None:
        """End one use of a namespace's client."""
        self._users -= Counter([namespace])
        idle = [name for name in self._open if name not in self._users]
        for name in idle[: -limits.IDLE_CLIENTS]:
            task = asyncio.create_task(self._open.pop(name).close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)


async def first_items[T](listing: AsyncGenerator[T], limit: int) -> tuple[list[T], bool]:
    """Return at most `limit` items, and whether there are more."""
    items: list[T] = []
    async with aclosing(listing):
        async for item in listing:
            if len(items) == limit:
                return items, True
            items.append(item)
    return items, False
