"""Table and events of team checkpoints. Their members are in one column, because they are always read together."""

from __future__ import annotations

from typing import Final

import orjson

from tallystick_node.core.teams import (
    ContextCursor,
    TeamCheckpointRecord,
    TeamMember,
)
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value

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
"""Tables of teams, added in format 4."""

TEAM_SELECT: Final = (
    "SELECT position, namespace, name, prefix, branch, actor, time_unix_ms, fingerprint, hash, metadata, bound, sum"
    " FROM team_checkpoints"
)
"""Start of each query whose rows `team_checkpoint_of` reads."""

_MEMBER_BYTES: Final = 256
CUT_INSERT: Final = "INSERT INTO cut_points VALUES (?, ?, ?, ?, ?, ?, ?)"
TEAM_INSERT: Final = "INSERT INTO team_checkpoints VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"


def team_checkpoint_of(sql: SqliteConnection, row: Row) -> TeamCheckpointRecord:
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


def team_row(record: TeamCheckpointRecord) -> tuple[Value, ...]:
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


def cut_rows(record: TeamCheckpointRecord) -> list[tuple[Value, ...]]:
    """Return the rows of `cut_points` for a team checkpoint, one for each log."""
    rows = [
        (record.namespace, member.agent, member.branch, member.seq, record.position, member.hash)
        for member in record.members
    ]
    return [(*row, row_sum(*row)) for row in rows]


def team_checkpoint_bytes(record: TeamCheckpointRecord) -> int:
    """Return the approximate size of a team checkpoint, for the limit of a page."""
    cursors = sum(len(context.cursor) for context in record.contexts)
    return len(record.metadata) + _MEMBER_BYTES * len(record.members) + cursors


def _member(agent: str, branch: str, seq: int, hash_: str, digest: str) -> TeamMember:
    return TeamMember(agent, branch, seq, bytes.fromhex(hash_), bytes.fromhex(digest))


def _bound(record: TeamCheckpointRecord) -> bytes:
    members = [[agent, branch, seq, hash_.hex(), digest.hex()] for agent, branch, seq, hash_, digest in record.members]
    return orjson.dumps([members, [[name, cursor.hex()] for name, cursor in record.contexts]])
