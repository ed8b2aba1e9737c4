"""Events as rows of the database.

A row of `events` has the fields that all events share, and `core.state_machine.EVENTS` says where the others go.
Checkpoints and deletions have further fields in tables of their own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import cache
from itertools import chain
from typing import Any, Final, cast, get_type_hints

import orjson

from tallystick_node.core import limits
from tallystick_node.core.access import AccessEvent
from tallystick_node.core.branches import BranchDeletedEvent
from tallystick_node.core.hashing import NO_HASH
from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
from tallystick_node.core.state_machine import EVENTS, Event, PlainEvent
from tallystick_node.core.types import Target
from tallystick_node.encoding.mutations import mutations_before
from tallystick_node.storage.checksums import check_event, checksum_names, event_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection
from tallystick_node.storage.state.checkpoints import CHECKPOINT_SELECT, checkpoint_of, checkpoint_remains_of

type StoredEvent = tuple[int, int, int, int, int, str, bytes | bytearray, bytes | bytearray, int]
"""The columns of `events`."""

MUTATION: Final = EVENTS[MutationEvent].kind
"""Value of `events.kind` for a mutation. Queries must contain the number itself to use the partial index."""

CHECKPOINT_REMAINS: Final = 19
"""Only in `remains`: a removed checkpoint that an idempotency key refers to, without its content."""

_NO_LOG: Final = 0
_CHECKPOINT: Final = EVENTS[CheckpointEvent].kind
_DELETIONS: Final = frozenset({EVENTS[DeletedEvent].kind, EVENTS[BranchDeletedEvent].kind})
_CLASSES: Final = {row.kind: each for each, row in EVENTS.items()}

_ROWS_AT_ONCE: Final = 50
"""Rows of one INSERT, which saves a quarter of the time of each. `OR FAIL` saves the journal of the statement."""

_VALUES: Final = "(?, ?, ?, ?, ?, ?, ?, ?, ?)"
_INSERT: Final = f"INSERT INTO events VALUES {_VALUES}"  # noqa: S608
_INSERT_MANY: Final = "INSERT OR FAIL INTO events VALUES " + ", ".join([_VALUES] * _ROWS_AT_ONCE)  # noqa: S608

_EVENT_COLUMNS: Final = (
    "e.position, e.log, e.kind, e.seq, e.time_unix_ms, e.actor, e.hash, e.body, e.sum, l.namespace, l.agent, l.branch"
)
"""Columns that `event_of` reads."""

EVENT_SELECT: Final = f"SELECT {_EVENT_COLUMNS} FROM events AS e LEFT JOIN logs AS l ON l.number = e.log"  # noqa: S608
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
    if kind in _DELETIONS:
        names = sql.row("SELECT namespace, agent, branch FROM deletions WHERE position = ?", (position,)) or names
    check_event(sql.path, stored, tuple(columns), *names)
    target = Target(*names)
    if kind == MUTATION:
        return MutationEvent(position, target, seq, time_unix_ms, actor, hash_, body)
    if kind == CHECKPOINT_REMAINS:
        return checkpoint_remains_of(position, target, seq, time_unix_ms, actor, hash_, body)
    if kind != _CHECKPOINT and kind in _CLASSES:
        return decode_event(tuple(columns), target)
    found = sql.row(f"{CHECKPOINT_SELECT} WHERE c.position = ?", (position,))
    if kind != _CHECKPOINT or found is None:
        raise DatabaseDamagedError(
            sql.path, f"the event at position {position}, of kind {kind}, has no matching row in another table"
        )
    return checkpoint_of(sql, log, target, found)


def encode_event(log_number: int, event: Event, names: bytes) -> StoredEvent:
    """Return the row of an event. `names` is the result of `checksum_names` for its actor and its log."""
    row = EVENTS[type(event)]
    if row.raw:
        value = getattr(event, row.raw)
        body = value.encode() if isinstance(value, str) else value
    else:
        body = orjson.dumps(_flatten([getattr(event, name) for name in row.body])) if row.body else b""
    head = (event.position, log_number, row.kind, getattr(event, row.seq, 0), event.time_unix_ms)
    hash_ = getattr(event, "hash", NO_HASH)
    return (*head, event.actor, hash_, body, event_sum(*head, hash_, body, names))


def encode_plain_event(event: PlainEvent) -> StoredEvent:
    """Return the row of an event that belongs to no log."""
    return encode_event(_NO_LOG, event, checksum_names(event.actor, None, None, None))


def decode_event(columns: Row, target: Target | None = None) -> Event:
    """Return an event from the columns of its row before the checksum. `target` is its log, if it belongs to one."""
    position, _, kind, seq, time_unix_ms, actor, hash_, body = columns
    of: Any = _CLASSES[kind]
    row, types = EVENTS[of], _field_types(of)
    fields: dict[str, Any] = {"position": position, "target": target, row.seq: seq, "time_unix_ms": time_unix_ms}
    fields["actor"], fields["hash"] = actor, hash_
    if row.raw:
        fields[row.raw] = body.decode() if types[row.raw] is str else body
    elif row.body:
        values = iter(orjson.loads(body))
        for name in row.body:
            fields[name] = _unflatten(types[name], values)
    return cast("Event", of(*[fields[name] for name in types]))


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


def insert_events(sql: SqliteConnection, rows: Sequence[StoredEvent]) -> None:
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
        case _:
            return 0


@cache  # one entry for each class of events and of their fields
def _field_types(of: type) -> dict[str, type]:
    return get_type_hints(of, localns={"Target": Target})


def _flatten(values: Iterable[object]) -> list[object]:
    """Return values for a JSON list: bytes as hexadecimal text, and the fields of a named tuple one by one."""
    flat: list[object] = []
    for value in values:
        if isinstance(value, tuple):
            flat += _flatten(value)
        else:
            flat.append(value.hex() if isinstance(value, bytes) else value)
    return flat


def _unflatten(of: Any, values: Iterator[Any]) -> object:
    """Take a value of this type from the result of `_flatten`."""
    if hasattr(of, "_fields"):
        return of(*[_unflatten(each, values) for each in _field_types(of).values()])
    return bytes.fromhex(next(values)) if of is bytes else of(next(values))
