"""Find the items that two lists have in common although their indexes differ, with the algorithm of Myers.

Items that only one list has are left out of the search. So a window that drops old items and gains new ones takes
linear time, however far it has moved.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import ne
from typing import Final, TypeAlias

WORK_PER_ITEM: Final = 8
LEAST_WORK: Final = 2_000
"""The search ends after this many comparisons for each item, plus this many. The lists are then compared by index."""

Gap: TypeAlias = tuple[range, range]
"""Indexes of adjacent items of the first list, and those of the items that take their place in the second."""


def unmatched(old: Sequence[bytes], new: Sequence[bytes]) -> list[Gap]:
    """Return the parts in which two lists differ, in order. That is one part if a comparison by index is as short.

    Example:
        >>> unmatched([b"a", b"b", b"c"], [b"b", b"c", b"d"])
        [(range(0, 1), range(0, 0)), (range(3, 3), range(2, 3))]
    """
    shared = set(old).intersection(new)
    old_at, new_at = ([index for index, item in enumerate(items) if item in shared] for items in (old, new))
    pairs = _common([old[index] for index in old_at], [new[index] for index in new_at])
    gaps: list[Gap] = []
    old_start = new_start = 0
    for old_end, new_end in [*((old_at[x], new_at[y]) for x, y in pairs), (len(old), len(new))]:
        if old_start < old_end or new_start < new_end:
            gaps.append((range(old_start, old_end), range(new_start, new_end)))
        old_start, new_start = old_end + 1, new_end + 1
    by_index = sum(map(ne, old, new)) + abs(len(old) - len(new))
    is_shorter = sum(max(len(removed), len(added)) for removed, added in gaps) < by_index
    return gaps if is_shorter else [(range(len(old)), range(len(new)))]


def _common(old: Sequence[bytes], new: Sequence[bytes]) -> list[tuple[int, int]]:
    """Return the indexes of a longest common subsequence; none if finding it takes too long."""
    work_left = LEAST_WORK + WORK_PER_ITEM * (len(old) + len(new))
    # For each number of edits and each diagonal x - y: where its run of equal items starts and ends, and the diagonal
    # from which it was reached.
    rounds: list[dict[int, tuple[int, int, int]]] = []
    ends = {1: 0}
    while work_left > 0:
        edits = len(rounds)
        rounds.append({})
        for diagonal in range(-edits, edits + 1, 2):
            is_insertion = diagonal == -edits or (diagonal != edits and ends[diagonal - 1] < ends[diagonal + 1])
            start = x = ends[diagonal + 1] if is_insertion else ends[diagonal - 1] + 1
            while x < len(old) and x - diagonal < len(new) and old[x] == new[x - diagonal]:
                x += 1
            ends[diagonal] = x
            rounds[-1][diagonal] = (start, x, diagonal + 1 if is_insertion else diagonal - 1)
            if x >= len(old) and x - diagonal >= len(new):
                return _pairs(rounds, diagonal)
            work_left -= 1 + x - start
    return []


def _pairs(rounds: Sequence[dict[int, tuple[int, int, int]]], diagonal: int) -> list[tuple[int, int]]:
    pairs: list[tuple[int, int]] = []
    for runs in reversed(rounds):
        start, end, previous = runs[diagonal]
        pairs += [(x, x - diagonal) for x in reversed(range(start, end))]
        diagonal = previous
    return pairs[::-1]
