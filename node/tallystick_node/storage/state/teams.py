"""Tables and queries of team checkpoints in SQLite, and their verification."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Final

from tallystick_node.core import limits
from tallystick_node.core.teams import TeamCheckpointDeletedEvent, TeamCheckpointRecord
from tallystick_node.core.types import Target
from tallystick_node.storage.checksums import check_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import Page, take_page
from tallystick_node.storage.sqlite import MAX_INTEGER, SqliteConnection
from tallystick_node.storage.state.events import EVENT_SELECT, event_of
from tallystick_node.storage.state.rows.teams import (
    CUT_INSERT,
    TEAM_INSERT,
    TEAM_SELECT,
    cut_rows,
    team_checkpoint_bytes,
    team_checkpoint_of,
    team_row,
)


class SqlTeamTables:
    """SQLite implementation of `tallystick_node.core.state_machine.TeamTables`."""

    def __init__(self, sql: SqliteConnection, flush: Callable[[], None]) -> None:
        self._sql = sql
        self._flush = flush

    def checkpoint(self, namespace: str, name: str) -> TeamCheckpointRecord | None:
        row = self._sql.row(f"{TEAM_SELECT} WHERE namespace = ? AND name = ?", (namespace, name))
        if row is None:
            return None
        record = team_checkpoint_of(self._sql, row)
        if (record.namespace, record.name) != (namespace, name):
            raise DatabaseDamagedError(self._sql.path, "a lookup of a team checkpoint returned another one")
        return record

    def points(self, position: int) -> Mapping[Target, int]:
        found: dict[Target, int] = {}
        for *columns, stored in self._sql.rows("SELECT * FROM cut_points WHERE position = ?", (position,)):
            check_sum(self._sql.path, "the agents of a team checkpoint", stored, *columns)
            namespace, agent, branch, seq, taken, _ = columns
            if taken != position:
                raise DatabaseDamagedError(self._sql.path, "a lookup of a team checkpoint returned another one")
            found[Target(namespace, agent, branch)] = seq
        return found

    def add(self, record: TeamCheckpointRecord) -> None:
        self._sql.execute(TEAM_INSERT, team_row(record))
        self._sql.execute_many(CUT_INSERT, cut_rows(record))

    def delete(self, record: TeamCheckpointRecord) -> None:
        self._flush()
        self._sql.execute("DELETE FROM team_checkpoints WHERE position = ?", (record.position,))
        self._sql.execute("DELETE FROM cut_points WHERE position = ?", (record.position,))
        self._sql.execute("DELETE FROM events WHERE position = ?", (record.position,))

    def deletion(self, taken: int) -> TeamCheckpointDeletedEvent | None:
        self._flush()
        row = self._sql.row(f"{EVENT_SELECT} WHERE e.kind = 17 AND e.seq = ?", (taken,))
        event = event_of(self._sql, row) if row is not None else None
        if event is None or (isinstance(event, TeamCheckpointDeletedEvent) and event.taken == taken):
            return event
        raise DatabaseDamagedError(
            self._sql.path, "a lookup of the deletion of a team checkpoint returned another event"
        )

    def checkpoints(self, namespace: str, after_position: int, limit: int) -> Page[TeamCheckpointRecord]:
        """Return the team checkpoints of a namespace after a global position, oldest first."""
        rows = self._sql.each(
            f"{TEAM_SELECT} WHERE namespace = ? AND position > ? ORDER BY position LIMIT ?",
            (namespace, min(after_position, MAX_INTEGER), limit + 1),
        )
        with closing(rows):
            records = (team_checkpoint_of(self._sql, row) for row in rows)
            page = take_page(records, limit, limits.PAGE_BYTES, team_checkpoint_bytes)
        before = after_position
        for record in page.items:
            if record.namespace != namespace or record.position <= before:
                raise DatabaseDamagedError(self._sql.path, "a lookup of team checkpoints returned others")
            before = record.position
        return page


_UNPAIRED: Final = {
    "a team's checkpoint": "SELECT 1 FROM team_checkpoints AS t LEFT JOIN events AS e"
    " ON e.position = t.position AND e.kind = 10 AND e.hash = t.hash WHERE e.kind IS NULL LIMIT 1",
    "the event of a team checkpoint": "SELECT 1 FROM events AS e LEFT JOIN team_checkpoints AS t"
    " ON t.position = e.position WHERE e.kind = 10 AND t.position IS NULL LIMIT 1",
}
"""Queries that find rows without their matching row in another table."""

_CUT_POINT: Final = (
    "SELECT 1 FROM cut_points WHERE namespace = ? AND agent = ? AND branch = ? AND seq = ? AND position = ?"
    " AND hash = ? AND sum = ?"
)


def check_teams(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if a team checkpoint is damaged, or its event or an index entry is missing."""
    with closing(sql.each(TEAM_SELECT)) as rows:
        for row in rows:
            for cut in cut_rows(team_checkpoint_of(sql, row)):
                if sql.row(_CUT_POINT, cut) is None:
                    raise DatabaseDamagedError(sql.path, "a team checkpoint is missing in the index of one of its logs")
    for what, query in _UNPAIRED.items():
        if sql.row(query) is not None:
            raise DatabaseDamagedError(sql.path, f"{what} has no matching row in another table")
