"""Read a whole log from SQLite, with what it shares with its ancestors, and write it as a new one.

Rows are verified as they are read: a copy gets new checksums, which would otherwise hide damage.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Final

from tallystick_node.core.copies import LogContent
from tallystick_node.core.logs import CheckpointEvent, MutationEvent
from tallystick_node.core.schemas import StateSchema
from tallystick_node.core.steps import StepRecord, TurnRecord
from tallystick_node.core.types import LogRecord
from tallystick_node.storage.checksums import check_sum, checksum_names, event_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value
from tallystick_node.storage.state.ancestry import AncestrySegment, ancestry, mutations_after
from tallystick_node.storage.state.checkpoints import CHECKPOINT_SELECT, checkpoint_of
from tallystick_node.storage.state.events import MUTATION, find_event
from tallystick_node.storage.state.payloads import check_reference, reference_row
from tallystick_node.storage.state.schemas import STATE_VERSION_SELECT, state_version_of
from tallystick_node.storage.state.snapshots import marks_of_branch
from tallystick_node.storage.state.steps import STEP_COLUMNS, TURN_SELECT, step_of, turn_of

if TYPE_CHECKING:
    from tallystick_node.storage.state.tables import SqlTables

# Conditions on the rows of one log of an ancestry: ?1 is its number, ?2 the seq of the anchor, ?3 the last shared seq,
# and ?4 the position before which checkpoints are shared. Each query has all four, by `_ALL`.
_ALL: Final = "?4 > 0"

_MUTATIONS: Final = f"kind = 1 AND log = ?1 AND seq > ?2 AND seq <= ?3 AND {_ALL}"

_CHECKPOINTS: Final = (
    "c.log = ?1 AND c.seq <= ?3 AND c.position < ?4"
    " AND (c.seq >= ?2 OR c.position IN (SELECT checkpoint FROM pins WHERE log = ?1))"
)

_STEPS: Final = f"s.log = ?1 AND s.begun_seq <= ?3 AND {_ALL}"

_TURNS: Final = (
    f"log = ?1 AND begun_seq <= ?3 AND {_ALL} AND begun_seq >="  # noqa: S608
    " (SELECT coalesce(max(begun_seq), 0) FROM turns WHERE log = ?1 AND begun_seq <= min(?2, ?3))"
)

_UP_TO: Final = f"log = ?1 AND seq <= ?3 AND {_ALL}"

_CHECKPOINT_SIZES: Final = (
    "SELECT length(c.metadata) + length(c.pending_calls) + length(e.body) AS size FROM checkpoints AS c"  # noqa: S608
    f" JOIN events AS e ON e.position = c.position WHERE {_CHECKPOINTS}"
)

_STEP_SIZES: Final = (
    "SELECT coalesce(length(r.body), length(e.body), 0) AS size FROM steps AS s"  # noqa: S608
    " LEFT JOIN remains AS r ON r.position = s.ended_position"
    f" LEFT JOIN events AS e ON e.position = s.ended_position AND s.ended_seq <= ?2 WHERE {_STEPS}"
)

_SIZES: Final = (
    f"SELECT length(body) AS size FROM events WHERE {_MUTATIONS}",  # noqa: S608
    _CHECKPOINT_SIZES,
    _STEP_SIZES,
    f"SELECT 0 AS size FROM turns WHERE {_TURNS}",  # noqa: S608
    f"SELECT 0 AS size FROM payload_refs WHERE {_UP_TO}",  # noqa: S608
)


class SqlCopyTables:
    """SQLite implementation of `tallystick_node.core.copies.CopyTables`."""

    def __init__(self, sql: SqliteConnection, tables: SqlTables) -> None:
        self._sql = sql
        self._tables = tables

    def size(self, log: LogRecord, anchor_seq: int, most: int) -> tuple[int, int]:
        records = size_bytes = 0
        line = self._line(log)
        for query in _SIZES:
            counted = f"SELECT count(*), coalesce(sum(size), 0) FROM ({query} LIMIT {most + 1})"  # noqa: S608
            for _, (count, each_bytes) in self._rows(line, anchor_seq, counted):
                records, size_bytes = records + count, size_bytes + each_bytes
                if records > most:
                    return records, size_bytes
        return records, size_bytes

    def content(self, log: LogRecord, anchor_seq: int) -> LogContent:
        line = self._line(log)
        with closing(mutations_after(self._sql, line, anchor_seq, log.seq)) as found:
            mutations = list(found)
        if [mutation.seq for mutation in mutations] != list(range(anchor_seq + 1, log.seq + 1)):
            raise DatabaseDamagedError(self._sql.path, f"log {log.number} lacks mutations after {anchor_seq}")
        rows = self._rows(line, anchor_seq, f"{CHECKPOINT_SELECT} WHERE {_CHECKPOINTS} ORDER BY c.position")
        checkpoints = [checkpoint_of(self._sql, each.log.number, each.log.target, row) for each, row in rows]
        steps = self._steps(line, anchor_seq)
        ends = [self._step_end(step) for step in steps if 0 < step.ended_seq <= anchor_seq]
        earlier = {each.seq for each in ends} | {each.seq for each in checkpoints}
        return LogContent(
            mutations=mutations,
            checkpoints=checkpoints,
            pinned={each.position for each in checkpoints if self._tables.retention.is_pinned(each)},
            steps=steps,
            step_ends=sorted(ends),
            turns=self._turns(line, anchor_seq),
            versions=self._versions(line),
            references=[(seq, each) for seq, each in self._references(line) if seq > anchor_seq or seq in earlier],
        )

    def add_history(self, log: LogRecord, events: Sequence[MutationEvent | CheckpointEvent]) -> None:
        run: list[MutationEvent] = []  # mutations of one actor, which `add_mutations` takes together
        for event in events:
            if run and not (isinstance(event, MutationEvent) and event.actor == run[0].actor):
                self._tables.add_mutations(log.number, run)
                run = []
            if isinstance(event, MutationEvent):
                run.append(event)
            else:
                self._tables.add_checkpoint(log.number, event)
        if run:
            self._tables.add_mutations(log.number, run)

    def add_step_ends(self, log: LogRecord, events: Sequence[MutationEvent]) -> None:
        rows: list[tuple[Value, ...]] = []
        for position, target, seq, time_unix_ms, actor, hash_, raw in events:
            head = (position, log.number, MUTATION, seq, time_unix_ms)
            rows.append((*head, actor, hash_, raw, event_sum(*head, hash_, raw, checksum_names(actor, *target))))
        self._sql.execute_many("INSERT INTO remains VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
        self._tables.position += len(events)

    def add_references(self, log: LogRecord, references: Collection[tuple[int, int]]) -> None:
        rows = [reference_row(log.number, seq, position) for seq, position in references]
        self._sql.execute_many("INSERT INTO payload_refs VALUES (?, ?, ?, ?)", rows)

    def add_log(self, log: LogRecord, source: LogRecord, anchor_seq: int) -> None:
        # A damaged state is noticed when it is read, by its digest. So the states need not pass through Python.
        query = f"SELECT log, seq, hash, digest, sum FROM snapshots WHERE {_UP_TO} AND seq > ?2"  # noqa: S608
        for _, (number, *head, stored) in self._rows(self._line(source), anchor_seq, query):
            check_sum(self._sql.path, "a snapshot", stored, number, *head)
            self._sql.execute(
                "INSERT INTO snapshots SELECT ?, seq, hash, digest, state, ? FROM snapshots WHERE log = ? AND seq = ?",
                (log.number, row_sum(log.number, *head), number, head[0]),
            )
        self._tables.add_log(log, marks_of_branch(log))

    def _steps(self, line: Sequence[AncestrySegment], anchor_seq: int) -> list[StepRecord]:
        rows = self._rows(line, anchor_seq, f"SELECT {STEP_COLUMNS} FROM steps AS s WHERE {_STEPS}")  # noqa: S608
        records = [step_of(self._sql, row, each.last_seq)[1] for each, row in rows]
        return list({(step.name, step.attempt): step for step in records}.values())  # a branch may end its parent's

    def _step_end(self, step: StepRecord) -> MutationEvent:
        event = find_event(self._sql, step.ended_position)
        if not isinstance(event, MutationEvent) or event.seq != step.ended_seq:
            raise DatabaseDamagedError(self._sql.path, f"the mutation that ended step {step.name!r} is missing")
        return event

    def _turns(self, line: Sequence[AncestrySegment], anchor_seq: int) -> list[TurnRecord]:
        rows = self._rows(line, anchor_seq, f"{TURN_SELECT} WHERE {_TURNS} ORDER BY begun_seq")
        records = [turn_of(self._sql, row, each.last_seq)[1] for each, row in rows]
        return list({turn.begun_seq: turn for turn in records}.values())

    def _versions(self, line: Sequence[AncestrySegment]) -> list[tuple[int, StateSchema]]:
        rows = self._rows(line, 0, f"{STATE_VERSION_SELECT} WHERE {_UP_TO} ORDER BY seq")
        return [state_version_of(self._sql, row)[1:] for _, row in rows]

    def _references(self, line: Sequence[AncestrySegment]) -> list[tuple[int, bytes]]:
        query = (
            "SELECT log, seq, payload, r.sum, p.id FROM payload_refs AS r"  # noqa: S608
            f" JOIN payloads AS p ON p.position = r.payload WHERE {_UP_TO}"
        )
        return sorted({(check_reference(self._sql, row[:-1])[1], row[-1]) for _, row in self._rows(line, 0, query)})

    def _rows(
        self, line: Sequence[AncestrySegment], anchor_seq: int, query: str
    ) -> Iterator[tuple[AncestrySegment, Row]]:
        """Yield the rows of a query for each log of an ancestry, the oldest log first."""
        for each in reversed(line):
            for row in self._sql.rows(query, (each.log.number, anchor_seq, each.last_seq, each.before)):
                yield each, row

    def _line(self, log: LogRecord) -> list[AncestrySegment]:
        self._tables.flush()
        return ancestry(self._sql, log)
