"""Reads the start of a listing."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TypeVar

T = TypeVar("T")


async def first_items(listing: AsyncGenerator[T, None], limit: int) -> tuple[list[T], bool]:
    """Return at most `limit` items, and whether there are more."""
    items: list[T] = []
    async with aclosing(listing):
        async for item in listing:
            if len(items) == limit:
                return items, True
            items.append(item)
    return items, False
