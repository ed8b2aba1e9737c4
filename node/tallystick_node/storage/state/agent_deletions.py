"""Queries for the deletion of several agents in SQLite. `logs.py` removes their rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tallystick._model.names import STORE_MARK
from tallystick_node.core.types import MAIN, LogRecord, Target
from tallystick_node.core.workflows.conditions import Source
from tallystick_node.core.workflows.records import Mark, WaitKind
from tallystick_node.storage.checksums import check_sum
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.logs import LOG_SELECT, log_of


class SqlAgentDeletionTables:
    """SQLite implementation of `tallystick_node.core.agent_deletions.AgentDeletionTables`.

    Args:
        flush: writes buffered rows to the database.
        flush_logs_with: does that if the agent of a buffered log may have a prefix.
    """

    def __init__(
        self, sql: SqliteConnection, flush: Callable[[], None], flush_logs_with: Callable[[str], None]
    ) -> None:
        self._sql = sql
        self._flush = flush
        self._flush_logs_with = flush_logs_with

    def matching(self, namespace: str, prefix: str, after: str, skipped: str, limit: int) -> Sequence[LogRecord]:
        self._flush_logs_with(prefix)
        skipped_end = skipped + AFTER_ANY_NAME if skipped else ""
        rows = self._sql.look_up(
            f"{LOG_SELECT} WHERE namespace = ? AND agent >= ? AND agent < ? AND agent <> ?"
            " AND NOT (agent >= ? AND agent < ?) AND branch = ? ORDER BY agent LIMIT ?",
            (namespace, max(prefix, after), prefix + AFTER_ANY_NAME, after, skipped, skipped_end, MAIN, limit),
        )
        return [log_of(self._sql, row).record for row in rows]

    def last_used_unix_ms(self, target: Target) -> int:
        self._flush()
        rows = self._sql.rows(
            "SELECT max(time_unix_ms) FROM logs WHERE namespace = ?1 AND agent = ?2"
            " UNION ALL SELECT max(changed_unix_ms) FROM leases WHERE namespace = ?1 AND agent = ?2",
            target[:2],
        )
        return max(int(unix_ms or 0) for (unix_ms,) in rows)

    def has_store_mark(self, target: Target) -> bool:
        self._flush()
        query = (
            "WITH RECURSIVE cuts(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM cuts WHERE n < length(?2))"
            " SELECT 1 FROM cuts CROSS JOIN leases WHERE namespace = ?1 AND agent = substr(?2, 1, n) || ?3 LIMIT 1"
        )
        return self._sql.row(query, (*target[:2], STORE_MARK)) is not None

    def is_awaited(self, target: Target) -> bool:
        self._flush()
        if self._sql.row("SELECT 1 FROM sqlite_schema WHERE name = ?", ("run_waits",)) is None:
            return False  # The first run creates the table.
        branches = self._sql.rows("SELECT branch FROM logs WHERE namespace = ? AND agent = ?", target[:2])
        prefixes = (Source(target.namespace, target.agent, branch).prefix for (branch,) in branches)
        # A run whose value has come may not have read it yet, for example because it is held.
        query = """SELECT 1 FROM run_waits WHERE namespace = ? AND kind IN (?, ?)
            AND name > ? AND name < ? AND (SELECT status FROM runs WHERE number = run) < 4 LIMIT 1"""
        kinds = int(WaitKind.VALUE), int(Mark.MET)
        return any(self._sql.row(query, (target.namespace, *kinds, each, each + AFTER_ANY_NAME)) for each in prefixes)

    def is_pinned(self, target: Target) -> bool:
        self._flush()
        query = (
            "SELECT 1 FROM logs CROSS JOIN pins ON pins.log = logs.number WHERE namespace = ?1 AND agent = ?2"
            " UNION ALL SELECT 1 FROM cut_points WHERE namespace = ?1 AND agent = ?2 LIMIT 1"
        )
        return self._sql.row(query, target[:2]) is not None

    def deleted(self, after_position: int, upto: int) -> Sequence[str]:
        rows = self._sql.rows(
            "SELECT * FROM deletions WHERE position > ? AND position <= ? ORDER BY position", (after_position, upto)
        )
        for *columns, stored in rows:
            check_sum(self._sql.path, f"the deletion at position {columns[0]}", stored, *columns)
        return [agent for _, _, agent, *_ in rows]
