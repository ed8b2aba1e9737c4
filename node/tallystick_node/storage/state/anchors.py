"""Retained history of a log whose oldest mutations were removed, along its ancestry.

The anchor of a log is its newest removed mutation: all mutations after it are retained. Of the history before it, only
single states are.

- A point belongs to the log in the ancestry that has its mutation.
- A branch without an anchor needs its parent's rows up to the fork, so they are retained. A branch with an anchor needs
  none of them, and they may have been removed.
- Buffered rows must be written before any call.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

from tallystick_node.core.hashing import NO_HASH
from tallystick_node.core.retention import Anchor, KeptState, Point
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value
from tallystick_node.storage.state.ancestry import AncestrySegment, find_mutation_at

ANCHOR_UPSERT: Final = "INSERT OR REPLACE INTO anchors VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
KEPT_UPSERT: Final = "INSERT OR REPLACE INTO kept_states VALUES (?, ?, ?, ?, ?, ?, ?, ?)"

KEPT_SELECT: Final = "SELECT log, seq, position, time_unix_ms, hash, digest, sum, state FROM kept_states"
"""Start of each query whose rows `kept_of` reads."""

_POINT_SELECT: Final = "SELECT log, seq, position, time_unix_ms, hash, digest, sum FROM kept_states"
"""Start of each query whose rows `point_of` reads."""

_START = Point(0, 0, 0, NO_HASH)


def load_anchor(sql: SqliteConnection, log_number: int) -> Anchor | None:
    """Return the anchor of a log, or None if all of its own mutations are retained."""
    row = sql.row("SELECT * FROM anchors WHERE log = ?", (log_number,))
    if row is None:
        return None
    found, anchor = anchor_of(sql, row)
    if found != log_number:
        raise DatabaseDamagedError(sql.path, f"the anchor of log {log_number} belongs to another log")
    return anchor


def oldest_anchor(sql: SqliteConnection, line: Sequence[AncestrySegment]) -> Anchor | None:
    """Return the anchor after which the whole ancestry is retained, or None if nothing was removed."""
    for stretch in line:
        anchor = load_anchor(sql, stretch.log.number)
        if anchor is not None and anchor.point.seq <= stretch.last_seq:
            return anchor
    return None


def oldest_seq(sql: SqliteConnection, line: Sequence[AncestrySegment]) -> int:
    """Return the sequence number from which on the whole ancestry is retained, or 0 if nothing was removed."""
    anchor = oldest_anchor(sql, line)
    return anchor.point.seq if anchor is not None else 0


def is_readable(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> bool:
    """Return whether the state at a sequence number can be read."""
    return _covers(sql, line, seq) or _kept_point(sql, line, seq) is not None


def has_state_only(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> bool:
    """Return whether the state at a sequence number is retained, but not the mutations after it."""
    return not _covers(sql, line, seq) and _kept_point(sql, line, seq) is not None


def point_at(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> Point:
    """Return position, time and hash of the mutation at a readable sequence number.

    Raises:
        DatabaseDamagedError: it is missing.
    """
    if seq == 0:
        return _START
    mutation = find_mutation_at(sql, line, seq)
    if mutation is not None:
        return Point(seq, mutation.position, mutation.time_unix_ms, mutation.hash)
    point = _kept_point(sql, line, seq)
    if point is None:
        raise DatabaseDamagedError(sql.path, f"log {line[0].log.number} has no mutation {seq}")
    return point


def kept_state(sql: SqliteConnection, log_number: int, seq: int) -> KeptState | None:
    """Return the newest retained state of a log up to a sequence number, or None."""
    row = sql.row(f"{KEPT_SELECT} WHERE log = ? AND seq <= ? ORDER BY seq DESC LIMIT 1", (log_number, seq))
    if row is None:
        return None
    found, kept = kept_of(sql, row)
    if found != log_number or kept.point.seq > seq:
        raise DatabaseDamagedError(
            sql.path, f"log {log_number}: a lookup of a stored state returned that of another log"
        )
    return kept


def anchor_of(sql: SqliteConnection, row: Row) -> tuple[int, Anchor]:
    """Return a log's number and anchor. All functions that read rows raise DatabaseDamagedError if one is damaged."""
    *columns, stored = row
    check_sum(sql.path, "an anchor", stored, *columns)
    log, seq, position, time_unix_ms, hash_, digest, *rest = columns
    return log, Anchor(Point(seq, position, time_unix_ms, hash_), digest, *rest)


def anchor_row(log_number: int, anchor: Anchor) -> tuple[Value, ...]:
    point = anchor.point
    row = (
        log_number,
        point.seq,
        point.position,
        point.time_unix_ms,
        point.hash,
        anchor.digest,
        anchor.mutations,
        anchor.size_bytes,
        anchor.first_position,
        anchor.compacted_position,
    )
    return (*row, row_sum(*row))


def point_of(sql: SqliteConnection, row: Row) -> tuple[int, Point]:
    """Return a log's number and a point whose state is retained."""
    *columns, stored = row
    check_sum(sql.path, "a stored state", stored, *columns)
    log, seq, position, time_unix_ms, hash_, _ = columns
    return log, Point(seq, position, time_unix_ms, hash_)


def kept_of(sql: SqliteConnection, row: Row) -> tuple[int, KeptState]:
    """Return a log's number and a retained state."""
    *columns, state = row
    log, point = point_of(sql, tuple(columns))
    digest = columns[5]
    if type(state) is not bytes or hashlib.sha256(state).digest() != digest:
        raise DatabaseDamagedError(
            sql.path, f"log {log}: the stored state at seq {point.seq} does not match its checksum"
        )
    return log, KeptState(point, digest, state)


def kept_row(log_number: int, kept: KeptState) -> tuple[Value, ...]:
    """Return the row for a retained state. Its digest covers the state, and its checksum the other columns."""
    point = kept.point
    head = (log_number, point.seq, point.position, point.time_unix_ms, point.hash, kept.digest)
    return (*head, kept.state, row_sum(*head))


def _covers(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> bool:
    """Return whether all mutations after the sequence number are retained, in the log that has the mutation."""
    for stretch in line:
        if seq > stretch.log.fork_seq or not stretch.log.parent:
            anchor = load_anchor(sql, stretch.log.number)
            return anchor is None or seq >= anchor.point.seq
    return False


def _kept_point(sql: SqliteConnection, line: Sequence[AncestrySegment], seq: int) -> Point | None:
    """Return the point of a retained state at exactly this sequence number, from any log of the ancestry, or None."""
    for stretch in line:
        if not stretch.log.fork_seq <= seq <= stretch.last_seq:
            continue
        row = sql.row(f"{_POINT_SELECT} WHERE log = ? AND seq = ?", (stretch.log.number, seq))
        if row is not None:
            found, point = point_of(sql, row)
            if (found, point.seq) != (stretch.log.number, seq):
                raise DatabaseDamagedError(
                    sql.path, f"log {stretch.log.number}: a stored state does not match its digest"
                )
            return point
    return None
