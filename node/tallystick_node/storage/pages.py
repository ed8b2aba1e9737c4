"""Pages of results, limited by number of items and by bytes. A page has at least one item if there is any."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec import Struct

AFTER_ANY_NAME: Final = "\x7f"
"""Sorts after every character that a name may contain."""


class NameRange(NamedTuple):
    """The names from `first` up to, but without, `end`."""

    first: str = ""
    end: str = AFTER_ANY_NAME

    @classmethod
    def with_prefix(cls, prefix: str) -> NameRange:
        """Return the names with a prefix."""
        return cls(prefix, prefix + AFTER_ANY_NAME)

    @classmethod
    def of_name(cls, name: str) -> NameRange:
        """Return the range that has only this name."""
        return cls(name, name + "\x01")

    @property
    def is_empty(self) -> bool:
        """Whether it has no name."""
        return self.first >= self.end

    def cut(self, first: str = "", end: str = AFTER_ANY_NAME) -> NameRange:
        """Return its part within these bounds."""
        return NameRange(max(self.first, first), min(self.end, end))


ALL_NAMES: Final = NameRange()


class Page[ItemT](Struct, frozen=True):
    """Some items in order. `more` is True if further items follow."""

    items: list[ItemT]
    more: bool


def take_page[ItemT](
    items: Iterable[ItemT], limit: int, max_bytes: int, size_of: Callable[[ItemT], int]
) -> Page[ItemT]:
    """Return the first items as a page. Reads at most one item more than it returns."""
    page: list[ItemT] = []
    size_bytes = 0
    for item in items:
        size_bytes += size_of(item)
        if page and (len(page) == limit or size_bytes > max_bytes):
            return Page(page, more=True)
        page.append(item)
    return Page(page, more=False)
