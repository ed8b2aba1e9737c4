"""Reads and writes single rows of `workflow_schema`, with their checksums, caches and the hash of a command.

Runs, their texts and the counters are buffered. Any statement writes them first (`SqliteConnection.before_use`), except
for a look-up, which the commands of an ordinary run use instead. All other rows are written at once.
"""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

import hashlib
from bisect import insort
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, cast

import msgspec

from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import Cancel, RunRecord, RunStatus, Schedule
from tallystick_node.storage.checksums import row_sum, row_sum_for
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value
from tallystick_node.storage.state.buffered_runs import BufferedRuns
from tallystick_node.storage.state.due_rows import DueRows
from tallystick_node.storage.state.permits import SqlPermitTables
from tallystick_node.storage.state.run_tags import OWNED_TAG_TABLES, tag_rows
from tallystick_node.storage.state.workflow_schema import (
    HAS_NOT_ENDED,
    Stage,
    checked_row,
    load_stage,
    portable,
    run_sum,
    save_stage,
)

AGENT: Final = "namespace = ? AND agent = ?"
IN_QUEUE: Final = f"INDEXED BY runs_in_queue WHERE {AGENT} AND {HAS_NOT_ENDED}"
QUEUE_ORDER: Final = "ORDER BY has_turn DESC, due_unix_ms, number"
_LOSSES_KEPT: Final = 10_000
_ANSWERS_KEPT: Final = 256
_RUNS_KEPT: Final = 2048
_QUEUES_KEPT: Final = 2048
_SHORT_QUEUE: Final = 8
"""The unended runs of an agent are cached if it has at most so many."""
_OFTEN_EMPTY: Final = ("run_waits", "messages", "budgets", "tags", "priorities", "urgent_permits", "overtaken_permits")
_CHANGED_KEPT: Final = 10_000
"""Beyond this many changed agents that nobody has asked for, all count as changed."""

_counters_sum: Final = row_sum_for(int, int, int, int)


class _Counters(msgspec.Struct):
    last_number: int = 0
    last_event: int = 0
    is_paused: int = 0


class WorkerNews(NamedTuple):
    """A change for the workers of a workflow. Unless it `is_for_all`, a run was only queued or claimed."""

    workflow: str
    is_for_all: bool


