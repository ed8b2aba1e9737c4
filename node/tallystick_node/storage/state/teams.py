"""Tables and queries of team checkpoints in SQLite, and their verification."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Final

import orjson

from tallystick_node.core import limits
from tallystick_node.core.teams import ContextCursor, TeamCheckpointDeletedEvent, TeamCheckpointRecord, TeamMember
from tallystick_node.core.types import Target
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import Page, take_page
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection, Value
from tallystick_node.storage.state.events import EVENT_SELECT, event_of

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

TEAM_TABLES: Final = (
    """CREATE TABLE team_checkpoints (
        position INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, name TEXT NOT NULL, prefix TEXT, branch TEXT NOT NULL, actor TEXT NOT NULL,
        time_unix_ms INTEGER NOT NULL, fingerprint BLOB NOT NULL, hash BLOB NOT NULL, metadata BLOB NOT NULL,
        bound BLOB NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (namespace, name)) STRICT""",
    "CREATE INDEX team_checkpoints_by_position ON team_checkpoints (namespace, position)",
    "CREATE INDEX events_of_deleted_cuts ON events (seq) WHERE kind = 17",  # by the position of the team checkpoint
)
"""Tables of teams. The members are in one column, because they are always read together."""

_TEAM_SELECT: Final = (
    "SELECT position, namespace, name, prefix, branch, actor, time_unix_ms, fingerprint, hash, metadata, bound, sum"
    " FROM team_checkpoints"
)
"""Start of each query whose rows `_team_checkpoint_of` reads."""

_MEMBER_BYTES: Final = 256
_CUT_INSERT: Final = "INSERT INTO cut_points VALUES (?, ?, ?, ?, ?, ?, ?)"
_TEAM_INSERT: Final = "INSERT INTO team_checkpoints VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"


class SqlTeamTables:
    """SQLite implementation of `tallystick_node.core.state_machine.TeamTables`."""

    def __init__(self, sql: SqliteConnection, flush: Callable[[], None]) -> None:
        self._sql = sql
        self._flush = flush

    def checkpoint(self, namespace: str, name: str) -> TeamCheckpointRecord | None:
        row = self._sql.row(f"{_TEAM_SELECT} WHERE namespace = ? AND name = ?", (namespace, name))
        if row is None:
            return None
        record = _team_checkpoint_of(self._sql, row)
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
        self._sql.execute(_TEAM_INSERT, _team_row(record))
        self._sql.execute_many(_CUT_INSERT, _cut_rows(record))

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
            f"{_TEAM_SELECT} WHERE namespace = ? AND position > ? ORDER BY position LIMIT ?",
            (namespace, min(after_position, MAX_INTEGER), limit + 1),
        )
        with closing(rows):
            records = (_team_checkpoint_of(self._sql, row) for row in rows)
            page = take_page(records, limit, limits.PAGE_BYTES, _team_checkpoint_bytes)
        before = after_position
        for record in page.items:
            if record.namespace != namespace or record.position <= before:
                raise DatabaseDamagedError(self._sql.path, "a lookup of team checkpoints returned others")
            before = record.position
        return page


def check_teams(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if a team checkpoint is damaged, or its event or an index entry is missing."""
    with closing(sql.each(_TEAM_SELECT)) as rows:
        for row in rows:
            for cut in _cut_rows(_team_checkpoint_of(sql, row)):
                if sql.row(_CUT_POINT, cut) is None:
                    raise DatabaseDamagedError(sql.path, "a team checkpoint is missing in the index of one of its logs")
    for what, query in _UNPAIRED.items():
        if sql.row(query) is not None:
            raise DatabaseDamagedError(sql.path, f"{what} has no matching row in another table")


def _team_checkpoint_of(sql: SqliteConnection, row: Row) -> TeamCheckpointRecord:
    """Return a team checkpoint. Raises DatabaseDamagedError if the row does not match its checksum."""
    *columns, bound, stored = row
    check_sum(sql.path, "a team's checkpoint", stored, *columns, bound)
    position, namespace, name, prefix, branch, actor, time_unix_ms, fingerprint, hash_, metadata = columns
    members, contexts = orjson.loads(bound)
    return TeamCheckpointRecord(
        position,
        namespace,
        name,
        prefix,
        branch,
        actor,
        time_unix_ms,
        fingerprint,
        hash_,
        metadata,
        members=tuple([_member(*member) for member in members]),
        contexts=tuple([ContextCursor(context, bytes.fromhex(cursor)) for context, cursor in contexts]),
    )


def _team_row(record: TeamCheckpointRecord) -> tuple[Value, ...]:
    row = (
        record.position,
        record.namespace,
        record.name,
        record.prefix,
        record.branch,
        record.actor,
        record.time_unix_ms,
        record.fingerprint,
        record.hash,
        record.metadata,
        _bound(record),
    )
    return (*row, row_sum(*row))


def _cut_rows(record: TeamCheckpointRecord) -> list[tuple[Value, ...]]:
    """Return the rows of `cut_points` for a team checkpoint, one for each log."""
    rows = [
        (record.namespace, member.agent, member.branch, member.seq, record.position, member.hash)
        for member in record.members
    ]
    return [(*row, row_sum(*row)) for row in rows]


def _team_checkpoint_bytes(record: TeamCheckpointRecord) -> int:
    """Return the approximate size of a team checkpoint, for the limit of a page."""
    cursors = sum(len(context.cursor) for context in record.contexts)
    return len(record.metadata) + _MEMBER_BYTES * len(record.members) + cursors


def _member(agent: str, branch: str, seq: int, hash_: str, digest: str) -> TeamMember:
    return TeamMember(agent, branch, seq, bytes.fromhex(hash_), bytes.fromhex(digest))


def _bound(record: TeamCheckpointRecord) -> bytes:
    members = [[agent, branch, seq, hash_.hex(), digest.hex()] for agent, branch, seq, hash_, digest in record.members]
    return orjson.dumps([members, [[name, cursor.hex()] for name, cursor in record.contexts]])
