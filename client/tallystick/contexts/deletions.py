"""Compares the deletions of documents, which their state vectors don't cover."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

import pycrdt

from tallystick.contexts.lib0 import Reader
from tallystick.contexts.typed_document import convert_panics
from tallystick.errors import Corrupt

type _Ranges = list[tuple[int, int]]
type _Deletions = dict[int, _Ranges]


def of(update: bytes, state_vector: bytes) -> bytes:
    """Return an update without its items, which the state vector covers. Raises `Corrupt` if pycrdt can't read it."""
    with convert_panics():
        return pycrdt.get_update(update or b"\x00\x00", state_vector or b"\x00")


def include(held: Sequence[bytes], wanted: bytes) -> bool:
    """Return whether some updates without items together delete everything that another one does."""
    if wanted in held:
        return True
    known = _read(held)
    for writer, ranges in _read([wanted]).items():
        others = known.get(writer, [])
        for start, end in ranges:
            place = bisect_right(others, start, key=lambda other: other[0]) - 1
            if place < 0 or others[place][1] < end:
                return False
    return True


def _read(updates: Iterable[bytes]) -> _Deletions:
    """Return the ids that updates without items delete: by writer, sorted ranges that don't touch each other."""
    found: _Deletions = {}
    for update in updates:
        reader = Reader(update)
        if reader.uint():
            raise Corrupt("pycrdt returned items where only deletions were requested")
        for _ in range(reader.uint()):
            ranges = found.setdefault(reader.uint(), [])
            for _ in range(reader.uint()):
                start = reader.uint()
                ranges.append((start, start + reader.uint()))
    return {writer: _joined(ranges) for writer, ranges in found.items()}


def _joined(ranges: _Ranges) -> _Ranges:
    joined: _Ranges = []
    for start, end in sorted(ranges):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], end)
        else:
            joined.append((start, end))
    return joined
