"""Checksums of the rows of the state database, because SQLite has none.

- A checksum covers all other columns of its row, in the order of the table. That of an event also covers the names of
  its agent, which are in another table, and that of a checkpoint also columns of its event.
- A reader verifies the checksum, and that the row is the one it looked up: a damaged index may lead to another row. A
  mutation that is verified by the hash chain needs no other check.
- Any change of what a checksum covers needs a new format of the database.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tallystick_node.storage.errors import DatabaseDamagedError

type Column = int | float | str | bytes | None
"""Type of a value from SQLite. It is a float only if the database is damaged."""


def row_sum(*columns: Column) -> int:
    """Return the CRC-32 of the columns: first of all bytes, then of the other values and the lengths of the bytes."""
    crc = 0
    others: list[object] = []
    for column in columns:
        if type(column) is bytes:
            crc = zlib.crc32(column, crc)
            others.append((len(column),))
        else:
            others.append(column)
    return zlib.crc32(repr(others).encode(), crc)


def row_sum_for(*types: type) -> Callable[[Sequence[Any]], int]:
    """Return a faster `row_sum` for columns of these types. It takes a bool or an enum for its number."""
    formats = ["%r" if each is str else "(%d,)" if each is bytes else "%d" for each in types]
    template, of_bytes = f"[{', '.join(formats)}]", [at for at, each in enumerate(types) if each is bytes]

    def sum_of(row: Sequence[Any]) -> int:
        crc, others = 0, list(row)
        for at in of_bytes:
            crc, others[at] = zlib.crc32(row[at], crc), len(row[at])
        return zlib.crc32((template % tuple(others)).encode(), crc)

    return sum_of


def key_sum(log: int, key: str, number: int, fingerprint: bytes, position: int, mutations: int) -> int:
    """Return the `row_sum` of a row of `keys`, three times as fast, because each append writes one."""
    others = f"[{log}, {key!r}, {number}, ({len(fingerprint)},), {position}, {mutations}]"
    return zlib.crc32(others.encode(), zlib.crc32(fingerprint))


def log_sum(before_hash: tuple[int, str, str, str, int], hash_: bytes, behind_hash: tuple[int | str, ...]) -> int:
    """Return the `row_sum` of a row of `logs`, faster. `hash_` is its only column of bytes."""
    others = f"[{repr(before_hash)[1:-1]}, ({len(hash_)},), {repr(behind_hash)[1:-1]}]"
    return zlib.crc32(others.encode(), zlib.crc32(hash_))


def checksum_names(actor: Column, *target: Column) -> bytes:
    """Return the names that `event_sum` needs, of the actor and the target. All events of a command share them."""
    return repr((actor, target)).encode()


def event_sum(
    position: int, log: int, kind: int, seq: int, time_unix_ms: int, hash_: bytes, body: bytes, names: bytes
) -> int:
    """Return the checksum of an event, four times as fast as `row_sum`, because there are many events."""
    return zlib.crc32(
        b"%b%b%d %d %d %d %d %d %b" % (hash_, body, position, log, kind, seq, time_unix_ms, len(body), names)
    )


def step_sum(columns: tuple[Column, ...]) -> int:
    """Return the checksum of an attempt of a step, faster than `row_sum`. Its row has no bytes."""
    return zlib.crc32(repr(columns).encode())


def chunk_sum(columns: tuple[Any, ...]) -> int:
    """Return the checksum of a chunk, faster than `row_sum`, because a payload may have thousands of chunks."""
    number, namespace, hash_, size_bytes, holders, touched_unix_ms = columns
    head = b"%d %d %d %d " % (number, size_bytes, holders, touched_unix_ms)
    return zlib.crc32(namespace.encode(), zlib.crc32(head, zlib.crc32(hash_)))


def check_event(path: Path, stored: Column, row: tuple[Any, ...], *target: Column) -> None:
    """Raise DatabaseDamagedError if a row of `events`, with the names of its target, does not match its checksum."""
    position, log, kind, seq, time_unix_ms, actor, hash_, body = row
    try:
        is_valid = (
            event_sum(position, log, kind, seq, time_unix_ms, hash_, body, checksum_names(actor, *target)) == stored
        )
    except TypeError:  # damage changed a type
        is_valid = False
    if not is_valid:
        raise DatabaseDamagedError(path, f"the event at position {position} does not match its checksum")


def check_sum(path: Path, what: str, stored: Column, *columns: Column) -> None:
    """Raise DatabaseDamagedError, naming `what`, if the columns do not match their checksum."""
    if row_sum(*columns) != stored:
        raise DatabaseDamagedError(path, f"{what} does not match its checksum")
