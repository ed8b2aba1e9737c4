"""Removal of checkpoints in SQLite.

A checkpoint that an idempotency key refers to leaves its name and step in `remains`, to answer the retry. A compaction
removes that row once the key is forgotten.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

import orjson

from tallystick_node.core.checkpoint_deletions import CheckpointDeletedEvent
from tallystick_node.core.logs import CheckpointEvent, MutationEvent
from tallystick_node.core.payloads import find_payload_ids
from tallystick_node.core.types import LogRecord
from tallystick_node.encoding.mutations import decode_mutation
from tallystick_node.storage.checksums import checksum_names, event_sum, row_sum
from tallystick_node.storage.sqlite import SqliteConnection, Value
from tallystick_node.storage.state.ancestry import ancestry, newest_checkpoint, own_mutation
from tallystick_node.storage.state.anchors import kept_state, point_at
from tallystick_node.storage.state.checkpoints import CHECKPOINT_SELECT, checkpoint_of, checkpoint_remains_body
from tallystick_node.storage.state.events import CHECKPOINT_REMAINS, REMAINS_SELECT, event_of

if TYPE_CHECKING:
    from tallystick_node.storage.state.tables import SqlTables

_LISTED: Final = "IN (SELECT value FROM json_each(?))"


class SqlCheckpointDeletionTables:
    """SQLite implementation of `tallystick_node.core.checkpoint_deletions.CheckpointDeletionTables`."""

    def __init__(self, sql: SqliteConnection, tables: SqlTables) -> None:
        self._sql = sql
        self._tables = tables

    def named(self, log: LogRecord, names: Sequence[str]) -> Sequence[CheckpointEvent]:
        return sorted(self._checkpoints(log, f"c.name {_LISTED}", orjson.dumps(names).decode()))

    def unpinned(self, log: LogRecord, below_seq: int, limit: int) -> Sequence[CheckpointEvent]:
        which = (
            "c.seq < ? AND c.position NOT IN (SELECT checkpoint FROM pins WHERE log = ?)"
            " ORDER BY c.seq, c.position LIMIT ?"
        )
        return self._checkpoints(log, which, below_seq, log.number, limit)

    def remove(self, log: LogRecord, taken: Sequence[CheckpointEvent]) -> None:
        if not taken:
            return
        self._tables.flush()
        keyed = {row[0] for row in self._sql.rows("SELECT position FROM keys WHERE log = ?", (log.number,))}
        remains = [_remains_row(log, each) for each in taken if each.position in keyed]
        self._sql.execute_many("INSERT INTO remains VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", remains)
        positions = orjson.dumps([each.position for each in taken]).decode()
        for rows in ("pins WHERE checkpoint", "checkpoints WHERE position", "events WHERE position"):
            self._sql.execute(f"DELETE FROM {rows} {_LISTED}", (positions,))  # noqa: S608
        self._tables.heads.clear()
        self._tables.retention.replace_newest_checkpoints(log, {each.name for each in taken})
        if log.position == taken[-1].position:
            self._reset_newest_event(self._tables.log(log.target) or log)

    def add_events(self, log: LogRecord, events: Sequence[CheckpointDeletedEvent]) -> None:
        rows = [(event.position, log.number, row_sum(event.position, log.number)) for event in events]
        self._sql.execute_many("INSERT INTO retention_events VALUES (?, ?, ?)", rows)
        for event in events:
            self._tables.add_log_event(log.number, event)

    def used_payloads(self, log: LogRecord, seq: int) -> Collection[bytes]:
        texts = [
            text for each in self._checkpoints(log, "c.seq = ?", seq) for text in (each.metadata, each.pending_calls)
        ]
        kept = kept_state(self._sql, log.number, seq) if self._tables.retention.is_kept(log, seq) else None
        if kept is not None:
            texts.append(kept.state)
        mutation = own_mutation(self._sql, log, seq) or self._step_end(log, seq)
        return {*find_payload_ids(*texts), *(decode_mutation(mutation.raw).payloads if mutation is not None else ())}

    def _step_end(self, log: LogRecord, seq: int) -> MutationEvent | None:
        """Return the removed mutation at a seq if its content is retained, as that of one that ended a step is."""
        query = f"{REMAINS_SELECT} WHERE e.log = ? AND e.seq = ? AND e.kind = 1 AND length(e.body) > 0"
        row = self._sql.row(query, (log.number, seq))
        event = event_of(self._sql, row) if row is not None else None
        return event if isinstance(event, MutationEvent) else None

    def _checkpoints(self, log: LogRecord, which: str, *values: Value) -> list[CheckpointEvent]:
        self._tables.flush()
        rows = self._sql.rows(f"{CHECKPOINT_SELECT} WHERE c.log = ? AND {which}", (log.number, *values))
        return [checkpoint_of(self._sql, log.number, log.target, row) for row in rows]

    def _reset_newest_event(self, log: LogRecord) -> None:
        """Give a log's record the position and time of its newest remaining event: reads take the time from there."""
        self._tables.flush()
        line = ancestry(self._sql, log)
        head, taken = point_at(self._sql, line, log.seq), newest_checkpoint(self._sql, line, log.seq)
        left = [(head.position, head.time_unix_ms)]
        if taken is not None:
            left.append((taken.position, max(taken.time_unix_ms, head.time_unix_ms)))
        if log.parent:
            left.append((log.fork_position, log.time_unix_ms))
        position, time_unix_ms = max(left)
        self._tables.save_record(log._replace(position=position, time_unix_ms=time_unix_ms))


def _remains_row(log: LogRecord, taken: CheckpointEvent) -> tuple[Value, ...]:
    head = (taken.position, log.number, CHECKPOINT_REMAINS, taken.seq, taken.time_unix_ms)
    body = checkpoint_remains_body(taken)
    total = event_sum(*head, taken.hash, body, checksum_names(taken.actor, *log.target))
    return (*head, taken.actor, taken.hash, body, total)
