"""Decode events from rows of the database.

A row of `events` has the fields that all events share. Checkpoints and deletions have further fields in their own
tables. Other events have them in the column `body`, where a checkpoint has the logs that its writer had read.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from itertools import chain
from typing import Final, TypeAlias

from tallystick_node.core import limits
from tallystick_node.core.access import AccessEvent
from tallystick_node.core.branches import BranchDeletedEvent, ForkedEvent
from tallystick_node.core.checkpoint_deletions import CheckpointDeletedEvent
from tallystick_node.core.contexts import ContextEvent, WriterIdsEvent
from tallystick_node.core.leases import LeaseEvent
from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
from tallystick_node.core.payloads import PayloadEvent, PayloadsCollectedEvent
from tallystick_node.core.retention import CompactedEvent, PinnedEvent, RetentionEvent
from tallystick_node.core.schemas import SchemaEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.teams import TeamCheckpointDeletedEvent, TeamCheckpointEvent
from tallystick_node.core.types import Target
from tallystick_node.encoding.mutations import mutations_before
from tallystick_node.storage.checksums import check_event
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection
from tallystick_node.storage.state.rows.checkpoints import (
    CHECKPOINT_SELECT,
    checkpoint_deleted_of,
    checkpoint_of,
    checkpoint_remains_of,
)
from tallystick_node.storage.state.rows.contexts import context_decided_of, writers_allocated_of
from tallystick_node.storage.state.rows.leases import lease_decided_of
from tallystick_node.storage.state.rows.payloads import payload_decided_of, payloads_collected_of
from tallystick_node.storage.state.rows.retention import checkpoint_pinned_of, log_compacted_of, retention_set_of
from tallystick_node.storage.state.rows.schemas import schema_registered_of
from tallystick_node.storage.state.rows.teams import team_checkpoint_deleted_of, team_checkpoint_taken_of
from tallystick_node.storage.state.sql_schema import (
    ACCESS,
    BRANCH_DELETED,
    CHECKPOINT,
    CHECKPOINT_DELETED,
    CHECKPOINT_REMAINS,
    COMPACTED,
    CONTEXT,
    DELETION,
    FORK,
    LEASE,
    MUTATION,
    PAYLOAD,
    PAYLOADS_COLLECTED,
    PINNED,
    RETENTION,
    SCHEMA,
    TEAM_CHECKPOINT,
    TEAM_CHECKPOINT_DELETED,
    WRITERS,
)

EventRow: TypeAlias = tuple[int, int, int, int, int, str, bytes | bytearray, bytes | bytearray, int]
"""The columns of `events`."""

_ROWS_AT_ONCE: Final = 50
"""Rows of one INSERT, which saves a quarter of the time of each. `OR FAIL` saves the journal of the statement."""
_VALUES: Final = "(?, ?, ?, ?, ?, ?, ?, ?, ?)"
_INSERT: Final = f"INSERT INTO events VALUES {_VALUES}"  # noqa: S608
_INSERT_MANY: Final = "INSERT OR FAIL INTO events VALUES " + ", ".join([_VALUES] * _ROWS_AT_ONCE)  # noqa: S608

EVENT_COLUMNS: Final = (
    "e.position, e.log, e.kind, e.seq, e.time_unix_ms, e.actor, e.hash, e.body, e.sum, l.namespace, l.agent, l.branch"
)
"""Columns that `event_of` reads."""

EVENT_SELECT: Final = f"SELECT {EVENT_COLUMNS} FROM events AS e LEFT JOIN logs AS l ON l.number = e.log"  # noqa: S608
"""Start of each query whose rows `event_of` reads."""

REMAINS_SELECT: Final = EVENT_SELECT.replace("FROM events", "FROM remains")
"""The same query for the remains of removed mutations."""

MUTATION_SELECT: Final = (
    "SELECT position, log, kind, seq, time_unix_ms, actor, hash, body, sum FROM events WHERE kind = 1"
)
"""Start of each query whose rows `mutation_of` reads."""


def event_of(sql: SqliteConnection, row: Row) -> Event:
    """Return the event from a row of `EVENT_SELECT`.

    Raises:
        DatabaseDamagedError: the row does not match its checksum, or a row of another table is missing.
    """
    *columns, stored, namespace, agent, branch = row
    position, log, kind, seq, time_unix_ms, actor, hash_, body = columns
    names: Row = (namespace, agent, branch)
    if kind in {DELETION, BRANCH_DELETED}:
        names = sql.row("SELECT namespace, agent, branch FROM deletions WHERE position = ?", (position,)) or names
    check_event(sql.path, stored, tuple(columns), *names)
    target = Target(*names)
    if kind == MUTATION:
        return MutationEvent(position, target, seq, time_unix_ms, actor, hash_, body)
    if kind == DELETION:
        return DeletedEvent(position, target, seq, time_unix_ms, actor)
    if kind == LEASE:
        return lease_decided_of(position, seq, time_unix_ms, actor, body)
    if kind == FORK:
        return ForkedEvent(position, target, seq, time_unix_ms, actor, hash_, body.decode())
    if kind == BRANCH_DELETED:
        return BranchDeletedEvent(position, target, seq, time_unix_ms, actor)
    if kind == CONTEXT:
        return context_decided_of(position, seq, time_unix_ms, actor, hash_, body)
    if kind == WRITERS:
        return writers_allocated_of(position, seq, time_unix_ms, actor, body)
    if kind == TEAM_CHECKPOINT:
        return team_checkpoint_taken_of(position, seq, time_unix_ms, actor, hash_, body)
    if kind == TEAM_CHECKPOINT_DELETED:
        return team_checkpoint_deleted_of(position, seq, time_unix_ms, actor, body)
    if kind == PAYLOAD:
        return payload_decided_of(position, seq, time_unix_ms, actor, hash_, body)
    if kind == PAYLOADS_COLLECTED:
        return payloads_collected_of(position, seq, time_unix_ms, actor, hash_, body)
    if kind == COMPACTED:
        return log_compacted_of(position, target, seq, time_unix_ms, actor, hash_, body)
    if kind == PINNED:
        return checkpoint_pinned_of(position, target, seq, time_unix_ms, actor, body)
    if kind == CHECKPOINT_DELETED:
        return checkpoint_deleted_of(position, target, seq, time_unix_ms, actor, body)
    if kind == CHECKPOINT_REMAINS:
        return checkpoint_remains_of(position, target, seq, time_unix_ms, actor, hash_, body)
    if kind == RETENTION:
        return retention_set_of(position, time_unix_ms, actor, body)
    if kind == SCHEMA:
        return schema_registered_of(position, seq, time_unix_ms, actor, hash_, body)
    if kind == ACCESS:
        return AccessEvent(position, body, time_unix_ms, actor)
    found = sql.row(f"{CHECKPOINT_SELECT} WHERE c.position = ?", (position,))
    if kind != CHECKPOINT or found is None:
        raise DatabaseDamagedError(
            sql.path, f"the event at position {position}, of kind {kind}, has no matching row in another table"
        )
    return checkpoint_of(sql, log, target, found)


def find_event(sql: SqliteConnection, position: int) -> Event | None:
    """Return the event at a global position, or the remains of a removed mutation or checkpoint, or None.

    Raises:
        DatabaseDamagedError: the row does not match its checksum.
    """
    row = sql.row(f"{EVENT_SELECT} WHERE e.position = ?", (position,))
    if row is None:
        row = sql.row(f"{REMAINS_SELECT} WHERE e.position = ?", (position,))
    return event_of(sql, row) if row is not None else None


def transaction_end(sql: SqliteConnection, position: int) -> int:
    """Return the position of the last mutation that was appended together with the one at `position`.

    Mutations that were removed since are ignored. If there is no mutation at `position`, it is returned itself.
    """
    end = position
    rows = sql.each(
        f"{EVENT_SELECT} WHERE e.position > ? ORDER BY e.position LIMIT ?",
        (min(position, MAX_INTEGER), limits.APPEND_MUTATIONS),
    )
    with closing(rows):
        for row in rows:
            event = event_of(sql, row)
            if not isinstance(event, MutationEvent):
                break
            if event.position - mutations_before(event.raw) > position:
                break
            end = event.position
    return end


def mutation_of(sql: SqliteConnection, target: Target, row: Row) -> MutationEvent:
    """Return a mutation of the log `target` from a row of `MUTATION_SELECT`.

    Raises:
        DatabaseDamagedError: the row does not match its checksum, or is not a mutation.
    """
    *columns, stored = row
    position, _, kind, seq, time_unix_ms, actor, hash_, body = columns
    check_event(sql.path, stored, tuple(columns), *target)
    if kind != MUTATION:  # a damaged index led to another row
        raise DatabaseDamagedError(sql.path, f"the event at position {position} is not a mutation")
    return MutationEvent(position, target, seq, time_unix_ms, actor, hash_, body)


def insert_events(sql: SqliteConnection, rows: Sequence[EventRow]) -> None:
    """Write rows of `events`. After an error the caller rolls the transaction back."""
    rest = len(rows) % _ROWS_AT_ONCE
    if len(rows) > rest:
        starts = range(0, len(rows) - rest, _ROWS_AT_ONCE)
        sql.execute_many(_INSERT_MANY, [tuple(chain.from_iterable(rows[at : at + _ROWS_AT_ONCE])) for at in starts])
    if rest:
        sql.execute_many(_INSERT, rows[-rest:])


def event_bytes(event: Event) -> int:
    """Return the size of an event for the limit of a page."""
    match event:
        case MutationEvent():
            return len(event.raw)
        case CheckpointEvent():
            return len(event.metadata) + len(event.pending_calls) + len(event.observed)
        case AccessEvent():
            return len(event.document)
        case DeletedEvent() | ForkedEvent() | BranchDeletedEvent() | LeaseEvent() | ContextEvent():
            return 0
        case WriterIdsEvent() | TeamCheckpointEvent() | TeamCheckpointDeletedEvent() | CheckpointDeletedEvent():
            return 0
        case (
            PayloadEvent()
            | PayloadsCollectedEvent()
            | CompactedEvent()
            | PinnedEvent()
            | RetentionEvent()
            | SchemaEvent()
        ):
            return 0
