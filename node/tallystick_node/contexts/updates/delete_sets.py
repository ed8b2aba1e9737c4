"""Sets of deletions: for each writer, the ranges of its clocks that are deleted.

`Deletes` maps a writer to ranges `(start, end)`, `end` excluded. Ranges are sorted, not empty, and neither overlap nor
touch. All functions return such sets, and none changes its arguments. The encoding is that of Yjs.
"""

from __future__ import annotations

import bisect
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final

from tallystick_node.contexts.updates.lib0 import check_end, check_writer, malformed, read_number, write_number

type Ranges = tuple[tuple[int, int], ...]
type Deletes = Mapping[int, Ranges]

_BLOCK_RANGES: Final = 256
_KEPT_BLOCKS: Final = 1024
"""The encodings of this many blocks are kept. A digest covers all deletions, but most edits only add to the end."""


def normalize(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Sort and join ranges, as `Deletes` requires."""
    made: list[tuple[int, int]] = []
    for start, end in sorted(ranges):
        if start >= end:
            continue
        if made and start <= made[-1][1]:
            made[-1] = (made[-1][0], max(end, made[-1][1]))
        else:
            made.append((start, end))
    return tuple(made)


def merge(first: Deletes, second: Deletes) -> dict[int, Ranges]:
    """Return the union of two sets."""
    merged = dict(first)
    for writer, ranges in second.items():
        mine = merged.get(writer)
        merged[writer] = ranges if mine is None else _merge_ranges(mine, ranges)
    return merged


def _merge_ranges(mine: Ranges, other: Ranges) -> Ranges:
    untouched = max(bisect.bisect_left(mine, other[0]) - 1, 0)
    return mine[:untouched] + normalize(mine[untouched:] + other)


def subtract(deletes: Deletes, known: Deletes) -> dict[int, Ranges]:
    """Return the deletions that are not in `known`."""
    rest: dict[int, Ranges] = {}
    for writer, ranges in deletes.items():
        theirs = known.get(writer)
        left = ranges if theirs is None else tuple(_minus_ranges(ranges, theirs))
        if left:
            rest[writer] = left
    return rest


def _minus_ranges(ranges: Ranges, known: Ranges) -> Iterator[tuple[int, int]]:
    for start, end in ranges:
        at = max(bisect.bisect_right(known, (start, start)) - 1, 0)
        for known_start, known_end in known[at:]:
            if known_start >= end:
                break
            if known_end <= start:
                continue
            if start < known_start:
                yield start, known_start
            start = known_end
            if start >= end:
                break
        if start < end:
            yield start, end


def contains(deletes: Mapping[int, Sequence[tuple[int, int]]], writer: int, clock: int) -> bool:
    """Whether an id is deleted."""
    ranges = deletes.get(writer, ())
    at = bisect.bisect_right(ranges, (clock, float("inf"))) - 1
    return at >= 0 and clock < ranges[at][1]


def count(deletes: Deletes) -> int:
    """Return the number of deleted ids."""
    return sum(end - start for ranges in deletes.values() for start, end in ranges)


def checksum(deletes: Deletes) -> int:
    """Return 128 bits for a set. Those of disjoint sets combine by XOR, since a bound that two ranges share cancels."""
    total = 0
    for writer, ranges in deletes.items():
        for bound in (bound for each in ranges for bound in each):
            total ^= int.from_bytes(hashlib.blake2b(b"%d %d" % (writer, bound), digest_size=16).digest())
    return total


def write(out: bytearray, deletes: Deletes) -> None:
    """Append the canonical encoding, with writers in rising order."""
    write_number(out, len(deletes))
    for writer in sorted(deletes):
        ranges = deletes[writer]
        write_number(out, writer)
        write_number(out, len(ranges))
        for at in range(0, len(ranges), _BLOCK_RANGES):
            block = ranges[at : at + _BLOCK_RANGES]
            out += _encode_full_block(block) if len(block) == _BLOCK_RANGES else _encode_block(block)


def _encode_block(ranges: Ranges) -> bytes:
    out = bytearray()
    for start, end in ranges:
        write_number(out, start)
        write_number(out, end - start)
    return bytes(out)


_encode_full_block: Final = lru_cache(_KEPT_BLOCKS)(_encode_block)


def encode(deletes: Deletes) -> bytes:
    """Encode a set, with writers in rising order: equal sets have equal bytes."""
    out = bytearray()
    write(out, deletes)
    return bytes(out)


def decode(data: bytes) -> dict[int, Ranges]:
    """Decode a set that `encode` or Yjs wrote.

    Raises:
        Invalid: MALFORMED_UPDATE.
    """
    try:
        deletes, at = read(data, 0)
    except IndexError:
        raise malformed("the deletions end early") from None
    if at != len(data):
        raise malformed("data follows the deletions")
    return deletes


def read(data: bytes, at: int) -> tuple[dict[int, Ranges], int]:
    """Read a set at a position; return it and the position after it.

    Raises:
        Invalid: MALFORMED_UPDATE: a writer occurs twice, ranges are not sorted, or a number is out of bounds.
        IndexError: the data ends early.
    """
    deletes: dict[int, Ranges] = {}
    writers, at = read_number(data, at)
    for _ in range(writers):
        writer, at = read_number(data, at)
        check_writer(writer)
        if writer in deletes:
            raise malformed("the deletions name a writer twice")
        ranges, at = _read_ranges(data, at)
        if ranges:
            deletes[writer] = ranges
    return deletes, at


def _read_ranges(data: bytes, at: int) -> tuple[Ranges, int]:
    ranges: list[tuple[int, int]] = []
    number, at = read_number(data, at)
    last = -1
    for _ in range(number):
        start, at = read_number(data, at)
        length, at = read_number(data, at)
        end = start + length
        check_end(end)
        if start < last or not length:
            raise malformed("its deletions are empty or not in order")
        if start == last:
            ranges[-1] = (ranges[-1][0], end)
        else:
            ranges.append((start, end))
        last = end
    return tuple(ranges), at
