"""Rows of logs, read together with the fork of a branch."""

from __future__ import annotations

from typing import Final

from tallystick_node.core.types import MAIN, LogRecord, Target
from tallystick_node.storage.checksums import check_sum, log_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value
from tallystick_node.storage.state.log_cache import StoredLog
from tallystick_node.storage.state.snapshots import SnapshotPositions

LOG_UPSERT: Final = (
    "INSERT INTO logs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (number) DO UPDATE SET"
    " seq = excluded.seq, hash = excluded.hash, time_unix_ms = excluded.time_unix_ms, position = excluded.position,"
    " checkpoint = excluded.checkpoint, log_bytes = excluded.log_bytes, state_bytes = excluded.state_bytes,"
    " first_key = excluded.first_key, next_key = excluded.next_key, newest_seq = excluded.newest_seq,"
    " newest_cost = excluded.newest_cost, kept_seq = excluded.kept_seq, kept_cost = excluded.kept_cost,"
    " sum = excluded.sum"
)

LOG_SELECT: Final = (
    "SELECT l.number, l.namespace, l.agent, l.branch, l.seq, l.hash, l.time_unix_ms, l.position, l.checkpoint,"
    " l.log_bytes, l.state_bytes, l.first_key, l.next_key, l.newest_seq, l.newest_cost, l.kept_seq, l.kept_cost, l.sum,"
    " b.parent, b.fork_seq, b.fork_position, b.sum FROM logs AS l LEFT JOIN branches AS b ON b.log = l.number"
)
"""Start of each query whose rows `log_of` reads."""

_COLUMNS: Final = 17

_RECORD_COLUMNS: Final = 9
"""Number of columns after the names that belong to `LogRecord`."""


def log_of(sql: SqliteConnection, row: Row) -> StoredLog:
    """Return a log from a row of `LOG_SELECT`.

    Raises:
        DatabaseDamagedError: the row does not match its checksum.
    """
    columns, stored, began, began_sum = row[:_COLUMNS], row[_COLUMNS], row[_COLUMNS + 1 : -1], row[-1]
    number, namespace, agent, branch, *rest = columns
    seq, hash_, *behind = rest
    if type(hash_) is not bytes or log_sum((number, namespace, agent, branch, seq), hash_, tuple(behind)) != stored:
        raise DatabaseDamagedError(sql.path, f"the record of log {number} does not match its checksum")
    record = LogRecord(number, Target(namespace, agent, branch), *rest[:_RECORD_COLUMNS])
    marks = SnapshotPositions(*rest[_RECORD_COLUMNS:])
    if branch == MAIN and began_sum is None:
        return StoredLog(record, marks)
    check_sum(sql.path, f"the start of log {number}", began_sum, number, *began)
    if branch == MAIN:
        raise DatabaseDamagedError(sql.path, f"log {number} is named {MAIN!r}, but is a branch")
    parent, fork_seq, fork_position = began
    return StoredLog(record._replace(parent=parent, fork_seq=fork_seq, fork_position=fork_position), marks)


def log_row(stored: StoredLog) -> tuple[Value, ...]:
    record = stored.record
    before = (record.number, *record.target, record.seq)
    behind = (*record[4:11], *stored.marks)  # from time_unix_ms to next_key, in the order of the table
    return (*before, record.hash, *behind, log_sum(before, record.hash, behind))
