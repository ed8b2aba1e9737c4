"""The tables of the core in SQLite. Rows are buffered in memory and written at the end of a transaction.

- Reads include buffered rows: lookups by name or key search them first, any other query writes them first.
- After a failed transaction, `reset` drops all cached data and loads it from the database again.
- All methods run on the thread that opened the connection.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from tallystick._model.names import QUESTIONS
from tallystick_node.core.branches import BranchDeletedEvent, ForkedEvent
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.idempotency import KEPT
from tallystick_node.core.leases import LeaseRecord
from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
from tallystick_node.core.state_machine import AgentEvent, Event, PlainEvent
from tallystick_node.core.steps import StepRecord
from tallystick_node.core.types import MAIN, Idempotency, LogRecord, RememberedKey, Target
from tallystick_node.core.workflows.records import WorkflowEvent
from tallystick_node.storage.checksums import check_sum, checksum_names, event_sum, key_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import SqliteConnection, Value
from tallystick_node.storage.state.access import SqlAccessTables
from tallystick_node.storage.state.agent_deletions import SqlAgentDeletionTables
from tallystick_node.storage.state.ancestry import ancestry, checkpoint_named
from tallystick_node.storage.state.branches import BRANCH_INSERT, SqlBranchTables, branch_row
from tallystick_node.storage.state.buffered_runs import BufferedRuns
from tallystick_node.storage.state.caches import HeadCache, KeyCache, LogCache
from tallystick_node.storage.state.causality import SqlObservationTables
from tallystick_node.storage.state.checkpoint_deletions import SqlCheckpointDeletionTables
from tallystick_node.storage.state.checkpoints import CHECKPOINT_INSERT, checkpoint_row
from tallystick_node.storage.state.contexts import SqlContextTables
from tallystick_node.storage.state.copies import SqlCopyTables
from tallystick_node.storage.state.erasures import SqlErasureTables, hashed_key
from tallystick_node.storage.state.events import (
    MUTATION,
    StoredEvent,
    encode_event,
    encode_plain_event,
    find_event,
    insert_events,
)
from tallystick_node.storage.state.leases import SqlLeaseTables, load_epoch_floor
from tallystick_node.storage.state.logs import (
    LOG_SELECT,
    LOG_UPSERT,
    StoredLog,
    log_of,
    log_row,
    remove_agent,
    remove_branch,
)
from tallystick_node.storage.state.merges import SqlMergeTables
from tallystick_node.storage.state.meta import load_meta
from tallystick_node.storage.state.payloads import SqlPayloadTables
from tallystick_node.storage.state.rebuild import RebuiltState, check_end, rebuild, rebuild_short
from tallystick_node.storage.state.receipts import SqlReceiptTables
from tallystick_node.storage.state.retention import SqlRetentionTables
from tallystick_node.storage.state.schemas import SqlSchemaTables
from tallystick_node.storage.state.snapshots import SnapshotPositions, marks_of_branch, write_if_due
from tallystick_node.storage.state.steps import SqlStepTables
from tallystick_node.storage.state.teams import SqlTeamTables
from tallystick_node.storage.state.workflows import SqlWorkflowTables

_NOT_STORED: Final = StoredLog(LogRecord(0, Target("", "")), SnapshotPositions())


class BufferedRows(NamedTuple):
    """Buffered rows and the counters that belong to them."""

    events: list[StoredEvent]
    size_bytes: int
    logs: dict[Target, StoredLog]
    keys: dict[tuple[int, str], tuple[int, RememberedKey]]
    steps: dict[tuple[int, str], StepRecord]
    leases: dict[Target, LeaseRecord]
    held_count: int
    position: int
    last_log: int
    agents: int
    runs: BufferedRuns


class SqlTables:
    """SQLite implementation of `tallystick_node.core.state_machine.Tables`."""

    def __init__(self, sql: SqliteConnection, *, state_cache_bytes: int) -> None:
        self._sql = sql
        self._cache = LogCache(state_cache_bytes)
        self.heads = HeadCache()
        self._events: list[StoredEvent] = []
        self.buffered_bytes = 0
        self._logs: dict[Target, StoredLog] = {}
        self._keys: dict[tuple[int, str], tuple[int, RememberedKey]] = {}
        self._logs_with_keys: set[int] = set()  # of `_keys`, so that loading the keys of other logs needs no scan
        self._has_buffered_questions = self._has_deletions = False
        self._keys_in_use = KeyCache(self._keys_of)
        self.contexts = SqlContextTables(sql)
        self.leases = SqlLeaseTables(sql)
        self.steps = SqlStepTables(sql, self.flush)
        self.teams = SqlTeamTables(sql, self.flush)
        self.payloads = SqlPayloadTables(sql, self.flush)
        self.observations = SqlObservationTables(sql)
        self.merges = SqlMergeTables(sql, self.observations, self.flush)
        self.schemas = SqlSchemaTables(sql, self.flush)
        self.branches = SqlBranchTables(sql, self.flush, self._head_position)
        self.retention = SqlRetentionTables(sql, self, self.steps, self.merges)
        self.receipts = SqlReceiptTables(sql)
        self.agent_deletions = SqlAgentDeletionTables(sql, self.flush, self._flush_logs_with)
        self.checkpoint_deletions = SqlCheckpointDeletionTables(sql, self)
        self.copies = SqlCopyTables(sql, self)
        self.access = SqlAccessTables(sql, self.flush)
        self.erasures = SqlErasureTables(sql, self.flush)
        self.workflows = SqlWorkflowTables(sql, self.flush)
        self.replayed = 0
        self.position = 0
        self.last_log = 0
        self.agents = 0
        self.reset()

    def buffered_rows(self) -> BufferedRows:
        """Return a copy of the buffered rows, to restore them after a `reset`."""
        return BufferedRows(
            self._events.copy(),
            self.buffered_bytes,
            self._logs.copy(),
            self._keys.copy(),
            self.steps.buffered.copy(),
            self.leases.buffered,
            self.leases.held_count,
            self.position,
            self.last_log,
            self.agents,
            self.workflows.buffered.copy(),
        )

    def reset(self, buffered: BufferedRows | None = None) -> None:
        """Drop cached data, load the counters from the database, and restore buffered rows that are not in it yet."""
        self._cache.clear()
        self.heads.clear()
        self._keys_in_use.clear()
        self._has_deletions = self._sql.row("SELECT 1 FROM deletions LIMIT 1") is not None
        self.schemas.reset()
        self.access.reset()
        self.erasures.reset()
        self.workflows.reset()
        self.steps.forget()
        self.leases.forget()
        self.leases.epoch_floor = load_epoch_floor(self._sql)
        if buffered is None:
            meta, held_count = load_meta(self._sql), self.leases.count_held()
            counters = held_count, meta.position, meta.last_log, meta.agents
            buffered = BufferedRows([], 0, {}, {}, {}, {}, *counters, BufferedRuns())
        self.put_back(buffered)

    def put_back(self, buffered: BufferedRows) -> None:
        """Restore the buffered rows of a transaction that was rolled back."""
        self._events, self.buffered_bytes = buffered.events, buffered.size_bytes
        self._logs, self._keys, self.steps.buffered = buffered.logs, buffered.keys, buffered.steps
        self._logs_with_keys = {log for log, _ in buffered.keys}
        self._has_buffered_questions = any(target.agent.startswith(QUESTIONS) for target in buffered.logs)
        self.workflows.put_back(buffered.runs)
        self.leases.put_back(buffered.leases, buffered.held_count)
        self.position, self.last_log, self.agents = buffered.position, buffered.last_log, buffered.agents

    def flush(self) -> None:
        """Write buffered rows to the database."""
        self._sql.prepare()
        self.workflows.flush()
        self.leases.flush()
        self.steps.flush()
        self.buffered_bytes = 0
        if self._events:
            insert_events(self._sql, self._events)
            self._events.clear()
        if self._keys:
            rows = [
                (log, key, number, *known, key_sum(log, key, number, *known))
                for (log, key), (number, known) in self._keys.items()
            ]
            self._sql.execute_many("INSERT INTO keys VALUES (?, ?, ?, ?, ?, ?, ?)", rows)
            self._keys.clear()
            self._logs_with_keys.clear()
        if self._logs:
            self._sql.execute_many(LOG_UPSERT, [log_row(stored) for stored in self._logs.values()])
            self._logs.clear()
        self._has_buffered_questions = False

    def log(self, target: Target) -> LogRecord | None:
        stored = self._logs.get(target) or self._stored(target)
        return stored.record if stored is not None else None

    def document(self, log: LogRecord) -> EditableState:
        document = self._cache.document(log.number)
        if document is None:
            document = self.document_of_whole_log(log)
        if document is None:
            rebuilt = rebuild(self._sql, ancestry(self._sql, log), log.seq)
            check_end(self._sql, log.number, rebuilt, log.hash)
            document = self.keep_document(log, rebuilt)
        return document

    def document_of_whole_log(self, log: LogRecord) -> EditableState | None:
        """Return the state at the log's head, rebuilt from its mutations alone. None if the log is a branch, has a
        snapshot, or some mutations were removed.
        """
        if self.has_buffered_rows(log):
            self.flush()
        stored = self._stored(log.target)
        if log.parent or stored is None or stored.marks != SnapshotPositions():
            return None
        rebuilt = rebuild_short(self._sql, log)
        if rebuilt is None:
            return None
        check_end(self._sql, log.number, rebuilt, log.hash)
        return self.keep_document(log, rebuilt)

    def keep_document(self, log: LogRecord, rebuilt: RebuiltState) -> EditableState:
        """Cache the state at the log's head."""
        self.replayed += rebuilt.replayed
        self._cache.put_document(log.number, rebuilt.document)
        return rebuilt.document

    def has_buffered_rows(self, log: LogRecord) -> bool:
        """Return whether buffered rows may be needed to rebuild the state of a log."""
        return log.parent != 0 or log.target in self._logs

    def cached_document(self, log: LogRecord) -> EditableState | None:
        """Return the state at the log's head if it is in memory, else None."""
        return self._cache.document(log.number)

    def save_log(self, log: LogRecord, document: EditableState) -> None:
        if log.number > self.last_log:
            self.steps.note_new_log(log)
            self.last_log = log.number
            self.agents += log.target.branch == MAIN
        before = self._stored(log.target) or _NOT_STORED
        head_position = log.position if log.seq > before.record.seq else before.head_position
        stored = StoredLog(log, write_if_due(self._sql, log, document, before.marks), head_position)
        self._save(stored)
        self._cache.put_document(log.number, document)

    def save_record(self, log: LogRecord) -> None:
        """Change the record of a log that has no new mutation. The position of its newest one is looked up again."""
        self._save(StoredLog(log, (self._stored(log.target) or _NOT_STORED).marks))

    def add_log(self, log: LogRecord, marks: SnapshotPositions) -> None:
        """Create a log whose state is not in memory."""
        self._save(StoredLog(log, marks))
        self.last_log = log.number
        self.agents += log.target.branch == MAIN

    def _save(self, stored: StoredLog) -> None:
        self._cache.put_record(stored)
        self._logs[target := stored.record.target] = stored
        self._has_buffered_questions |= target.agent.startswith(QUESTIONS)

    def _flush_logs_with(self, prefix: str) -> None:
        """Write the buffered rows if a log among them may have this prefix. Each run asks for its questions."""
        if self._has_buffered_questions or not prefix.startswith(QUESTIONS):
            self.flush()

    def add_mutations(self, log_number: int, events: Sequence[MutationEvent]) -> None:
        names, rows, size_bytes = checksum_names(events[0].actor, *events[0].target), self._events, 0
        for position, _, seq, time_ms, actor, hash_, raw in events:
            total = event_sum(position, log_number, MUTATION, seq, time_ms, hash_, raw, names)
            # `sqlite3` looks for an adapter of each `bytes`, but not of a `bytearray`.
            rows.append((position, log_number, MUTATION, seq, time_ms, actor, bytearray(hash_), bytearray(raw), total))
            size_bytes += len(raw)
        self.position = events[-1].position
        self.buffered_bytes += size_bytes

    def add_checkpoint(self, log_number: int, event: CheckpointEvent) -> None:
        self.add_log_event(log_number, event)
        self._sql.execute(CHECKPOINT_INSERT, checkpoint_row(log_number, event))

    def has_checkpoint(self, log: LogRecord, name: str) -> bool:
        if not log.parent:
            found = self._sql.row("SELECT 1 FROM checkpoints WHERE log = ? AND name = ?", (log.number, name))
            return found is not None
        self.flush()
        return checkpoint_named(self._sql, ancestry(self._sql, log), name) is not None

    def event(self, position: int) -> Event:
        event = self._find_event(position)
        if event is None:
            raise DatabaseDamagedError(self._sql.path, f"the event at position {position} is missing")
        return event

    def find_mutation(self, position: int) -> MutationEvent | None:
        event = self._find_event(position)
        return event if isinstance(event, MutationEvent) else None

    def remember(self, log_number: int, key_number: int, key: str, what: RememberedKey) -> None:
        self._keys[log_number, key] = (key_number, what)
        self._logs_with_keys.add(log_number)
        if key < KEPT:  # The kept keys can be far too many for the cache.
            self._keys_in_use.add(log_number, key, is_first=key_number == 0)

    def forget_keys(self, log_number: int, below: int) -> None:
        self.flush()
        self._keys_in_use.drop(log_number)
        self._sql.execute("DELETE FROM keys WHERE log = ? AND key < ? AND number < ?", (log_number, KEPT, below))

    def forget_kept_keys(self, log_number: int, before: str, limit: int) -> None:
        self.flush()
        first = "SELECT key FROM keys WHERE log = ?1 AND key > ?2 AND key < ?3 ORDER BY key LIMIT ?4"
        self._sql.execute(f"DELETE FROM keys WHERE log = ?1 AND key IN ({first})", (log_number, KEPT, before, limit))  # noqa: S608

    def remembered(self, log_number: int, key: str) -> RememberedKey | None:
        if key < KEPT and not self._keys_in_use.may_have(log_number, key):
            return None
        gathered = self._keys.get((log_number, key))
        if gathered is not None:
            return gathered[1]
        rows = self._sql.look_up("SELECT * FROM keys WHERE log = ? AND key = ?", (log_number, key))
        if not rows:
            return None
        *columns, stored = rows[0]
        check_sum(self._sql.path, f"log {log_number}: the key {key!r}", stored, *columns)
        return RememberedKey(*columns[3:])

    def delete_agent(self, log: LogRecord, event: DeletedEvent, idempotency: Idempotency | None) -> None:
        names = (log.target.namespace, log.target.agent)
        for each in self.branches.of_agent(*names) if self.branches.count(*names) > 1 else [log]:
            self._cache.drop(each)
        remove_agent(self._sql, log.target.namespace, log.target.agent)
        self.erasures.remove_writes_to(log.target)
        self._add_deletion(log, event, idempotency)
        self.agents -= 1

    def add_branch(self, log: LogRecord, event: ForkedEvent) -> None:
        self.steps.forget_log(log.parent)
        self._sql.execute(BRANCH_INSERT, branch_row(log))
        self.add_log(log, marks_of_branch(log))
        self.add_log_event(log.number, event)

    def delete_branch(self, log: LogRecord, event: BranchDeletedEvent, idempotency: Idempotency | None) -> None:
        self.flush()
        self._cache.drop(log)
        remove_branch(self._sql, *log.target)
        self._add_deletion(log, event, idempotency)

    def deletion_count(self, target: Target) -> int:
        query = "SELECT count(*) FROM deletions WHERE namespace = ? AND agent = ? AND branch = ? AND key IS NOT NULL"
        return int(self._sql.look_up(query, (target.namespace, target.agent, MAIN))[0][0]) if self._has_deletions else 0

    def deletion(self, target: Target, key: str) -> tuple[DeletedEvent | BranchDeletedEvent, bytes] | None:
        keys = (key, hashed_key(key))
        row = self._sql.row(
            "SELECT * FROM deletions WHERE namespace = ? AND agent = ? AND key IN (?, ?)", (*target[:2], *keys)
        )
        if row is None:
            return None
        *columns, stored = row
        position = columns[0]
        check_sum(self._sql.path, f"the deletion at position {position}", stored, *columns)
        event = self.event(position)
        is_asked = tuple(columns[1:3]) == target[:2] and columns[4] in keys
        if not is_asked or not isinstance(event, (DeletedEvent, BranchDeletedEvent)):
            raise DatabaseDamagedError(self._sql.path, f"the event at position {position} is not the expected deletion")
        return event, columns[-1]

    def add_event(self, event: PlainEvent) -> None:
        if type(event) is WorkflowEvent:  # Only the newest one is stored.
            self.workflows.buffered.event = event
        else:
            self._events.append(encode_plain_event(event))
        self.position = event.position

    def add_log_event(self, log_number: int, event: AgentEvent) -> None:
        """Add an event of a log at the next position."""
        self._events.append(encode_event(log_number, event, checksum_names(event.actor, *event.target)))
        self.position = event.position

    def _head_position(self, log: LogRecord) -> int:
        stored = self._stored(log.target)
        return stored.head_position if stored is not None and stored.record.hash == log.hash else 0

    def _keys_of(self, log_number: int, limit: int | None) -> list[str]:
        query = "SELECT key FROM keys WHERE log = ? AND key < ? LIMIT ?"
        rows = self._sql.look_up(query, (log_number, KEPT, limit or -1))
        buffered = self._keys if log_number in self._logs_with_keys else ()
        return [row[0] for row in rows] + [key for log, key in buffered if log == log_number]

    def _find_event(self, position: int) -> Event | None:
        self.flush()
        return find_event(self._sql, position)

    def _add_deletion(
        self, log: LogRecord, event: DeletedEvent | BranchDeletedEvent, idempotency: Idempotency | None
    ) -> None:
        key, fingerprint = (idempotency.key, idempotency.fingerprint) if idempotency is not None else (None, None)
        self._sql.execute(
            "INSERT INTO deletions VALUES (?, ?, ?, ?, ?, ?, ?)",
            _summed((event.position, *event.target, key, fingerprint)),
        )
        self._has_deletions = True
        self.add_log_event(log.number, event)

    def _stored(self, target: Target) -> StoredLog | None:
        found = self._logs.get(target) or self._cache.record(target)
        if found is not None:
            return found
        if self._cache.is_absent(target):
            return None
        rows = self._sql.look_up(f"{LOG_SELECT} WHERE namespace = ? AND agent = ? AND branch = ?", tuple(target))
        if not rows:
            self._cache.put_absent(target)
            return None
        stored = log_of(self._sql, rows[0])
        if stored.record.target != target:
            raise DatabaseDamagedError(self._sql.path, f"a lookup of {target} returned {stored.record.target}")
        self._cache.put_record(stored)
        return stored


def _summed(row: tuple[Value, ...]) -> tuple[Value, ...]:
    return (*row, row_sum(*row))
