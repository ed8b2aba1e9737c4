"""Reads and writes single rows of `workflow_schema`, with their checksums, caches and the hash of a command."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

import hashlib
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, cast

from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import Cancel, RunRecord, RunStatus
from tallystick_node.storage.checksums import row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import SqliteConnection, Value
from tallystick_node.storage.state.due_rows import DueRows
from tallystick_node.storage.state.permits import SqlPermitTables
from tallystick_node.storage.state.workflow_schema import (
    Stage,
    checked_row,
    load_stage,
    portable,
    save_stage,
)

AGENT: Final = "namespace = ? AND agent = ?"
_LOSSES_KEPT: Final = 10_000
_ANSWERS_KEPT: Final = 256
_RUNS_KEPT: Final = 2048
_CHANGED_KEPT: Final = 10_000
"""Beyond this many changed agents that nobody has asked for, all count as changed."""


class _Counters(NamedTuple):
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
        self._changes: list[bytes] = []
        self._records = OrderedDict[int, RunRecord]()
        self._records_by_id: dict[tuple[str, str, str], RunRecord] = {}
        self._due_rows = DueRows(sql)
        self.permits: Final = SqlPermitTables(sql, self._select, self._put, self._delete, self._note)
        self._answers: dict[object, object] = {}
        self._answered_at = 0
        self._changed_agents: dict[Target, set[WorkerNews]] | None = {}
        self.exist = self.may_have_pending = self.may_have_budgets = self._is_linked = False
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
        self.may_have_budgets = self._sql.row("SELECT 1 FROM budgets LIMIT 1") is not None
        self._records.clear()
        self._records_by_id.clear()
        self._due_rows.forget()
        self._answers.clear()
        rows = self._select("workflows", "")
        self._counters = _Counters(*rows[0][1:]) if rows else _Counters()
        self.woken = 0
        self._changes.clear()
        self.lost_workers.clear()

    def create(self) -> None:
        if not self.exist:
            save_stage(self._sql, Stage.UNLINKED)
            self.exist = True

    @property
    def is_paused(self) -> bool:
        return bool(self._counters.is_paused)

    def set_paused(self, *, is_paused: bool) -> None:
        self._counters = self._counters._replace(is_paused=int(is_paused))
        self._put("workflows", (1, *self._counters))
        self._changed_agents = None

    @property
    def last_number(self) -> int:
        return self._counters.last_number

    def next_number(self) -> int:
        self._counters = self._counters._replace(last_number=self._counters.last_number + 1)
        return self._counters.last_number

    def end_command(self, position: int) -> bytes | None:
        if not self._changes:
            return None
        self._flush()
        self._sql.execute("DELETE FROM events WHERE position = ?", (self._counters.last_event,))
        self._counters = self._counters._replace(last_event=position)
        self._put("workflows", (1, *self._counters))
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
        if run is None and number and (rows := self._select("runs", "WHERE number = ?", number)):
            run = RunRecord._make(rows[0])
            run = run._replace(
                status=RunStatus(run.status),
                cancel=Cancel(run.cancel),
                has_timer=bool(run.has_timer),
                has_turn=bool(run.has_turn),
            )
            self._remember(run)
        return run

    def _repeated[T](self, query: Callable[..., T], *arguments: object) -> T:
        """Run a query, unless no row has changed since its last answer. Workers and steps ask the same many times."""
        if self._answered_at != self._sql.changed_rows or len(self._answers) >= _ANSWERS_KEPT:
            self._answers.clear()
            self._answered_at = self._sql.changed_rows
        if (key := (query, arguments)) not in self._answers:
            self._answers[key] = query(*arguments)
        return cast("T", self._answers[key])

    def _runs(self, which: str, *values: Value) -> list[RunRecord]:
        numbers = self._repeated(self._sql.rows, f"SELECT number FROM runs {which}", values)
        return [self._indexed(number) for (number,) in numbers]

    def _indexed(self, number: int) -> RunRecord:
        if (run := self.run_numbered(number)) is None:
            raise DatabaseDamagedError(self._sql.path, f"an index names the run {number}, which is missing")
        return run

    def _remember(self, run: RunRecord) -> None:
        self._records[run.number] = self._records_by_id[run.namespace, run.agent, run.id] = run
        if len(self._records) > _RUNS_KEPT:
            self._forget(next(iter(self._records)))

    def _forget(self, number: int) -> None:
        if (run := self._records.pop(number, None)) is not None:
            self._records_by_id.pop((run.namespace, run.agent, run.id), None)

    def _run(self, which: str, *values: Value) -> RunRecord | None:
        return next(iter(self._runs(which, *values)), None)

    def _select(self, table: str, which: str, *values: Value) -> list[list[Any]]:
        """Return rows without their checksums, which are verified."""
        rows = self._sql.rows(f"SELECT * FROM {table} {which}", values)
        return [checked_row(self._sql, table, row) for row in rows]

    def _number(self, query: str, *values: Value) -> int:
        row = self._repeated(self._sql.row, query, values)
        return 0 if row is None else int(row[0])

    def _put(self, table: str, row: Sequence[Value]) -> None:
        total = self._record_change(table, row)
        self._sql.execute(f"INSERT OR REPLACE INTO {table} VALUES ({'?, ' * len(row)}?)", (*row, total))

    def _record_change(self, table: str, row: Sequence[Value]) -> int:
        """Add a row to the hash of the command, and return its checksum."""
        total = row_sum(*portable(row))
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
