"""Tables of branches in SQLite, and their verification. Buffered rows are written before each query.

A branch also has a row in `logs`, like any log, and `logs.py` reads both together. The event of its deletion has a row
in `deletions`, like that of an agent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Final

from tallystick_node.core.causality import Place
from tallystick_node.core.hashing import NO_HASH
from tallystick_node.core.types import LogRecord
from tallystick_node.storage.checksums import row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import SqliteConnection, Value
from tallystick_node.storage.state.ancestry import (
    AncestrySegment,
    ancestry,
    newest_checkpoint,
    newest_seq,
    own_mutation,
)
from tallystick_node.storage.state.anchors import oldest_seq, point_at
from tallystick_node.storage.state.logs import LOG_SELECT, log_of

_UNPAIRED: Final = {
    "a branch": "SELECT 1 FROM branches AS b LEFT JOIN logs AS l ON l.number = b.log"
    " LEFT JOIN events AS e ON e.position = b.fork_position AND e.kind = 7 AND e.log = b.log"
    " AND e.seq = b.fork_seq WHERE l.number IS NULL OR e.kind IS NULL LIMIT 1",
    "the event of a branch": "SELECT 1 FROM events AS e LEFT JOIN branches AS b ON b.log = e.log"
    " WHERE e.kind = 7 AND b.log IS NULL LIMIT 1",
    "the event of a branch's end": "SELECT 1 FROM events AS e LEFT JOIN deletions AS d ON d.position = e.position"
    " WHERE e.kind = 8 AND d.position IS NULL LIMIT 1",
}
"""Queries that find rows without their matching row in another table."""

BRANCH_TABLES: Final = (
    """CREATE TABLE branches (
        log INTEGER PRIMARY KEY,
        parent INTEGER NOT NULL, fork_seq INTEGER NOT NULL, fork_position INTEGER NOT NULL, sum INTEGER NOT NULL)
        STRICT""",
    "CREATE INDEX branches_by_parent ON branches (parent, log)",
)
"""Tables of branches."""

BRANCH_INSERT: Final = "INSERT INTO branches VALUES (?, ?, ?, ?, ?)"


class SqlBranchTables:
    """SQLite implementation of `tallystick_node.core.state_machine.BranchTables`.

    Args:
        flush: writes buffered rows to the database.
        head_position: returns the position of a log's newest mutation if it is in memory, else 0.
    """

    def __init__(
        self, sql: SqliteConnection, flush: Callable[[], None], head_position: Callable[[LogRecord], int]
    ) -> None:
        self._sql = sql
        self._flush = flush
        self._head_position = head_position

    def count(self, namespace: str, agent: str) -> int:
        self._flush()
        row = self._sql.row("SELECT count(*) FROM logs WHERE namespace = ? AND agent = ?", (namespace, agent))
        return int(row[0]) if row is not None else 0

    def depth(self, log: LogRecord) -> int:
        return len(self._line(log)) - 1

    def child(self, log: LogRecord) -> LogRecord | None:
        self._flush()
        row = self._sql.row(f"{LOG_SELECT} WHERE b.parent = ? ORDER BY b.log LIMIT 1", (log.number,))
        return log_of(self._sql, row).record if row is not None else None

    def team(self, namespace: str, prefix: str, branch: str, limit: int) -> Sequence[LogRecord]:
        self._flush()
        rows = self._sql.rows(
            f"{LOG_SELECT} WHERE namespace = ? AND agent >= ? AND agent < ? AND branch = ? ORDER BY agent LIMIT ?",
            (namespace, prefix, prefix + AFTER_ANY_NAME, branch, limit),
        )
        return [log_of(self._sql, row).record for row in rows]

    def of_agent(self, namespace: str, agent: str) -> Sequence[LogRecord]:
        """Return all logs of an agent, by branch; at most `limits.AGENT_BRANCHES`."""
        self._flush()
        rows = self._sql.rows(f"{LOG_SELECT} WHERE namespace = ? AND agent = ? ORDER BY branch", (namespace, agent))
        return [log_of(self._sql, row).record for row in rows]

    def hash_at(self, log: LogRecord, seq: int) -> bytes:
        if seq in {0, log.seq}:
            return log.hash if seq else NO_HASH
        return point_at(self._sql, self._line(log), seq).hash

    def place(self, log: LogRecord, seq: int) -> Place | None:
        if seq == log.seq:
            position = self._head_position(log)
            if position:
                return Place(log.number, seq, position, log.hash)
        # Try the written rows first, since `_line` has to write the buffered ones.
        is_own = seq > log.fork_seq
        found = own_mutation(self._sql, log, seq) if is_own else None
        if found is None:
            line = self._line(log)
            log = log if is_own else next(stretch.log for stretch in line if seq > stretch.log.fork_seq)
            found = own_mutation(self._sql, log, seq)
        return Place(log.number, seq, found.position, found.hash) if found is not None else None

    def seq_at(self, log: LogRecord, position: int) -> int:
        if log.position <= position:
            return log.seq
        line = self._line(log)
        oldest = oldest_seq(self._sql, line)
        return newest_seq(self._sql, line, lambda mutation: mutation.position <= position, oldest)

    def newest_checkpoint(self, log: LogRecord, seq: int) -> str:
        if seq == log.seq or not log.checkpoint:
            return log.checkpoint
        taken = newest_checkpoint(self._sql, self._line(log), seq)
        return taken.name if taken is not None else ""

    def _line(self, log: LogRecord) -> list[AncestrySegment]:
        self._flush()
        return ancestry(self._sql, log)


def check_branches(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if a branch is damaged, or its parent or its event is missing."""
    for what, query in _UNPAIRED.items():
        if sql.row(query) is not None:
            raise DatabaseDamagedError(sql.path, f"{what} has no matching row in another table")
    with closing(sql.each(f"{LOG_SELECT} WHERE b.log IS NOT NULL")) as rows:
        for row in rows:
            log = log_of(sql, row).record
            line = ancestry(sql, log)
            if log.seq and log.seq == log.fork_seq and point_at(sql, line, log.seq).hash != log.hash:
                raise DatabaseDamagedError(sql.path, f"log {log.number}: its record and its parent do not match")


def branch_row(log: LogRecord) -> tuple[Value, ...]:
    row = (log.number, log.parent, log.fork_seq, log.fork_position)
    return (*row, row_sum(*row))
