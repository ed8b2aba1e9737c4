"""The sorted keys of a map, kept up to date from its changes, since pycrdt finds keys only by their full name."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, TypeAlias

import pycrdt

RESORT_FROM: Final = 1000
"""Number of keys in one change from which all are sorted again, which is faster than inserting each."""

GroupOf: TypeAlias = Callable[[str], str | None]
"""Returns the task or element that a key belongs to, or None."""


class KeyIndex:
    """The keys of one root. pycrdt reports changes when a transaction ends; until then, writers call `writes`.

    Attributes:
        made_during: number of the transaction that was open when the index was made, or None. Such an index is made
            again afterwards, since pycrdt never reports a key that is set and deleted in one transaction.
    """

    def __init__(self, root: pycrdt.Map[object], made_during: int | None) -> None:
        self.made_during = made_during
        self._keys = sorted(root.keys())
        self._written: list[str] = []
        self._groups: dict[GroupOf, Counter[str | None]] = {}
        self.close = root.integrated.observe(self._on_event).drop

    def writes(self, keys: Iterable[str]) -> None:
        """Record that the open transaction sets these keys."""
        for key in keys:
            _insert(self._written, key)

    def forget_writes(self) -> None:
        """Forget the keys of `writes`: pycrdt has reported those that stayed."""
        self._written.clear()

    def starting_with(self, begin: str) -> list[str]:
        """Return the keys that begin so, sorted. They include those that the open transaction has deleted."""
        return sorted({*_starting_with(self._keys, begin), *_starting_with(self._written, begin)})

    def count(self, group_of: GroupOf) -> int:
        """Return the number of groups that had keys when the last transaction ended."""
        if group_of not in self._groups:
            self._groups[group_of] = Counter(map(group_of, self._keys))
        return len(self._groups[group_of]) - (None in self._groups[group_of])

    def _on_event(self, event: object) -> None:
        changes: Mapping[str, Mapping[str, object]] = getattr(event, "keys")  # noqa: B009 - pycrdt's types lack it
        is_there = {key: change["action"] != "delete" for key, change in changes.items()}
        if len(is_there) >= RESORT_FROM:
            self._keys = sorted([*(key for key in self._keys if key not in is_there), *filter(is_there.get, is_there)])
            self._groups.clear()
            return
        for key, is_set in is_there.items():
            if (_insert if is_set else _remove)(self._keys, key):
                for group_of, sizes in self._groups.items():
                    group = group_of(key)
                    sizes[group] += 1 if is_set else -1
                    if not sizes[group]:
                        del sizes[group]


def _insert(keys: list[str], key: str) -> bool:
    place = bisect_left(keys, key)
    is_new = keys[place : place + 1] != [key]
    if is_new:
        keys.insert(place, key)
    return is_new


def _remove(keys: list[str], key: str) -> bool:
    place = bisect_left(keys, key)
    is_there = keys[place : place + 1] == [key]
    if is_there:
        del keys[place]
    return is_there


def _starting_with(keys: list[str], begin: str) -> Iterator[str]:
    place = bisect_left(keys, begin)
    while place < len(keys) and keys[place].startswith(begin):
        yield keys[place]
        place += 1
