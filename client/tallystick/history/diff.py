"""The difference of two JSON documents, as a list of changes like those of RFC 6902.

- Applied in order, the changes turn the first value into the second.
- Values are compared as JSON, not as Python: `true` is not 1, and 1 is not 1.0.
- A payload reference is replaced as a whole, since nodes find references only in complete values.
- Lists are compared by index, after removing equal items at both ends. So one insertion or removal of any length gives
  only that part. Items that have only shifted, as in a window of the last messages, are not changes.
- The indexes in a path are those of the first value, except for the last one of an added item.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import compress, count
from operator import is_not, ne
from typing import Final, Literal

import orjson

from tallystick._model.json import JSON, PAYLOAD, dumps, pointer

WORK_PER_ITEM: Final = 8
LEAST_WORK: Final = 2_000
"""The search ends after this many comparisons for each item, plus this many. The lists are then compared by index."""

type _Gap = tuple[range, range]
"""Indexes of adjacent items of the first list, and those of the items that take their place in the second."""


@dataclass(frozen=True, slots=True)
class StateChange:
    """A change at `path` (a JSON Pointer). `before` is None if `op` is "add", and `after` is None if it is "remove"."""

    op: Literal["add", "remove", "replace"]
    path: str
    before: JSON
    after: JSON

    def to_json(self) -> dict[str, JSON]:
        """Return the change as an operation of RFC 6902, with the extra member `before`, which the RFC allows."""
        made: dict[str, JSON] = {"op": self.op, "path": self.path}
        if self.op != "add":
            made["before"] = self.before
        if self.op != "remove":
            made["value"] = self.after
        return made


def diff(before: JSON, after: JSON) -> list[StateChange]:
    """Return the changes that turn `before` into `after`, in the order in which they can be applied.

    Example:
        >>> [change.to_json() for change in diff({"a": 1}, {"a": 2})]
        [{'op': 'replace', 'path': '/a', 'before': 1, 'value': 2}]
    """
    return list(_diff("", before, after))


def same(one: JSON, other: JSON) -> bool:
    """Return whether two values are equal as JSON. Parts that are the same object are not compared."""
    if one is other:
        return True
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(same(value, other[key]) for key, value in one.items())
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(same, one, other, strict=False))
    return type(one) is type(other) and one == other


def canonical(value: JSON) -> bytes:
    """Encode a value as canonical JSON, as the nodes do: compact, with sorted keys."""
    return dumps(value, orjson.OPT_SORT_KEYS)


def digest(value: JSON) -> bytes:
    """Return the SHA-256 of the canonical JSON. Nodes compute the same digest for the same state."""
    return hashlib.sha256(canonical(value)).digest()


def _common_start(one: list[JSON], other: list[JSON]) -> int:
    """Return the number of equal items at the start of two lists. Shared objects are skipped without a Python loop."""
    for index in compress(count(), map(is_not, one, other, strict=False)):
        if not same(one[index], other[index]):
            return index
    return min(len(one), len(other))


def _diff(path: str, before: JSON, after: JSON) -> Iterator[StateChange]:
    if before is after:
        return
    if isinstance(before, dict) and isinstance(after, dict) and PAYLOAD not in before and PAYLOAD not in after:
        yield from _diff_objects(path, before, after)
    elif isinstance(before, list) and isinstance(after, list):
        yield from _diff_lists(path, before, after)
    elif not same(before, after):
        yield StateChange("replace", path, before, after)


def _diff_objects(path: str, before: dict[str, JSON], after: dict[str, JSON]) -> Iterator[StateChange]:
    for key in sorted(before.keys() | after.keys()):
        if key in before and key in after and before[key] is after[key]:
            continue
        inner = f"{path}{pointer(key)}"
        if key not in after:
            yield StateChange("remove", inner, before[key], None)
        elif key not in before:
            yield StateChange("add", inner, None, after[key])
        else:
            yield from _diff(inner, before[key], after[key])


def _diff_lists(path: str, before: list[JSON], after: list[JSON]) -> Iterator[StateChange]:
    head = _common_start(before, after)
    tail = _common_start(before[head:][::-1], after[head:][::-1])
    old, new = before[head : len(before) - tail], after[head : len(after) - tail]
    gaps = [(range(len(old)), range(len(new)))]
    if old and new and len(old) + len(new) > 2:
        gaps = unmatched([*map(canonical, old)], [*map(canonical, new)])
    for removed, added in reversed(gaps):  # last first, so that the other indexes stay valid
        start, both = head + removed.start, min(len(removed), len(added))
        for number in range(both):
            yield from _diff(f"{path}/{start + number}", old[removed[number]], new[added[number]])
        for number in reversed(range(both, len(removed))):
            yield StateChange("remove", f"{path}/{start + number}", old[removed[number]], None)
        for number in range(both, len(added)):
            yield StateChange("add", f"{path}/{start + number}", None, new[added[number]])


def unmatched(old: Sequence[bytes], new: Sequence[bytes]) -> list[_Gap]:
    """Return the parts in which two lists differ, in order. That is one part if a comparison by index is as short.

    This is the algorithm of Myers. Items that only one list has are left out of the search, so a window that drops old
    items and gains new ones takes linear time, however far it has moved.

    Example:
        >>> unmatched([b"a", b"b", b"c"], [b"b", b"c", b"d"])
        [(range(0, 1), range(0, 0)), (range(3, 3), range(2, 3))]
    """
    shared = set(old).intersection(new)
    old_at, new_at = ([index for index, item in enumerate(items) if item in shared] for items in (old, new))
    pairs = _longest_common([old[index] for index in old_at], [new[index] for index in new_at])
    gaps: list[_Gap] = []
    old_start = new_start = 0
    for old_end, new_end in [*((old_at[x], new_at[y]) for x, y in pairs), (len(old), len(new))]:
        if old_start < old_end or new_start < new_end:
            gaps.append((range(old_start, old_end), range(new_start, new_end)))
        old_start, new_start = old_end + 1, new_end + 1
    by_index = sum(map(ne, old, new, strict=False)) + abs(len(old) - len(new))
    is_shorter = sum(max(len(removed), len(added)) for removed, added in gaps) < by_index
    return gaps if is_shorter else [(range(len(old)), range(len(new)))]


def _longest_common(old: Sequence[bytes], new: Sequence[bytes]) -> list[tuple[int, int]]:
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
                return _matched_pairs(rounds, diagonal)
            work_left -= 1 + x - start
    return []


def _matched_pairs(rounds: Sequence[dict[int, tuple[int, int, int]]], diagonal: int) -> list[tuple[int, int]]:
    pairs: list[tuple[int, int]] = []
    for runs in reversed(rounds):
        start, end, previous = runs[diagonal]
        pairs += [(x, x - diagonal) for x in reversed(range(start, end))]
        diagonal = previous
    return pairs[::-1]
