"""Tables and events of retention.

- `kept_states` has the states that are retained permanently: those of anchors, pinned checkpoints and team checkpoints.
  The states in `snapshots` only make reads faster.
- `remains` has rows of `events` of removed mutations. They are complete if the mutation ended a step, and without
  content if only an idempotency key refers to them. The same holds for deleted checkpoints.
- `retention_events` lists the events of compactions, pins and deleted checkpoints by log.
"""

from __future__ import annotations

import hashlib
from typing import Final

from tallystick_node.core.retention import (
    Anchor,
    KeptState,
    Point,
    RetentionPolicy,
    RetentionRecord,
)
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value

RETENTION_TABLES: Final = (
    """CREATE TABLE retention (
        namespace TEXT PRIMARY KEY,
        max_age_s INTEGER NOT NULL, max_mutations INTEGER NOT NULL, max_log_bytes INTEGER NOT NULL,
        archive TEXT NOT NULL, time_unix_ms INTEGER NOT NULL, position INTEGER NOT NULL, actor TEXT NOT NULL,
        sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE anchors (
        log INTEGER PRIMARY KEY,
        seq INTEGER NOT NULL, position INTEGER NOT NULL, time_unix_ms INTEGER NOT NULL, hash BLOB NOT NULL,
        digest BLOB NOT NULL, mutations INTEGER NOT NULL, size_bytes INTEGER NOT NULL,
        first_position INTEGER NOT NULL, compacted_position INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE kept_states (
        log INTEGER NOT NULL, seq INTEGER NOT NULL, position INTEGER NOT NULL, time_unix_ms INTEGER NOT NULL,
        hash BLOB NOT NULL, digest BLOB NOT NULL, state BLOB NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (log, seq)) STRICT""",
    """CREATE TABLE pins (
        checkpoint INTEGER PRIMARY KEY, log INTEGER NOT NULL, position INTEGER NOT NULL, sum INTEGER NOT NULL)
        STRICT""",
    "CREATE INDEX pins_by_log ON pins (log)",
    """CREATE TABLE retention_events (
        position INTEGER PRIMARY KEY, log INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX retention_events_by_log ON retention_events (log)",
    """CREATE TABLE remains (
        position INTEGER PRIMARY KEY,
        log INTEGER NOT NULL, kind INTEGER NOT NULL, seq INTEGER NOT NULL, time_unix_ms INTEGER NOT NULL,
        actor TEXT NOT NULL, hash BLOB NOT NULL, body BLOB NOT NULL, sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX remains_by_log ON remains (log)",
    """CREATE TABLE cut_points (
        namespace TEXT NOT NULL, agent TEXT NOT NULL, branch TEXT NOT NULL, seq INTEGER NOT NULL,
        position INTEGER NOT NULL, hash BLOB NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (namespace, agent, branch, seq, position)) STRICT, WITHOUT ROWID""",
    "CREATE INDEX cut_points_by_position ON cut_points (position)",
    """CREATE TABLE compacted (
        namespace TEXT PRIMARY KEY, position INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
)
"""Tables of retention, added in format 4.

`cut_points` has the mutations of team checkpoints by log; its `position` is that of the team checkpoint. `compacted`
has the global position of the newest removed mutation of each namespace.
"""

ANCHOR_UPSERT: Final = "INSERT OR REPLACE INTO anchors VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
KEPT_UPSERT: Final = "INSERT OR REPLACE INTO kept_states VALUES (?, ?, ?, ?, ?, ?, ?, ?)"

KEPT_SELECT: Final = "SELECT log, seq, position, time_unix_ms, hash, digest, sum, state FROM kept_states"
"""Start of each query whose rows `kept_of` reads."""

POINT_SELECT: Final = "SELECT log, seq, position, time_unix_ms, hash, digest, sum FROM kept_states"
"""Start of each query whose rows `point_of` reads."""

RETENTION_UPSERT: Final = "INSERT OR REPLACE INTO retention VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"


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


def retention_of(sql: SqliteConnection, row: Row) -> RetentionRecord:
    """Return the retention policy of a namespace."""
    *columns, stored = row
    check_sum(sql.path, "the retention policy of a namespace", stored, *columns)
    namespace, max_age_s, max_mutations, max_log_bytes, archive, time_unix_ms, position, actor = columns
    policy = RetentionPolicy(max_age_s, max_mutations, max_log_bytes, archive)
    return RetentionRecord(namespace, policy, time_unix_ms, position, actor)


def retention_row(record: RetentionRecord) -> tuple[Value, ...]:
    row = (record.namespace, *record.policy, record.time_unix_ms, record.position, record.actor)
    return (*row, row_sum(*row))
