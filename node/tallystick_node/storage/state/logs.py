"""Rows of logs, queries over many logs, and removal of the logs of an agent or branch.

A removal uses one statement per table, however long the logs are, because it blocks the event loop. The caller must
have written buffered rows before. Events of deletions and the rows of `deletions` stay.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from tallystick_node.core.types import MAIN, LogRecord, Target
from tallystick_node.storage.checksums import check_sum, log_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import AFTER_ANY_NAME, ALL_NAMES, NameRange, Page
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value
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

_AGENT: Final = "SELECT number FROM logs WHERE namespace = ? AND agent = ?"
_BRANCH: Final = f"{_AGENT} AND branch = ?"

_STATEMENTS: Final = (
    "DELETE FROM events WHERE position IN (SELECT position FROM checkpoints WHERE log IN ({logs}))",
    "DELETE FROM events WHERE position IN (SELECT fork_position FROM branches WHERE log IN ({logs}))",
    "DELETE FROM events WHERE position IN (SELECT position FROM retention_events WHERE log IN ({logs}))",
    "DELETE FROM events WHERE kind = 1 AND log IN ({logs})",
    "DELETE FROM retention_events WHERE log IN ({logs})",
    "DELETE FROM anchors WHERE log IN ({logs})",
    "DELETE FROM kept_states WHERE log IN ({logs})",
    "DELETE FROM remains WHERE log IN ({logs})",
    "DELETE FROM pins WHERE log IN ({logs})",
    "DELETE FROM checkpoints WHERE log IN ({logs})",
    "DELETE FROM snapshots WHERE log IN ({logs})",
    "DELETE FROM keys WHERE log IN ({logs})",
    "DELETE FROM steps WHERE log IN ({logs})",
    "DELETE FROM turns WHERE log IN ({logs})",
    "DELETE FROM observations WHERE log IN ({logs})",
    "DELETE FROM state_versions WHERE log IN ({logs})",
    "DELETE FROM branches WHERE log IN ({logs})",
    "DELETE FROM logs WHERE number IN ({logs})",
)

_MERGES: Final = "DELETE FROM observations WHERE log IN ({agent}) AND other IN (SELECT -number FROM ({branch}))"


class StoredLog(Struct, frozen=True):
    """The record of a log and the positions of its snapshots.

    Attributes:
        head_position: position of the log's newest mutation; 0 if it is unknown, or not the log's own.
    """

    record: LogRecord
    marks: SnapshotPositions
    head_position: int = 0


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


class LogQueries:
    """Queries of logs by name, and of the sizes of their mutations, in small pages."""

    def __init__(self, sql: SqliteConnection) -> None:
        self._sql = sql

    def logs(self, namespace: str, prefix: str, after: Target | None, limit: int) -> Page[LogRecord]:
        """Return the logs of agents whose names start with `prefix`, by agent and branch, after the log `after`."""
        _, agent, branch = after or Target("", "", "")
        rows = self._sql.rows(
            f"{LOG_SELECT} WHERE namespace = ? AND agent >= ? AND agent < ? AND (agent, branch) > (?, ?)"
            " ORDER BY agent, branch LIMIT ?",
            (namespace, prefix, prefix + AFTER_ANY_NAME, agent, branch, limit + 1),
        )
        return Page([log_of(self._sql, row).record for row in rows[:limit]], len(rows) > limit)

    def namespaces(self, after: str, limit: int, within: NameRange = ALL_NAMES) -> Page[str]:
        """Return the namespaces of agents and contexts after `after`, by name. Each takes one look into two indexes."""
        found: list[str] = []
        while len(found) <= limit:
            row = self._sql.row(
                "SELECT min(name) FROM (SELECT min(namespace) AS name FROM logs WHERE namespace >= ?1"
                " UNION ALL SELECT min(namespace) FROM contexts WHERE namespace >= ?1)",
                (max(within.first, NameRange.of_name(found[-1] if found else after).end),),
            )
            if row is None or row[0] is None or row[0] >= within.end:
                break
            found.append(str(row[0]))
        return Page(found[:limit], len(found) > limit)

    def count_removable_checkpoints(self, log: LogRecord, below_seq: int) -> int:
        """Count the log's checkpoints before a sequence number that no pin and no idempotency key needs."""
        row = self._sql.row(
            "SELECT count(*) FROM checkpoints WHERE log = ? AND seq < ?"
            " AND position NOT IN (SELECT checkpoint FROM pins WHERE log = ?)"
            " AND position NOT IN (SELECT position FROM keys WHERE log = ?)",
            (log.number, below_seq, log.number, log.number),
        )
        return int(row[0]) if row is not None else 0

    def sizes(self, log: LogRecord, after_seq: int, limit: int) -> list[int]:
        """Return the sizes in bytes of the log's own mutations after a sequence number, oldest first."""
        rows = self._sql.rows(
            "SELECT length(body) FROM events WHERE kind = 1 AND log = ? AND seq > ? ORDER BY seq LIMIT ?",
            (log.number, after_seq, limit),
        )
        return [int(row[0]) for row in rows]


def remove_agent(sql: SqliteConnection, namespace: str, agent: str) -> None:
    """Remove all logs of an agent."""
    for statement in _STATEMENTS:
        sql.execute(statement.format(logs=_AGENT), (namespace, agent))


def remove_branch(sql: SqliteConnection, namespace: str, agent: str, branch: str) -> None:
    """Remove one log of an agent, and the records of its merges into others."""
    sql.execute(_MERGES.format(agent=_AGENT, branch=_BRANCH), (namespace, agent, namespace, agent, branch))
    for statement in _STATEMENTS:
        sql.execute(statement.format(logs=_BRANCH), (namespace, agent, branch))
