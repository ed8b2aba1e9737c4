"""Tables and queries of retention in SQLite.

- Rows are written at once, because there are few. Buffered rows of other tables are written before a query or removal.
- A compaction uses a fixed number of statements, because it blocks the event loop.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Final

from tallystick_node.core import checks
from tallystick_node.core.json_values import canonical_json
from tallystick_node.core.logs import CheckpointEvent
from tallystick_node.core.retention import (
    Anchor,
    CompactedEvent,
    Hold,
    KeptState,
    PinnedEvent,
    RetentionPolicy,
    RetentionRecord,
    begun_runs,
    find_holds,
)
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.core.workflows.records import RunRecord
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value
from tallystick_node.storage.state.ancestry import AncestrySegment, ancestry, checkpoint_named, newest_checkpoint
from tallystick_node.storage.state.anchors import (
    ANCHOR_UPSERT,
    KEPT_UPSERT,
    anchor_row,
    has_state_only,
    is_readable,
    kept_row,
    load_anchor,
    oldest_anchor,
    point_at,
)
from tallystick_node.storage.state.compaction import compact, newest_removed_position
from tallystick_node.storage.state.logs import LOG_SELECT, log_of
from tallystick_node.storage.state.rebuild import rebuild

if TYPE_CHECKING:
    from tallystick_node.storage.state.merges import SqlMergeTables
    from tallystick_node.storage.state.steps import SqlStepTables
    from tallystick_node.storage.state.tables import SqlTables

_OWN_NAMED: Final = (
    "SELECT c.seq FROM pins AS p JOIN checkpoints AS c ON c.position = p.checkpoint"
    " WHERE p.log = ? AND c.seq >= ? AND c.seq < ?"
)

_STAYING: Final = (
    "SELECT seq FROM kept_states WHERE log = ?1 AND seq < ?2"
    " UNION SELECT seq FROM checkpoints WHERE log = ?1 AND seq < ?2"
    " UNION SELECT ended_seq FROM steps WHERE log = ?1 AND ended_seq > 0 AND ended_seq < ?2"
)

_SIZES: Final = "SELECT seq, length(body) FROM events WHERE kind = 1 AND log = ? AND seq <= ? ORDER BY seq"

_CUTS: Final = (
    "SELECT namespace, agent, branch, seq, min(position), hash, sum FROM cut_points"
    " WHERE namespace = ? AND agent = ? AND branch = ? AND seq >= ? AND seq < ? GROUP BY seq, hash"
)
"""Oldest team checkpoint of each mutation: with `min(position)`, SQLite takes the other columns from that row."""

RETENTION_TABLES: Final = (
    """CREATE TABLE retention (
        namespace TEXT PRIMARY KEY,
        max_age_s INTEGER NOT NULL, max_mutations INTEGER NOT NULL, max_log_bytes INTEGER NOT NULL,
        archive TEXT NOT NULL, time_unix_ms INTEGER NOT NULL, position INTEGER NOT NULL, actor TEXT NOT NULL,
        sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE anchors (
        log INTEGER PRIMARY KEY,
        seq INTEGER NOT NULL, position INTEGER NOT NULL, time_unix_ms INTEGER NOT NULL, hash BLOB NOT NULL,
        digest BLOB NOT NULL, mutations INTEGER NOT NULL, size_bytes INTEGER NOT NULL,
        first_position INTEGER NOT NULL, compacted_position INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE kept_states (
        log INTEGER NOT NULL, seq INTEGER NOT NULL, position INTEGER NOT NULL, time_unix_ms INTEGER NOT NULL,
        hash BLOB NOT NULL, digest BLOB NOT NULL, state BLOB NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (log, seq)) STRICT""",
    """CREATE TABLE pins (
        checkpoint INTEGER PRIMARY KEY, log INTEGER NOT NULL, position INTEGER NOT NULL, sum INTEGER NOT NULL)
        STRICT""",
    "CREATE INDEX pins_by_log ON pins (log)",
    """CREATE TABLE retention_events (
        position INTEGER PRIMARY KEY, log INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX retention_events_by_log ON retention_events (log)",
    """CREATE TABLE remains (
        position INTEGER PRIMARY KEY,
        log INTEGER NOT NULL, kind INTEGER NOT NULL, seq INTEGER NOT NULL, time_unix_ms INTEGER NOT NULL,
        actor TEXT NOT NULL, hash BLOB NOT NULL, body BLOB NOT NULL, sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX remains_by_log ON remains (log)",
    """CREATE TABLE cut_points (
        namespace TEXT NOT NULL, agent TEXT NOT NULL, branch TEXT NOT NULL, seq INTEGER NOT NULL,
        position INTEGER NOT NULL, hash BLOB NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (namespace, agent, branch, seq, position)) STRICT, WITHOUT ROWID""",
    "CREATE INDEX cut_points_by_position ON cut_points (position)",
    """CREATE TABLE compacted (
        namespace TEXT PRIMARY KEY, position INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
)
"""Tables of retention.

- `kept_states` has the states that are retained permanently: those of anchors, pinned checkpoints and team checkpoints.
  The states in `snapshots` only make reads faster.
- `remains` has rows of `events` of removed mutations. They are complete if the mutation ended a step or began
  that of a run, and without content if only an idempotency key refers to them. The same holds for deleted checkpoints.
- `retention_events` lists the events of compactions, pins and deleted checkpoints by log.
- `cut_points` has the mutations of team checkpoints by log; its `position` is that of the team checkpoint.
- `compacted` has the global position of the newest removed mutation of each namespace.
"""

_RETENTION_UPSERT: Final = "INSERT OR REPLACE INTO retention VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"

_AFTER_NAME: Final = "\x01"
"""A name with this suffix sorts after the name itself and before every longer name."""


class SqlRetentionTables:
    """SQLite implementation of `tallystick_node.core.retention.RetentionTables`."""

    def __init__(self, sql: SqliteConnection, tables: SqlTables, steps: SqlStepTables, merges: SqlMergeTables) -> None:
        self._sql = sql
        self._merges = merges
        self._tables = tables
        self._steps = steps

    def policy(self, namespace: str) -> RetentionRecord | None:
        row = self._sql.row("SELECT * FROM retention WHERE namespace = ?", (namespace,))
        if row is None:
            return None
        record = retention_of(self._sql, row)
        if record.namespace != namespace:
            raise DatabaseDamagedError(
                self._sql.path, "a lookup of the retention policy of a namespace returned another one"
            )
        return record

    def policies(self) -> Sequence[RetentionRecord]:
        """Return the policies of all namespaces, by name."""
        return [retention_of(self._sql, row) for row in self._sql.rows("SELECT * FROM retention ORDER BY namespace")]

    def save_policy(self, record: RetentionRecord) -> None:
        self._sql.execute(_RETENTION_UPSERT, _retention_row(record))

    def anchor(self, log: LogRecord) -> Anchor | None:
        return load_anchor(self._sql, log.number)

    def oldest(self, log: LogRecord) -> Anchor | None:
        return oldest_anchor(self._sql, self._line(log)) if log.parent else self.anchor(log)

    def is_readable(self, log: LogRecord, seq: int) -> bool:
        return is_readable(self._sql, self._line(log), seq)

    def is_lone(self, log: LogRecord, seq: int) -> bool:
        return has_state_only(self._sql, self._line(log), seq)

    def state(self, log: LogRecord, seq: int) -> KeptState:
        line = self._line(log)
        point = point_at(self._sql, line, seq)
        if seq == log.seq:
            document = self._tables.document(log)
        else:
            rebuilt = rebuild(self._sql, line, seq)
            document = rebuilt.document
            if rebuilt.hash != point.hash:
                raise DatabaseDamagedError(
                    self._sql.path, f"log {log.number}: its state at seq {seq} belongs to another mutation"
                )
        state = canonical_json(document.root)
        return KeptState(point, hashlib.sha256(state).digest(), state)

    def users(self, log: LogRecord) -> Sequence[tuple[LogRecord, int]]:
        logs = {each.number: each for each in self._of_agent(log)}
        anchors = {number: anchor for number in logs if (anchor := load_anchor(self._sql, number)) is not None}
        shared = [(each, _shared_seq(logs, anchors, each, log.number)) for each in logs.values()]
        return [(each, seq) for each, seq in shared if seq is not None]

    def named(self, log: LogRecord, seqs: tuple[int, int]) -> Sequence[int]:
        line = self._line(log)
        found = {int(row[0]) for row in self._sql.rows(_OWN_NAMED, (log.number, *seqs))}
        for *columns, stored in self._sql.rows(_CUTS, (*log.target, *seqs)):
            check_sum(self._sql.path, "the agents of a team checkpoint", stored, *columns)
            seq, _, hash_ = columns[3:]
            if seq not in found and is_readable(self._sql, line, seq) and point_at(self._sql, line, seq).hash == hash_:
                found.add(seq)
        logs = {each.number: each for each in self._of_agent(log)}
        shared = {_shared_seq(logs, {}, each, log.number) for each in logs.values() if each.number != log.number}
        merged = self._merges.newest_points(log)
        return sorted(found | {seq for seq in shared | merged if seq is not None and seqs[0] <= seq < seqs[1]})

    def is_kept(self, log: LogRecord, seq: int) -> bool:
        return self._sql.row("SELECT 1 FROM kept_states WHERE log = ? AND seq = ?", (log.number, seq)) is not None

    def keep(self, log: LogRecord, kept: KeptState) -> None:
        self._sql.execute(KEPT_UPSERT, kept_row(log.number, kept))

    def kept_seqs(self, log: LogRecord, below: int) -> Sequence[int]:
        self._tables.flush()
        return [int(row[0]) for row in self._sql.rows(_STAYING, (log.number, below))]

    def reach(self, log: LogRecord, upto: int, size_bytes: int) -> int:
        self._tables.flush()
        reached = 0
        with closing(self._sql.each(_SIZES, (log.number, upto))) as rows:
            for seq, each_bytes in rows:
                size_bytes -= each_bytes
                if reached and size_bytes < 0:
                    break
                reached = seq
        return reached

    def weigh(self, log: LogRecord, seq: int) -> tuple[int, int]:
        self._tables.flush()
        row = self._sql.row(
            "SELECT coalesce(sum(length(body)), 0), min(position) FROM events WHERE kind = 1 AND log = ? AND seq <= ?",
            (log.number, seq),
        )
        if row is None or row[1] is None:
            raise DatabaseDamagedError(self._sql.path, f"log {log.number} has no mutations up to {seq}")
        return int(row[0]), int(row[1])

    def compact(self, log: LogRecord, anchor: Anchor, *, keeps_begins: bool) -> int:
        self._tables.flush()
        self.save_anchor(log, anchor)
        self.drop_states(log, anchor.point.seq)
        if anchor.point.seq == log.seq:
            self._tables.save_record(log)  # drops the cached position of the newest mutation, which is removed
        gone = compact(self._sql, log, anchor, keeps_begins=keeps_begins)
        self.replace_newest_checkpoints(log, gone)
        return len(gone)

    def replace_newest_checkpoints(self, log: LogRecord, gone: Collection[str]) -> None:
        """Correct the records of an agent's logs that name one of these removed checkpoints as their newest."""
        for each in self._of_agent(log) if gone else ():
            if each.checkpoint in gone:
                self._name_newest(each)

    def save_anchor(self, log: LogRecord, anchor: Anchor) -> None:
        self._tables.heads.clear()
        self._sql.execute(ANCHOR_UPSERT, anchor_row(log.number, anchor))

    def checkpoint(self, log: LogRecord, name: str) -> CheckpointEvent | None:
        return checkpoint_named(self._sql, self._line(log), name)

    def newest_checkpoint(self, log: LogRecord) -> CheckpointEvent | None:
        return newest_checkpoint(self._sql, self._line(log), log.seq) if log.checkpoint else None

    def is_pinned(self, taken: CheckpointEvent) -> bool:
        row = self._sql.row("SELECT * FROM pins WHERE checkpoint = ?", (taken.position,))
        if row is None:
            return False
        *columns, stored = row
        check_sum(self._sql.path, "a pin", stored, *columns)
        return True

    def save_pin(self, log: LogRecord, taken: CheckpointEvent, event: PinnedEvent) -> None:
        self._sql.execute("DELETE FROM pins WHERE checkpoint = ?", (taken.position,))
        if event.is_pinned:
            row = (taken.position, log.number, event.position)
            self._sql.execute("INSERT INTO pins VALUES (?, ?, ?, ?)", (*row, row_sum(*row)))
        self._add_event(log, event)

    def add_compaction(self, log: LogRecord, event: CompactedEvent) -> None:
        self._add_event(log, event)

    def last_turn_end(self, log: LogRecord) -> int:
        return self._steps.last_turn_end(log)

    def _add_event(self, log: LogRecord, event: CompactedEvent | PinnedEvent) -> None:
        row = (event.position, log.number)
        self._sql.execute("INSERT INTO retention_events VALUES (?, ?, ?)", (*row, row_sum(*row)))
        self._tables.add_log_event(log.number, event)

    def drop_states(self, log: LogRecord, below: int) -> Sequence[int]:
        kept = self._sql.rows("SELECT seq FROM kept_states WHERE log = ? AND seq < ?", (log.number, below))
        named = set(self.named(log, (0, below)))
        needless = [(log.number, int(row[0])) for row in kept if row[0] not in named]
        self._sql.execute_many("DELETE FROM kept_states WHERE log = ? AND seq = ?", needless)
        return [seq for _, seq in needless]

    def _name_newest(self, log: LogRecord) -> None:
        """Set the newest checkpoint in the record of a log, after others were removed."""
        taken = newest_checkpoint(self._sql, self._line(log), log.seq)
        name = taken.name if taken is not None else ""
        if name != log.checkpoint:
            self._tables.save_record(log._replace(checkpoint=name))

    def _of_agent(self, log: LogRecord) -> list[LogRecord]:
        """Return all logs of the agent; at most `limits.AGENT_BRANCHES`."""
        self._tables.flush()
        names = (log.target.namespace, log.target.agent)
        rows = self._sql.rows(f"{LOG_SELECT} WHERE namespace = ? AND agent = ? ORDER BY number", names)
        return [log_of(self._sql, row).record for row in rows]

    def _line(self, log: LogRecord) -> list[AncestrySegment]:
        self._tables.flush()
        return ancestry(self._sql, log)


def retention_of(sql: SqliteConnection, row: Row) -> RetentionRecord:
    """Return the retention policy of a namespace."""
    *columns, stored = row
    check_sum(sql.path, "the retention policy of a namespace", stored, *columns)
    namespace, max_age_s, max_mutations, max_log_bytes, archive, time_unix_ms, position, actor = columns
    policy = RetentionPolicy(max_age_s, max_mutations, max_log_bytes, archive)
    return RetentionRecord(namespace, policy, time_unix_ms, position, actor)


class RetentionQueries:
    """Queries of retention, on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, tables: SqlTables) -> None:
        self._sql = sql
        self._tables = tables

    def policy(self, namespace: str) -> RetentionRecord | None:
        """Return the policy of a namespace, or None if none was set."""
        return self._tables.retention.policy(namespace)

    def policies(self) -> Sequence[RetentionRecord]:
        """Return the policies of all namespaces, by name."""
        return self._tables.retention.policies()

    def anchor(self, log: LogRecord) -> Anchor | None:
        """Return the anchor of a log, or None if all of its own mutations are retained."""
        return self._tables.retention.anchor(log)

    def oldest_seq(self, log: LogRecord) -> int:
        """Return the seq from which on the log is complete, with the state there; 0 if nothing was removed."""
        oldest = self._tables.retention.oldest(log)
        return oldest.point.seq if oldest is not None else 0

    def holds(self, target: Target) -> list[Hold]:
        """Return what blocks the removal of a log's mutations, lowest sequence number first.

        Raises:
            NotFound: the log does not exist.
        """
        return find_holds(self._tables, checks.find_log(self._tables, target))

    def begun_runs(self, target: Target) -> list[RunRecord]:
        """Return the open runs of an agent that have begun."""
        return begun_runs(self._tables, target)

    def pinned(self, taken: Iterable[CheckpointEvent]) -> frozenset[int]:
        """Return the global positions of those checkpoints that are pinned."""
        return frozenset(each.position for each in taken if self._tables.retention.is_pinned(each))

    def newest_gone(self, namespace: str, agent: str | None, prefix: str | None) -> int:
        """Return the global position of the newest removed mutation, or 0.

        Considers one agent of the namespace, all agents whose names start with `prefix`, or the whole namespace.
        """
        newest = newest_removed_position(self._sql, namespace)
        if not newest or (agent is None and prefix is None):
            return newest
        first = agent if agent is not None else prefix or ""
        end = first + (_AFTER_NAME if agent is not None else AFTER_ANY_NAME)
        row = self._sql.row(
            "SELECT coalesce(max(a.position), 0) FROM logs AS l JOIN anchors AS a ON a.log = l.number"
            " WHERE a.mutations > 0 AND l.namespace = ? AND l.agent >= ? AND l.agent < ?",
            (namespace, first, end),
        )
        return int(row[0]) if row is not None else 0


def _retention_row(record: RetentionRecord) -> tuple[Value, ...]:
    row = (record.namespace, *record.policy, record.time_unix_ms, record.position, record.actor)
    return (*row, row_sum(*row))


def _shared_seq(logs: dict[int, LogRecord], anchors: dict[int, Anchor], user: LogRecord, number: int) -> int | None:
    """Return the last mutation of log `number` that the log `user` needs, or None if it needs none."""
    log, last_seq = user, user.seq
    while log.number != number:
        anchor = anchors.get(log.number)
        if not log.parent or (anchor is not None and anchor.point.seq <= last_seq):
            return None
        last_seq = min(last_seq, log.fork_seq)
        log = logs[log.parent]
    return last_seq
