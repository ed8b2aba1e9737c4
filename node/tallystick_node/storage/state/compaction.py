"""Remove the oldest mutations of a log, after its anchor and the retained states were stored.

- Mutations needed to answer a retry or to resume an agent move to `remains`: complete if they ended a step or began
  that of a run, without content if only an idempotency key refers to them. Rows that are no longer needed are deleted.
- A checkpoint that a remembered idempotency key refers to stays, but if it is before the anchor, its state can be read
  only if it is pinned.
"""

from __future__ import annotations

from typing import Final

from tallystick_node.core import limits
from tallystick_node.core.retention import Anchor
from tallystick_node.core.types import LogRecord
from tallystick_node.storage.checksums import check_sum, checksum_names, event_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.causality import forget_observations
from tallystick_node.storage.state.events import MUTATION_SELECT, mutation_of

_MUTATION: Final = 1

_ENDS: Final = (
    "INSERT OR REPLACE INTO remains SELECT e.* FROM steps AS s JOIN events AS e ON e.position = s.ended_position"
    " WHERE s.log = ? AND s.ended_seq > 0 AND s.ended_seq <= ? AND e.kind = 1"
)
_OF_RUNS: Final = "s.log = ? AND s.name >= 'run::' AND s.name < 'run:;'"
_BEGINS: Final = (
    "INSERT OR REPLACE INTO remains SELECT e.* FROM steps AS s JOIN events AS e ON e.position = s.begun_position"  # noqa: S608
    f" WHERE {_OF_RUNS} AND s.begun_seq <= ? AND e.kind = 1 AND e.log = s.log AND e.seq = s.begun_seq"
)
_KEYED: Final = (
    f"{MUTATION_SELECT} AND log = ? AND seq <= ?"  # noqa: S608
    " AND position IN (SELECT position FROM keys WHERE log = ?)"
    " AND position NOT IN (SELECT position FROM remains WHERE log = ?)"
)
_NEEDLESS: Final = (
    "DELETE FROM remains WHERE log = ? AND position NOT IN (SELECT position FROM keys WHERE log = ?)"
    " AND position NOT IN (SELECT ended_position FROM steps WHERE log = ?)"
)
_NEEDLESS_BUT_BEGINS: Final = (
    f"{_NEEDLESS} AND position NOT IN (SELECT begun_position FROM steps AS s WHERE {_OF_RUNS})"  # noqa: S608
)
_CHECKPOINTS: Final = (
    "SELECT position, name FROM checkpoints WHERE log = ? AND seq < ?"
    " AND position NOT IN (SELECT checkpoint FROM pins WHERE log = ?)"
    " AND position NOT IN (SELECT position FROM keys WHERE log = ?) ORDER BY seq, position LIMIT ?"
)


def compact(sql: SqliteConnection, log: LogRecord, anchor: Anchor, *, keeps_begins: bool) -> list[str]:
    """Remove the history before the log's new anchor, and return the names of the removed checkpoints."""
    number, seq = log.number, anchor.point.seq
    sql.execute(_ENDS, (number, seq))
    if keeps_begins:
        sql.execute(_BEGINS, (number, seq))
    _keep_keyed(sql, log, seq)
    sql.execute(_NEEDLESS_BUT_BEGINS if keeps_begins else _NEEDLESS, (number,) * (3 + keeps_begins))
    sql.execute("DELETE FROM events WHERE kind = 1 AND log = ? AND seq <= ?", (number, seq))
    sql.execute("DELETE FROM snapshots WHERE log = ? AND seq < ?", (number, seq))
    forget_observations(sql, number, seq)
    _note(sql, log.target.namespace, anchor.point.position)
    return _remove_checkpoints(sql, number, seq)


def _keep_keyed(sql: SqliteConnection, log: LogRecord, seq: int) -> None:
    rows = []
    for row in sql.rows(_KEYED, (log.number, seq, log.number, log.number)):
        position, _, at, time_unix_ms, actor, hash_, _ = mutation_of(sql, log.target, row)[:7]
        total = event_sum(
            position, log.number, _MUTATION, at, time_unix_ms, hash_, b"", checksum_names(actor, *log.target)
        )
        rows.append((position, log.number, _MUTATION, at, time_unix_ms, actor, hash_, b"", total))
    sql.execute_many("INSERT INTO remains VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)


def _remove_checkpoints(sql: SqliteConnection, number: int, seq: int) -> list[str]:
    found = sql.rows(_CHECKPOINTS, (number, seq, number, number, limits.COMPACTED_MUTATIONS))
    positions = [(position,) for position, _ in found]
    sql.execute_many("DELETE FROM checkpoints WHERE position = ?", positions)
    sql.execute_many("DELETE FROM events WHERE position = ?", positions)
    return [name for _, name in found]


def _note(sql: SqliteConnection, namespace: str, position: int) -> None:
    """Store the newest removed position of the namespace, so that watchers can detect the gap."""
    if position > newest_removed_position(sql, namespace):
        row = (namespace, position)
        sql.execute("INSERT OR REPLACE INTO compacted VALUES (?, ?, ?)", (*row, row_sum(*row)))


def newest_removed_position(sql: SqliteConnection, namespace: str) -> int:
    """Return the global position of the newest removed mutation of a namespace, or 0."""
    row = sql.row("SELECT * FROM compacted WHERE namespace = ?", (namespace,))
    if row is None:
        return 0
    found, position, stored = row
    check_sum(sql.path, "the removed history of a namespace", stored, found, position)
    if found != namespace:
        raise DatabaseDamagedError(
            sql.path, "a lookup of the removed history of a namespace returned another namespace"
        )
    return int(position)
