"""Checkpoints of agents' logs: their SQL, and the conversion from and to rows."""

from __future__ import annotations

from typing import Final

import orjson

from tallystick_node.core.logs import CheckpointEvent
from tallystick_node.core.types import Target
from tallystick_node.storage.checksums import Column, check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection

CHECKPOINT_INSERT: Final = "INSERT INTO checkpoints VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"

CHECKPOINT_SELECT: Final = (
    "SELECT c.position, c.log, c.seq, c.name, c.step, c.metadata, c.pending_calls, c.state_digest, c.sum,"
    " e.time_unix_ms, e.actor, e.hash, e.body FROM checkpoints AS c LEFT JOIN events AS e ON e.position = c.position"
)
"""Start of each query whose rows `checkpoint_of` reads."""


def checkpoint_of(sql: SqliteConnection, log_number: int, target: Target, row: Row) -> CheckpointEvent:
    """Return a checkpoint of a log from a row of `CHECKPOINT_SELECT`.

    Raises:
        DatabaseDamagedError: the row does not match its checksum, or belongs to another log.
    """
    *columns, stored, time_unix_ms, actor, hash_, observed = row
    position, log, seq, *rest = columns
    more = _checkpoint_more(time_unix_ms, actor, hash_, observed)
    check_sum(sql.path, f"the checkpoint at position {position}", stored, *columns, *more)
    if log != log_number:
        raise DatabaseDamagedError(sql.path, f"the checkpoint at position {position} is not of log {log_number}")
    return CheckpointEvent(position, target, seq, time_unix_ms, actor, hash_, *rest)._replace(observed=observed)


def checkpoint_row(log_number: int, event: CheckpointEvent) -> Row:
    """Return the row of a checkpoint in `checkpoints`. Its event has a row in `events` too."""
    place = (event.position, log_number, event.seq)
    row = (*place, event.name, event.step, event.metadata, event.pending_calls, event.state_digest)
    total = row_sum(*row, *_checkpoint_more(event.time_unix_ms, event.actor, event.hash, event.observed))
    return (*row, total)


def checkpoint_remains_body(event: CheckpointEvent) -> bytes:
    """Encode what stays of a removed checkpoint besides the columns of `remains`."""
    return orjson.dumps([event.name, event.step])


def checkpoint_remains_of(
    position: int, target: Target, seq: int, time_unix_ms: int, actor: str, hash_: bytes, body: bytes
) -> CheckpointEvent:
    """Decode what stays of a removed checkpoint; the caller has verified the checksum of its row."""
    name, step = orjson.loads(body)
    return CheckpointEvent(position, target, seq, time_unix_ms, actor, hash_, name, step, b"", b"", b"")


def _checkpoint_more(time_unix_ms: Column, actor: Column, hash_: Column, observed: Column) -> tuple[Column, ...]:
    """Return the columns of its event that a checkpoint's checksum covers. Older versions wrote no `observed`."""
    return (time_unix_ms, actor, hash_, observed) if observed else (time_unix_ms, actor, hash_)