class WorkflowRows:
    """What all parts of `SqlWorkflowTables` share.

    Args:
        flush: writes buffered rows to the database.

    Attributes:
        buffered: the rows that are not in the database yet.
        may_have_pending: whether cancels or wake-ups may be pending. It saves two queries after most changes, and
            whoever finds that there are none clears it.
        new_conditions: the namespaces and texts of the conditions that were stored since a listener last took them.
        lost_workers: the runs whose loss of a worker has yet to be logged, and whether their leases have expired.
        ends: how many runs have ended since the node started, by namespace and workflow.
    """

    def __init__(self, sql: SqliteConnection, flush: Callable[[], None]) -> None:
        self._sql = sql
        self._flush = flush
        self._counters = _Counters()
        self._newest_run = 0
        """No run has a higher number."""
        self._changes: list[bytes] = []
        self._records = OrderedDict[int, RunRecord]()
        self._records_by_id: dict[tuple[str, str, str], RunRecord] = {}
        self._queues = OrderedDict[tuple[str, str], list[RunRecord]]()
        self._empty_tables = set[str]()
        self.buffered = BufferedRuns()
        self._due_rows = DueRows(sql)
        self.permits: Final = SqlPermitTables(sql, self._select, self._put, self._delete, self._note, self._priority_of)
        self._answers: dict[object, object] = {}
        self._answered_at = 0
        self._changed_agents: dict[Target, set[WorkerNews]] | None = {}
        self.exist = self.may_have_pending = self._is_linked = False
        self.woken = 0
        self.new_conditions: Final = set[tuple[str, str]]()
        self.lost_workers: Final = deque[tuple[RunRecord, bool]](maxlen=_LOSSES_KEPT)
        self.ends: Final[dict[tuple[str, str], Counter[RunStatus]]] = {}

    def reset(self) -> None:
        """Load what is kept in memory from the database."""
        stage = load_stage(self._sql)
        self.exist = self.may_have_pending = stage > Stage.UNUSED
        self._is_linked = stage is Stage.LINKED
        self.permits.reset()
        self._empty_tables = {each for each in _OFTEN_EMPTY if not self._sql.row(f"SELECT 1 FROM {each} LIMIT 1")}
        self._queues.clear()
        self._records.clear()
        self._records_by_id.clear()
        self._due_rows.forget()
        self._answers.clear()
        rows = self._select("workflows", "")
        self._counters = _Counters(*rows[0][1:]) if rows else _Counters()
        self._newest_run = self._counters.last_number
        self.woken = 0
        self._changes.clear()
        self.lost_workers.clear()

    def put_back(self, buffered: BufferedRuns) -> None:
        """Restore the buffered rows of a transaction that was rolled back."""
        self.buffered = buffered
        self._answers.clear()
        for run in buffered.runs.values():
            self._remember(run)
        self._empty_tables.difference_update(table for table, _ in buffered.tags)
        if buffered.counters:
            self._counters = _Counters(*buffered.counters[1:-1])
            self._newest_run = self._counters.last_number

    def flush(self) -> None:
        """Write the buffered rows to the database."""
        buffered, self.buffered = self.buffered, BufferedRuns()
        for run in buffered.unended.values():
            if run.ready_unix_ms:
                self._due_rows.note_run(run)
        buffered.write(self._sql)

    @property
    def may_have_budgets(self) -> bool:
        return "budgets" not in self._empty_tables

    def create(self) -> None:
        if not self.exist:
            save_stage(self._sql, Stage.UNLINKED)
            self.exist = True

    @property
    def is_paused(self) -> bool:
        return bool(self._counters.is_paused)

    def set_paused(self, *, is_paused: bool) -> None:
        self._counters.is_paused = int(is_paused)
        self._put("workflows", (1, *msgspec.structs.astuple(self._counters)))
        self._changed_agents = None

    @property
    def last_number(self) -> int:
        return self._counters.last_number

    def next_number(self) -> int:
        self._counters.last_number += 1
        return self._counters.last_number

    def end_command(self, position: int) -> bytes | None:
        if not self._changes:
            return None
        counters, buffered = self._counters, self._to_buffer()
        if buffered.event is None:
            buffered.stored_event = counters.last_event
        counters.last_event = position
        row = (1, *msgspec.structs.astuple(counters))
        buffered.counters = (*row, self._record_change("workflows", _counters_sum(row)))
        hash_ = hashlib.sha256(b"".join(self._changes)).digest()
        self._changes.clear()
        self.woken = 0
        return hash_

    def take_changed_agents(self) -> dict[Target, set[WorkerNews]] | None:
        """Return the agents whose rows have changed since the last call; None if that may be any.

        Each comes with what workers have to learn of the change.
        """
        changed, self._changed_agents = self._changed_agents, {}
        return changed

    def run_numbered(self, number: int) -> RunRecord | None:
        run = self._records.get(number)
        if run is None and number and (rows := self._look_up("runs", "WHERE number = ?", number)):
            run = RunRecord(*rows[0], *self._tags_and_priority(number))
            run = run._replace(
                status=RunStatus(run.status),
                cancel=Cancel(run.cancel),
                has_timer=bool(run.has_timer),
                has_turn=bool(run.has_turn),
            )
            self._remember(run)
        return run

    def _tags_and_priority(self, number: int) -> tuple[Any, ...]:
        """Return the last two fields of a stored run or schedule."""
        if "tags" in self._empty_tables and "priorities" in self._empty_tables:
            return (), 0
        tags = tuple([row[1] for row in self._look_up("tags", "WHERE number = ? ORDER BY tag", number)])
        return tags, sum([row[1] for row in self._look_up("priorities", "WHERE number = ?", number)])

    def _priority_of(self, number: int) -> int:
        run = None if "priorities" in self._empty_tables else self.run_numbered(number)
        return run.priority if run else 0

    def _remove_tags(self, owner: RunRecord | Schedule) -> None:
        """Remove the tags and the priority. Even a deletion of nothing would change the digest of an older entry."""
        if owner.tags or owner.priority:
            for table in OWNED_TAG_TABLES:
                self._delete(table, "number = ?", owner.number)

    def _repeated[T](self, query: Callable[..., T], *arguments: object) -> T:
        """Run a look-up, unless no stored row has changed since its last answer. Workers ask the same many times."""
        if (changed_rows := self._sql.changed_rows) != self._answered_at or len(self._answers) >= _ANSWERS_KEPT:
            self._answers.clear()
            self._answered_at = changed_rows
        if (key := (query, arguments)) not in self._answers:
            self._answers[key] = query(*arguments)
        return cast("T", self._answers[key])

    def _rows(self, query: str, *values: Value) -> list[Row]:
        self._sql.prepare()
        return self._repeated(self._sql.look_up, query, values)

    def _runs(self, which: str, *values: Value) -> list[RunRecord]:
        return [self._indexed(number) for (number,) in self._rows(f"SELECT number FROM runs {which}", *values)]

    def _stored_runs(self, which: str, *values: Value) -> list[RunRecord]:
        """Return the runs that the database finds, except for the buffered ones, which may no longer match."""
        numbers = self._repeated(self._sql.look_up, f"SELECT number FROM runs {which}", values)
        return [self._indexed(number) for (number,) in numbers if number not in self.buffered.runs]

    def _short_queue(self, target: Target) -> list[RunRecord] | None:
        """Return the unended runs of an agent in their order, or None if they are too many to be cached."""
        if (queue := self._queues.get(names := target[:2])) is None:
            if names in self.buffered.agents:
                self._sql.prepare()
            query = f"SELECT number FROM runs {IN_QUEUE} {QUEUE_ORDER} LIMIT {_SHORT_QUEUE + 1}"
            if len(numbers := self._sql.look_up(query, names)) > _SHORT_QUEUE:
                return None
            queue = self._queues[names] = [self._indexed(number) for (number,) in numbers]
            if len(self._queues) > _QUEUES_KEPT:
                self._queues.popitem(last=False)
        return queue

    def _buffer_run(self, run: RunRecord) -> RunRecord | None:
        """Add or change a run, and return it as it was before."""
        number, names = run.number, (run.namespace, run.agent)
        is_new = number > self._newest_run
        before = None if is_new else self.run_numbered(number)
        self._newest_run = max(self._newest_run, number)
        self._to_buffer().add(run, self._record_change("runs", run_sum(run)), before)
        if before is None and (run.tags or run.priority):
            for table, row in tag_rows(run):
                self.buffered.tags.append((table, (*row, self._record_change(table, row_sum(*portable(row))))))
                self._empty_tables.discard(table)
        self._remember(run)
        if (queue := self._queues.get(names)) is not None:
            queue = self._queues[names] = [each for each in queue if each.number != number]
            if run.status < RunStatus.DONE:
                insort(queue, run, key=_place_in_queue)
            if len(queue) > _SHORT_QUEUE:
                del self._queues[names]
        return before

    def _to_buffer(self) -> BufferedRuns:
        """Return the buffer in order to add rows, which the next statement writes first."""
        self._sql.before_use = self.flush
        return self.buffered

    def _indexed(self, number: int) -> RunRecord:
        if (run := self.run_numbered(number)) is None:
            raise DatabaseDamagedError(self._sql.path, f"an index names the run {number}, which is missing")
        return run

    def _remember(self, run: RunRecord) -> None:
        self._records[run.number] = self._records_by_id[run.namespace, run.agent, run.id] = run
        self._records.move_to_end(run.number)
        while len(self._records) > _RUNS_KEPT + len(self.buffered.runs):
            if (oldest := next(iter(self._records))) in self.buffered.runs:  # No look-up would find it.
                self._records.move_to_end(oldest)
            else:
                self._forget(oldest)

    def _forget(self, number: int) -> None:
        if (run := self._records.pop(number, None)) is not None:
            self._records_by_id.pop((run.namespace, run.agent, run.id), None)

    def _run(self, which: str, *values: Value) -> RunRecord | None:
        return next(iter(self._runs(which, *values)), None)

    def _select(self, table: str, which: str, *values: Value) -> list[list[Any]]:
        """Return rows without their checksums, which are verified."""
        self._sql.prepare()
        return self._look_up(table, which, *values)

    def _look_up(self, table: str, which: str, *values: Value) -> list[list[Any]]:
        """As `_select`, for a query that no buffered row affects."""
        rows = () if table in self._empty_tables else self._sql.look_up(f"SELECT * FROM {table} {which}", values)
        return [checked_row(self._sql, table, row) for row in rows]

    def _number(self, query: str, *values: Value) -> int:
        rows = self._rows(query, *values)
        return int(rows[0][0]) if rows else 0

    def _put(self, table: str, row: Sequence[Value]) -> None:
        total = self._record_change(table, row_sum(*portable(row)))
        self._sql.execute(f"INSERT OR REPLACE INTO {table} VALUES ({'?, ' * len(row)}?)", (*row, total))
        self._empty_tables.discard(table)

    def _record_change(self, table: str, total: int) -> int:
        """Add the checksum of a row to the hash of the command, and return it."""
        self._changes.append(b"+%b %d" % (table.encode(), total))
        return total

    def _delete(self, table: str, which: str, *values: Value) -> None:
        self._sql.execute(f"DELETE FROM {table} WHERE {which}", values)
        self._changes.append(b"-%b %d" % (table.encode(), row_sum(*portable(values))))

    def _note(self, target: Target, news: Sequence[WorkerNews] = ()) -> None:
        if self._changed_agents is not None:
            self._changed_agents.setdefault(target, set()).update(news)
            if len(self._changed_agents) > _CHANGED_KEPT:
                self._changed_agents = None


def _place_in_queue(run: RunRecord) -> tuple[bool, int, int]:
    return not run.has_turn, run.due_unix_ms, run.number
