"""Finds the items that two sequences have in common, in time that grows about as fast as their length.

A few differences are found exactly, by Myers' algorithm. If there are more, the sequences are cut at runs of items that
each has only once, as in a patience diff. Without such runs, the search continues from its furthest point.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterable, Sequence
from typing import Final, TypeAlias

DIFFERENCES: Final = 48
"""Number of insertions and deletions that one exact search finds. Its time grows with the square."""
RUNS: Final = (4, 1, 16)
"""Lengths of the unique runs that are looked for, in this order. A single item is unique by chance more often."""
CUTS: Final = 8
"""Number of times that a part of the sequences is cut again."""

Pair: TypeAlias = tuple[int, int]
"""The indexes of an item in the old and in the new sequence."""


def common_items(old: Sequence[str], new: Sequence[str], cuts: int = CUTS) -> list[Pair]:
    """Return the items that stay, in order."""
    if set(old).isdisjoint(new):
        return []
    found, end = _search(old, new, (0, 0))
    if end != (len(old), len(new)) and cuts:
        for length in RUNS:
            if unique := unique_items(_runs(old, length), _runs(new, length)):
                return _around(old, new, unique, cuts - 1)
    while end[0] < len(old) and end[1] < len(new):
        further, end = _search(old, new, end)
        found += further
    return found


def unique_items(old: Iterable[Hashable], new: Iterable[Hashable]) -> list[Pair]:
    """Return as many items as possible that each sequence has once, and that are in the same order in both."""
    there = _places(new)
    pairs = [(place, there[item]) for item, place in _places(old).items() if place >= 0 and there.get(item, -1) >= 0]
    ends: list[int] = []  # for each length of a rising chain, the lowest new index at which one ends
    lengths = []
    for _, place in pairs:
        length = bisect_left(ends, place)
        ends[length : length + 1] = [place]
        lengths.append(length)
    chain: list[Pair] = []
    for pair, length in zip(reversed(pairs), reversed(lengths), strict=True):
        if length == len(ends) - 1 - len(chain):
            chain.append(pair)
    return chain[::-1]


def _places(items: Iterable[Hashable]) -> dict[Hashable, int]:
    """Return the index of each item; -1 for those that occur more than once."""
    places: dict[Hashable, int] = {}
    for place, item in enumerate(items):
        places[item] = -1 if item in places else place
    return places


def _runs(items: Sequence[str], length: int) -> Iterable[int]:
    """Return a number for the run that begins at each item. Two different runs may have the same, very rarely."""
    return map(hash, zip(*(items[start:] for start in range(length)), strict=False))


def _around(old: Sequence[str], new: Sequence[str], fixed: Sequence[Pair], cuts: int) -> list[Pair]:
    """Return these pairs, and the common items between them."""
    found: list[Pair] = []
    x = y = 0
    for end_x, end_y in (*(pair for pair in fixed if old[pair[0]] == new[pair[1]]), (len(old), len(new))):
        if x < end_x and y < end_y:
            found += [(x + a, y + b) for a, b in common_items(old[x:end_x], new[y:end_y], cuts)]
        found.append((end_x, end_y))
        x, y = end_x + 1, end_y + 1
    return found[:-1]


_Path: TypeAlias = "tuple[int, int, int, _Path | None]"
"""Where a path ends in both sequences, the number of equal items before that point, and the path before those."""


def _search(old: Sequence[str], new: Sequence[str], start: Pair) -> tuple[list[Pair], Pair]:
    """Return the common items on the path that gets furthest with `DIFFERENCES`, and the point at which it ends."""
    end = len(old), len(new)
    paths = [_follow(old, new, *start, None)]
    for _ in range(DIFFERENCES):
        if any(path[:2] == end for path in paths):
            break
        longer = [_follow(old, new, paths[0][0], paths[0][1] + 1, paths[0])]
        for left, right in zip(paths, [*paths[1:], None], strict=True):
            if right is None or right[0] <= left[0]:
                longer.append(_follow(old, new, left[0] + 1, left[1], left))
            else:
                longer.append(_follow(old, new, right[0], right[1] + 1, right))
        paths = longer
    best = max(paths, key=lambda path: min(path[0], end[0]) + min(path[1], end[1]))
    found: list[Pair] = []
    step: _Path | None = best
    while step is not None:
        x, y, equal, step = step
        found += [(x - back, y - back) for back in range(1, equal + 1)]
    return found[::-1], (min(best[0], end[0]), min(best[1], end[1]))


def _follow(old: Sequence[str], new: Sequence[str], x: int, y: int, before: _Path | None) -> _Path:
    first = x
    while x < len(old) and y < len(new) and old[x] == new[y]:
        x += 1
        y += 1
    return x, y, x - first, before
