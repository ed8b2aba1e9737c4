"""Reads and writes runs, their output, inboxes and schedules in the tables of `workflow_schema`."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

import hashlib
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple, TypeVar, cast

from tallystick_node.core.limits import RUN_RESERVED_MS, USAGE_KEPT_MS
from tallystick_node.core.types import Target
from tallystick_node.core.workflows.lineage import summed
from tallystick_node.core.workflows.records import (
    Budget,
    Cancel,
    Mark,
    Message,
    OutputEvent,
    OutputKind,
    PendingCancel,
    Reach,
    RunRecord,
    RunStatus,
    Schedule,
    Text,
    Wait,
    WaitKind,
    Work,
)
from tallystick_node.storage.checksums import row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.limits import COUNTED_WORKFLOWS
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import MAX_INTEGER, SqliteConnection, Value
from tallystick_node.storage.state.due_rows import BEGUN_RUNS, DUE_SCHEDULES, QUEUED_RUNS, TIMED_RUNS, DueRows, Timed
from tallystick_node.storage.state.permits import SqlPermitTables
from tallystick_node.storage.state.workflow_schema import (
    INDEXED_FORMAT,
    INDEXED_TABLES,
    TABLES_OF_AGENTS,
    TABLES_OF_RUNS,
    WORKFLOW_TABLES,
    WORKFLOWS_FORMAT,
    checked_row,
    portable,
)

T = TypeVar("T")

MINUTE_MS: Final = 60_000

_AGENT: Final = "namespace = ? AND agent = ?"
_IN_QUEUE: Final = f"INDEXED BY runs_in_queue WHERE {_AGENT} AND status < 4"
_OF_HOLDER: Final = "INDEXED BY runs_by_holder WHERE status = 2 AND holder = ?"
_UNTIL: Final = "substr(run_waits.name, instr(run_waits.name, '|') + 1)"
_IS_COLLECTED: Final = f"""EXISTS (SELECT 1 FROM runs CROSS JOIN logs USING (namespace, agent) CROSS JOIN steps
    WHERE runs.number = run_waits.run AND logs.branch = 'main' AND steps.log = logs.number
    AND steps.name BETWEEN {_UNTIL} AND {_UNTIL} || '~')"""
_WAITS: Final = f"run = ? AND kind < {min(Mark)}"
_CONDITION: Final = f"run = ? AND kind IN ({WaitKind.VALUE}, {Mark.MET}) AND name > ? AND name < ?"
_USAGE_KEY: Final = "minute_unix_ms, namespace, agent, workflow"
_LINKS: Final = f"kind = {Mark.DESCENDANT}"
_OPEN_CHILD: Final = (
    "SELECT 1 FROM runs AS child INDEXED BY runs_by_parent WHERE child.status < 4 AND child.parent > 0 AND child.parent"
)
_HAS_DESCENDANTS: Final = f"""EXISTS ({_OPEN_CHILD} = runs.number) OR EXISTS (
    SELECT 1 FROM run_waits WHERE run = runs.number AND {_LINKS} AND (
        EXISTS (SELECT 1 FROM runs AS below WHERE below.number = CAST(name AS INTEGER))
        OR EXISTS ({_OPEN_CHILD} = CAST(name AS INTEGER))))"""
_HAS_BUDGET: Final = "EXISTS (SELECT 1 FROM budgets WHERE budgets.number = runs.number AND is_tightest)"
_IS_NEEDED: Final = f"""CASE WHEN parent > 0
    THEN EXISTS (SELECT 1 FROM runs AS above WHERE above.number = runs.parent AND above.status NOT IN (4, 6))
    ELSE {_HAS_DESCENDANTS} END"""
_LOSSES_KEPT: Final = 10_000
_ANSWERS_KEPT: Final = 256
_RUNS_KEPT: Final = 2048
_LISTING_REACHES: Final = (1000, 20_000)
"""How many entries of an index a page of a listing looks at: at first, and if those were too few."""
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


class RunFilter(NamedTuple):
    """Selects runs for a listing. Empty fields select all. `agent` is a full name, and replaces `prefix`."""

    namespace: str
    prefix: str = ""
    agent: str = ""
    workflow: str = ""
    statuses: Sequence[int] = ()
    since_unix_ms: int = 0
    until_unix_ms: int = 0


class SqlWorkflowTables:
    """SQLite implementation of `tallystick_node.core.workflows.records.WorkflowTables`, and the queries of the API.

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
        self.exist = self.may_have_pending = self.may_have_budgets = self._is_indexed = False
        self.woken = 0
        self.new_conditions: Final = set[tuple[str, str]]()
        self.lost_workers: Final = deque[tuple[RunRecord, bool]](maxlen=_LOSSES_KEPT)
        self.ends: Final[dict[tuple[str, str], Counter[RunStatus]]] = {}

    def reset(self) -> None:
        """Load what is kept in memory from the database."""
        self.exist = self.may_have_pending = self._sql.format >= WORKFLOWS_FORMAT
        self._is_indexed = self._sql.format >= INDEXED_FORMAT
        self.permits.reset(exist=self._is_indexed)
        self.may_have_budgets = self._is_indexed and self._sql.row("SELECT 1 FROM budgets LIMIT 1") is not None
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
            for statement in WORKFLOW_TABLES:
                self._sql.execute(statement)
            self._sql.execute(f"PRAGMA user_version = {WORKFLOWS_FORMAT}")
            self.exist = True

    def index_by_workflow(self) -> None:
        if not self._is_indexed:
            for statement in INDEXED_TABLES:
                self._sql.execute(statement)
            self._sql.execute(f"PRAGMA user_version = {INDEXED_FORMAT}")
            self._is_indexed = True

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

    # Runs.

    def run(self, target: Target, run_id: str) -> RunRecord | None:
        names = (target.namespace, target.agent, run_id)
        return self._records_by_id.get(names) or self._run(f"WHERE {_AGENT} AND id = ?", *names)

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

    def run_with_token(self, token: str) -> RunRecord | None:
        return self._run("WHERE token = ?", token)

    def newest_like(self, target: Target, fingerprint: bytes, due_unix_ms: int | None = None) -> RunRecord | None:
        like = "fingerprint = ? AND (has_turn OR NOT has_timer OR due_unix_ms <= ?)"
        values = (*target[:2], fingerprint, MAX_INTEGER if due_unix_ms is None else due_unix_ms)
        unended = self._run(f"{_IN_QUEUE} AND {like} ORDER BY number LIMIT 1", *values)
        newest = f"INDEXED BY runs_by_arguments WHERE {_AGENT} AND {like} ORDER BY number DESC LIMIT 1"
        return unended or self._run(newest, *values)

    def unended(self, target: Target, limit: int) -> Sequence[RunRecord]:
        return self._runs(f"{_IN_QUEUE} ORDER BY has_turn DESC, due_unix_ms, number LIMIT ?", *target[:2], limit)

    def fruitless_run(self, target: Target) -> RunRecord | None:
        return self._run(f"{_IN_QUEUE} AND has_turn = 1 AND status = 2 AND fruitless > 0", *target[:2])

    def has_runs(self, target: Target) -> bool:
        return bool(self._number(f"SELECT 1 FROM runs WHERE {_AGENT} LIMIT 1", *target[:2]))

    def count_unended(self, target: Target) -> int:
        return self._number(f"SELECT count(*) FROM runs {_IN_QUEUE}", *target[:2])

    def last_due_unix_ms(self, target: Target) -> int:
        which = f"{_IN_QUEUE} AND has_turn = 0 AND has_timer = 0"
        return self._number(f"SELECT due_unix_ms FROM runs {which} ORDER BY due_unix_ms DESC LIMIT 1", *target[:2])

    def ready_of(self, target: Target) -> RunRecord | None:
        return self._run(
            f"INDEXED BY runs_ready_by_agent WHERE {_AGENT} AND has_timer IN (0, 1) AND ready_unix_ms > 0", *target[:2]
        )

    def ready(
        self, work: Work, until_unix_ms: int, limit: int, now_unix_ms: int = 0, *, begun_first: bool = False
    ) -> Sequence[RunRecord]:
        queued, timed = self._runs_for(work, now_unix_ms)
        due = self._due(queued, work, MAX_INTEGER, limit) + self._due(timed, work, until_unix_ms, limit)
        begun: list[tuple[int, int]] = []
        if begun_first and len(due) >= limit:  # Otherwise there is a place for each.
            for kind, until in zip(BEGUN_RUNS, (MAX_INTEGER, until_unix_ms), strict=True):
                begun += self._due(kind._replace(allowed=queued.allowed, value=queued.value), work, until, limit)
        return [self._indexed(number) for _, number in list(dict.fromkeys(sorted(begun) + sorted(due)))[:limit]]

    def first_due(self, work: Work, now_unix_ms: int, own_unix_ms: int = 0) -> tuple[int, int] | None:
        """Return the time and the number of a run or schedule that a worker can claim, now or else next.

        The time of a run without a timer is 0. A time after `now_unix_ms` may belong to an agent without the worker's
        prefix, so it only says when to look again. Finding the worker's own could mean passing all sleeping runs.
        `own_unix_ms` is the time of this node, by which reservations run out even if cluster time is unknown.
        """
        queued, timed = self._runs_for(work, own_unix_ms)
        first = self._first_due(work, now_unix_ms, queued, timed)
        if (
            queued != QUEUED_RUNS
            and not work.run
            and (other := self._first_due(work, now_unix_ms, QUEUED_RUNS, TIMED_RUNS))
        ):
            again = max(other[0], own_unix_ms + RUN_RESERVED_MS // 10), other[1]  # It may be a reserved run.
            return min(first or again, again)
        return first

    def has_queued(self, work: Work) -> bool:
        """Return whether a run without a timer waits for such a worker."""
        return bool(self._due(QUEUED_RUNS, work, MAX_INTEGER, 1))

    def _runs_for(self, work: Work, now_unix_ms: int) -> list[Timed]:
        """Select the queued and the timed runs that a worker may take."""
        reserved = f"SELECT 1 FROM run_waits WHERE kind = {Mark.RESERVED}"
        if work.run:
            which, value = "number = ?1", work.run
        elif not work.agent and self._number(f"{reserved} AND namespace = ? LIMIT 1", work.namespace):
            which = f"(ready_unix_ms <= ?1 OR NOT EXISTS ({reserved} AND run = number))"
            value = now_unix_ms - RUN_RESERVED_MS
        else:
            return [QUEUED_RUNS, TIMED_RUNS]
        return [each._replace(allowed=which, value=value) for each in (QUEUED_RUNS, TIMED_RUNS)]

    def _first_due(self, work: Work, now_unix_ms: int, queued: Timed, timed: Timed) -> tuple[int, int] | None:
        for _, number in self._due(queued, work, MAX_INTEGER, 1):
            return 0, number
        kinds = [timed] if work.run else [timed, DUE_SCHEDULES]
        if work.agent or not work.prefix:
            return min([each for kind in kinds for each in self._due(kind, work, MAX_INTEGER, 1)], default=None)
        if due := [each for kind in kinds for each in self._due(kind, work, now_unix_ms, 1)]:
            return min(due)
        later = [
            row
            for time, which, by_time, _, allowed, value in (kinds if self.exist else ())
            for workflow in work.workflows
            for row in self._sql.rows(
                f"SELECT {time}, number FROM {by_time} WHERE namespace = ?2 AND workflow = ?3 AND {time} > +?4"
                f" AND {which} AND {allowed} ORDER BY {time} LIMIT 1",
                (value, work.namespace, workflow, now_unix_ms),
            )
        ]
        return min([(time, number) for time, number in later], default=None)

    def claimed(self, work: Work, holder: str, claim: str) -> Sequence[RunRecord]:
        return list(filter(work.covers, self._runs(f"{_OF_HOLDER} AND claim = ? ORDER BY number", holder, claim)))

    def cancelled_of(self, work: Work, holder: str) -> Sequence[RunRecord]:
        """Return the runs that a worker executes and that are to be cancelled."""
        return list(filter(work.covers, self._runs(f"{_OF_HOLDER} AND cancel > 0 ORDER BY number", holder)))

    def recovered_of(self, work: Work, holder: str) -> Sequence[RunRecord]:
        return list(filter(work.covers, self._runs(f"{_OF_HOLDER} AND fruitless > 0 ORDER BY number", holder)))

    def is_busy(self, holder: str) -> bool:
        return bool(self._number(f"SELECT 1 FROM runs {_OF_HOLDER} LIMIT 1", holder))

    def note_lost_worker(self, run: RunRecord, *, has_expired: bool) -> None:
        self.lost_workers.append((run, has_expired))

    def note_end(self, run: RunRecord, status: RunStatus) -> None:
        name = run.namespace, run.workflow
        self.ends[name] = self.ends.pop(name, Counter())
        self.ends[name][status] += 1
        if len(self.ends) > COUNTED_WORKFLOWS:
            del self.ends[next(iter(self.ends))]

    def holders(self, namespace: str, limit: int) -> Sequence[str]:
        """Return the workers that execute runs."""
        query = "SELECT DISTINCT holder FROM runs INDEXED BY runs_by_holder WHERE status = 2 AND namespace = ? LIMIT ?"
        return [row[0] for row in self._repeated(self._sql.rows, query, (namespace, limit))] if self.exist else []

    def unended_children(self, parent: int, after: int, upto: int, limit: int) -> Sequence[int]:
        query = (
            "SELECT number FROM runs INDEXED BY runs_by_parent WHERE status < 4 AND parent = ? AND parent > 0"
            " AND number > ? AND number <= ? ORDER BY number LIMIT ?"
        )
        return [row[0] for row in self._sql.rows(query, (parent, after, upto, limit))]

    def first_pending_cancel(self, parent: int = 0) -> PendingCancel | None:
        which = "WHERE parent BETWEEN ? AND ? ORDER BY parent LIMIT 1"
        for number, why, how, after, upto in self._select("pending_cancels", which, parent, parent or MAX_INTEGER):
            reach, is_forced = divmod(how, 2)
            return PendingCancel(number, Cancel(why), bool(is_forced), after, upto, Reach(reach))
        return None

    def save_pending_cancel(self, pending: PendingCancel) -> None:
        how = 2 * pending.reach + pending.is_forced  # They share a column, so that the format stays the same.
        self._put("pending_cancels", (pending.parent, int(pending.why), how, pending.after, pending.upto))
        self.may_have_pending = True

    def remove_pending_cancel(self, pending: PendingCancel) -> None:
        self._delete("pending_cancels", "parent = ?", pending.parent)

    def pending_wakes(self, limit: int) -> Sequence[tuple[str, int]]:
        rows = self._select("pending_wakes", "ORDER BY number LIMIT ?", limit)
        return [(namespace, number) for number, namespace in rows]

    def save_pending_wake(self, namespace: str, number: int) -> None:
        self._put("pending_wakes", (number, namespace))
        self.may_have_pending = True

    def remove_pending_wake(self, number: int) -> None:
        self._delete("pending_wakes", "number = ?", number)

    def has_pending(self) -> bool:
        """Return whether a cancel or an end has yet to reach some runs."""
        return bool(self.first_pending_cancel() or self.pending_wakes(1))

    def ended(
        self, before_unix_ms: int, limit: int, *, with_output: bool = False, keeps_needed: bool = False
    ) -> Sequence[RunRecord]:
        which = "runs_ended_with_output WHERE output_bytes > 0 AND" if with_output else "runs_ended WHERE"
        if keeps_needed:
            which += f" status != {RunStatus.FAILED} AND" if with_output else f" NOT {_IS_NEEDED} AND"
            if self.may_have_budgets and not with_output:
                which += f" NOT ({_HAS_BUDGET} AND ({_HAS_DESCENDANTS})) AND"
        order = "ORDER BY ended_unix_ms, number LIMIT ?"
        return self._runs(f"INDEXED BY {which} status >= 4 AND ended_unix_ms < ? {order}", before_unix_ms, limit)

    def listed(self, wanted: RunFilter, below: int, limit: int) -> tuple[Sequence[RunRecord], int]:
        """Return the newest matching runs below a number, and where to continue, or 0. A page can be short."""
        first, statuses = wanted.agent or wanted.prefix, sorted(set(map(int, wanted.statuses or RunStatus)))
        if not (self.exist and first.startswith(wanted.prefix)):
            return [], 0
        end = first + ("\x01" if wanted.agent else AFTER_ANY_NAME)
        values = (wanted.namespace, first, end, wanted.workflow, below or MAX_INTEGER)
        is_own, newest = "agent >= ?2 AND agent < ?3", "number < ?5 ORDER BY number DESC"
        matches = f"{is_own} AND ?4 IN ('', workflow) AND +status IN ({', '.join(map(str, statuses))})"
        period = f"BETWEEN {wanted.since_unix_ms:d} AND {(wanted.until_unix_ms or MAX_INTEGER) - 1:d}"
        if has_period := wanted.since_unix_ms or wanted.until_unix_ms:
            matches += f" AND iif(status >= 4, ended_unix_ms, created_unix_ms) {period}"
        by_end = f"SELECT number FROM runs INDEXED BY runs_ended WHERE status >= 4 AND ended_unix_ms {period}"
        select = "SELECT number FROM runs INDEXED BY {} WHERE namespace = ?1".format
        by_agent, by_status = select("runs_by_agent"), select("runs_by_status")
        if wanted.workflow and self._is_indexed:
            by_status = f"{select('runs_by_workflow')} AND workflow = ?4"
        ordered = (
            [f"{by_agent} AND agent = ?2"]
            if wanted.agent
            else [f"{by_status} AND status = {each}" for each in statuses]
        )
        for reach in _LISTING_REACHES:
            if first and not self._number(f"{by_agent} AND {is_own} LIMIT 1 OFFSET ?6", *values, reach):
                scopes, lowest = [by_agent], 0  # These agents have so few runs that all of them can be sorted.
            else:
                scanned = scopes = ordered
                if has_period and not wanted.agent and not self._number(f"{by_end} LIMIT 1 OFFSET ?", reach):
                    scanned = [f"{by_status} AND status = {each}" for each in statuses if each < RunStatus.DONE]
                    scopes = [*scanned, f"{by_end} AND namespace = ?1"]  # Few runs ended then, so they can be sorted.
                ends = [self._number(f"{each} AND {newest} LIMIT 1 OFFSET ?6", *values, reach) for each in scanned]
                lowest = max(ends, default=0)
            queries = [f"{each} AND {matches} AND number >= ?6 AND {newest} LIMIT ?7" for each in scopes]
            found = [number for query in queries for (number,) in self._sql.rows(query, (*values, lowest, limit + 1))]
            if len(found) > limit or not lowest:
                break
        found.sort(reverse=True)
        return [self._indexed(number) for number in found[:limit]], found[limit - 1] if len(found) > limit else lowest

    def save_run(self, run: RunRecord) -> None:
        row = [int(each) if isinstance(each, int) else each for each in run]
        if (before := self._records.get(run.number)) is None:
            self._put("runs", row)
        else:  # SQLite rewrites only the indexes of the columns that an update names.
            changed = {name: new for name, old, new in zip(run._fields, before, row, strict=True) if old != new}
            changed["sum"] = self._record_change("runs", row)
            update = f"UPDATE runs SET {' = ?, '.join(changed)} = ? WHERE number = ?"
            self._sql.execute(update, (*changed.values(), run.number))
            self._forget(run.number)
        self._remember(run)
        if run.ready_unix_ms:
            self._due_rows.note(TIMED_RUNS if run.has_timer else QUEUED_RUNS, run, run.ready_unix_ms)
            if run.has_turn:
                self._due_rows.note(BEGUN_RUNS[run.has_timer], run, run.ready_unix_ms)
        is_for_all = bool(run.cancel or (before and before.cancel) or (run.has_timer and run.ready_unix_ms))
        is_news = is_for_all or before is None or before.ready_unix_ms or run.ready_unix_ms
        self._note(run.target, [WorkerNews(run.workflow, is_for_all)] if is_news else ())

    def remove_run(self, run: RunRecord) -> None:
        self._pass_links_up(run.namespace, run.number)
        for table in TABLES_OF_RUNS:
            self._delete(table, "run = ?", run.number)
        self._delete("runs", "number = ?", run.number)
        self.remove_budget(run.number)
        self._forget(run.number)
        self._note(run.target)

    def remove_agent(self, target: Target) -> Sequence[int]:
        names = target[:2]
        if not any(self._number(f"SELECT 1 FROM {table} WHERE {_AGENT} LIMIT 1", *names) for table in TABLES_OF_AGENTS):
            return ()
        waits = f"run_waits WHERE namespace = runs.namespace AND kind = {WaitKind.RUN} AND name = CAST(number AS TEXT)"
        query = f"SELECT number FROM runs {_IN_QUEUE} AND EXISTS (SELECT 1 FROM {waits}) ORDER BY number"
        awaited = [row[0] for row in self._sql.rows(query, names)]
        has_links = f"EXISTS (SELECT 1 FROM run_waits WHERE run = number AND {_LINKS})"
        for (number,) in self._sql.rows(
            f"SELECT number FROM runs WHERE {_AGENT} AND {has_links} ORDER BY number", names
        ):
            self._pass_links_up(target.namespace, number)
        for table in TABLES_OF_RUNS:
            self._delete(table, f"run IN (SELECT number FROM runs WHERE {_AGENT})", *names)
        for (number,) in self._sql.rows(f"SELECT number FROM runs WHERE {_AGENT}", names):
            self._forget(number)
        for table in ("runs", "schedules") if self.may_have_budgets else ():
            for (number,) in self._sql.rows(f"SELECT number FROM {table} WHERE {_AGENT} ORDER BY number", names):
                self.remove_budget(number)
        for table in TABLES_OF_AGENTS:
            self._delete(table, _AGENT, *names)
        self._note(target)
        return awaited

    def count_rows(self, target: Target, limit: int) -> int:
        tables = [
            *(f"{table} WHERE {_AGENT}" for table in TABLES_OF_AGENTS),
            f"runs CROSS JOIN run_output ON run = number WHERE {_AGENT}",
        ]
        count = 0
        for table in tables:
            if count < limit:
                count += self._number(
                    f"SELECT count(*) FROM (SELECT 1 FROM {table} LIMIT ?)", *target[:2], limit - count
                )
        return count

    def keys_of(self, target: Target, limit: int) -> Sequence[str]:
        runs = self._runs(f"INDEXED BY runs_by_agent WHERE {_AGENT} ORDER BY number DESC LIMIT ?", *target[:2], limit)
        query = f"SELECT key FROM messages WHERE {_AGENT} ORDER BY number DESC LIMIT ?"
        keys = [row[0] for row in self._sql.rows(query, (*target[:2], limit))] if self.exist else []
        return [*keys, *(key for run in runs for key in (run.id, run.continued_by) if key)]

    def add_release(self, target: Target, time_unix_ms: int) -> None:
        # These rows outlive their agent, which can be erased after its deletion. They go once their payloads have.
        oldest = "SELECT coalesce(min(touched_unix_ms), ?2) FROM payloads WHERE refs = 0 AND namespace = ?1"
        self._delete(
            "payload_releases", f"namespace = ?1 AND time_unix_ms < ({oldest})", target.namespace, time_unix_ms
        )
        self._put("payload_releases", (target.namespace, time_unix_ms, target.agent))

    def text(self, number: int, which: Text) -> bytes:
        rows = self._select("run_texts", "WHERE run = ? AND which = ?", number, int(which))
        return bytes(rows[0][2]) if rows else b""

    def save_text(self, number: int, which: Text, text: bytes) -> None:
        self._put("run_texts", (number, int(which), text))

    def waits(self, number: int) -> Sequence[Wait]:
        rows = self._select("run_waits", f"WHERE {_WAITS} ORDER BY kind, name", number)
        return [Wait(WaitKind(kind), name) for _, kind, name, _ in rows]

    def save_waits(self, run: RunRecord, waits: Sequence[Wait]) -> None:
        self._delete("run_waits", _WAITS, run.number)
        for kind, name in waits:
            self._put("run_waits", (run.number, int(kind), name, run.namespace))

    def end_waits(self, number: int) -> None:
        self._delete("run_waits", f"{_WAITS} AND kind != {WaitKind.VALUE}", number)

    def remove_kinds(self, number: int, *kinds: WaitKind | Mark) -> None:
        found = self._select("run_waits", f"WHERE run = ? AND kind IN ({', '.join(map(str, kinds))})", number)
        for kind in sorted({row[1] for row in found}):
            self._delete("run_waits", "run = ? AND kind = ?", number, kind)

    def add_condition(self, run: RunRecord, text: str) -> None:
        self._delete("run_waits", _CONDITION, run.number, *_names_of(text))
        self._put("run_waits", (run.number, int(WaitKind.VALUE), text, run.namespace))
        self.new_conditions.add((run.namespace, text))

    def mark_met(self, run: RunRecord, text: str, time_unix_ms: int) -> None:
        self.remove_wait(run.number, Wait(WaitKind.VALUE, text))
        self._put("run_waits", (run.number, int(Mark.MET), f"{_names_of(text)[0]},{time_unix_ms}", run.namespace))

    def met_unix_ms(self, number: int, text: str) -> int:
        """Return when a condition of a run was met, or 0."""
        found = self._select("run_waits", f"WHERE {_CONDITION}", number, *_names_of(text))
        return next((int(name.rpartition(",")[2]) for _, kind, name, _ in found if kind == Mark.MET), 0)

    def all_conditions(self) -> Sequence[Sequence[Any]]:
        """Return the namespace and the text of each condition that runs wait for."""
        query = f"SELECT DISTINCT namespace, name FROM run_waits WHERE kind = {WaitKind.VALUE}"
        return self._sql.rows(query) if self.exist else []

    def conditions(self, namespace: str, prefix: str) -> Sequence[Sequence[Any]]:
        """Return the texts of the conditions with a prefix, each with the number of its runs."""
        which = f"namespace = ? AND kind = {WaitKind.VALUE} AND name > ? AND name < ?"
        query = f"SELECT name, count(*) FROM run_waits WHERE {which} GROUP BY name ORDER BY name"
        return self._sql.rows(query, (namespace, prefix, prefix + AFTER_ANY_NAME))

    def remove_wait(self, number: int, wait: Wait) -> None:
        self._delete("run_waits", "run = ? AND kind = ? AND name = ?", number, int(wait.kind), wait.name)

    def waiting_for(self, namespace: str, wait: Wait, limit: int) -> Sequence[RunRecord]:
        numbers = "SELECT run FROM run_waits WHERE namespace = ? AND kind = ? AND name = ? ORDER BY run LIMIT ?"
        return self._runs(f"WHERE number IN ({numbers}) ORDER BY number", namespace, int(wait.kind), wait.name, limit)

    # Marks.

    def mark(self, number: int, kind: Mark) -> Sequence[int]:
        rows = self._select("run_waits", "WHERE run = ? AND kind = ? ORDER BY name", number, int(kind))
        return [int(each) for row in rows for each in row[2].split()]

    def marked(self, target: Target, kind: Mark) -> Sequence[int]:
        which = f"WHERE run IN (SELECT number FROM runs WHERE {_AGENT}) AND kind = ? ORDER BY run"
        return [row[0] for row in self._select("run_waits", which, *target[:2], int(kind))]

    def add_collected(self, run: RunRecord, children: Sequence[int], until: str) -> None:
        self._flush()
        self._delete("run_waits", f"run = ? AND kind = {Mark.COLLECTS} AND {_IS_COLLECTED}", run.number)
        name = f" {' '.join(map(str, children))} |{until}"
        self._put("run_waits", (run.number, int(Mark.COLLECTS), name, run.namespace))

    def collectors(self, target: Target) -> Sequence[RunRecord]:
        self._flush()
        numbers = f"""SELECT run FROM runs AS child CROSS JOIN run_waits ON run = parent AND kind = {Mark.COLLECTS}
            WHERE child.namespace = ? AND child.agent = ? AND child.status >= 4
            AND instr(name, ' ' || child.number || ' ') AND NOT {_IS_COLLECTED}"""
        return self._runs(f"WHERE number IN ({numbers}) ORDER BY number", *target[:2])

    def save_mark(self, run: RunRecord, kind: Mark, numbers: Sequence[int]) -> None:
        if self.mark(run.number, kind):  # Even a deletion of nothing would change the digest of an older entry.
            self._delete("run_waits", "run = ? AND kind = ?", run.number, int(kind))
        if numbers:
            self._put("run_waits", (run.number, int(kind), " ".join(map(str, numbers)), run.namespace))

    def link_to_ancestor(self, run: RunRecord) -> None:
        if not self._linked_from(run.namespace, run.number):
            above = run.parent if self.run_numbered(run.parent) else self._linked_from(run.namespace, run.parent)
            if above:
                self._link(run.namespace, above, run.number)

    def linked_descendants(self, number: int, after: int, upto: int, limit: int) -> Sequence[int]:
        which = f"WHERE run = ? AND {_LINKS} AND name > ? AND name <= ? ORDER BY name LIMIT ?"
        return [
            int(row[2]) for row in self._select("run_waits", which, number, _sortable(after), _sortable(upto), limit)
        ]

    def _link(self, namespace: str, above: int, number: int) -> None:
        self._put("run_waits", (above, int(Mark.DESCENDANT), _sortable(number), namespace))

    def _linked_from(self, namespace: str, number: int) -> int:
        which = f"WHERE namespace = ? AND {_LINKS} AND name = ? ORDER BY run LIMIT 1"
        return next((int(row[0]) for row in self._select("run_waits", which, namespace, _sortable(number))), 0)

    def _pass_links_up(self, namespace: str, number: int) -> None:
        """Keep the descendants of a run that is being removed within the reach of its ancestors."""
        if above := self._linked_from(namespace, number):
            for below in self.mark(number, Mark.DESCENDANT):
                self._link(namespace, above, below)
            if not self.unended_children(number, 0, MAX_INTEGER, 1):
                self._delete("run_waits", f"run = ? AND {_LINKS} AND name = ?", above, _sortable(number))

    # Budgets.

    def budget(self, number: int) -> Budget | None:
        rows = self._select("budgets", "WHERE number = ?", number) if self.may_have_budgets else ()
        return next(map(Budget._make, rows), None)

    def budgeted_runs(self, target: Target) -> Sequence[int]:
        query = f"SELECT number FROM runs WHERE {_AGENT} AND {_HAS_BUDGET} ORDER BY number"
        return [row[0] for row in self._sql.rows(query, target[:2])] if self.may_have_budgets else ()

    def save_budget(self, budget: Budget) -> None:
        self.index_by_workflow()
        self._put("budgets", [int(each) if isinstance(each, int) else each for each in budget])
        self.may_have_budgets = True

    def remove_budget(self, number: int) -> None:
        if self.budget(number) is not None:  # As in `save_mark`.
            self._delete("budgets", "number = ?", number)

    # Output.

    def output(self, number: int, after_seq: int, limit: int, max_bytes: int) -> list[tuple[int, OutputEvent]]:
        """Return the next events with their numbers. The last one may pass `max_bytes`."""
        found = []
        query = "SELECT * FROM run_output WHERE run = ? AND seq > ? ORDER BY seq LIMIT ?"
        with closing(self._sql.each(query, (number, after_seq, limit))) as rows:
            for row in rows:
                _, seq, kind, step, attempt, value = checked_row(self._sql, "run_output", row)
                found.append((seq, OutputEvent(OutputKind(kind), step, attempt, value)))
                if (max_bytes := max_bytes - len(value)) < 0:
                    break
        return found

    def add_output(self, number: int, seq: int, event: OutputEvent) -> None:
        self._put("run_output", (number, seq, int(event.kind), *event[1:]))

    def add_usage(self, target: Target, workflow: str, time_unix_ms: int, figures: Mapping[str, float]) -> None:
        self.index_by_workflow()
        key = (time_unix_ms - time_unix_ms % MINUTE_MS, target.namespace, target.agent, workflow)
        rows = self._select("usage", f"WHERE ({_USAGE_KEY}) = (?, ?, ?, ?)", *key)
        if not rows:  # Each new row removes a few expired ones, so no command removes many rows.
            oldest = f"WHERE minute_unix_ms < ? ORDER BY {_USAGE_KEY} LIMIT 8"
            for row in self._select("usage", oldest, key[0] - USAGE_KEPT_MS):
                self._delete("usage", f"({_USAGE_KEY}) = (?, ?, ?, ?)", *row[:4])
        self._put("usage", (*key, summed(rows[0][4] if rows else b"{}", figures)))

    def erase_usage(self, target: Target) -> None:
        if self._is_indexed:
            self._delete("usage", _AGENT, target.namespace, target.agent)

    def has_output(self, number: int, step: str, kind: OutputKind) -> bool:
        query = "SELECT 1 FROM run_output WHERE run = ? AND step = ? AND kind = ? LIMIT 1"
        return bool(self._number(query, number, step, int(kind)))

    def remove_output(self, number: int, step: str | None = None) -> None:
        if step is None:
            self._delete("run_output", "run = ?", number)
        else:
            self._delete("run_output", "run = ? AND step = ? AND kind = ?", number, step, int(OutputKind.VALUE))

    # Inboxes.

    def message(self, target: Target, key: str) -> Message | None:
        return self._message(f"WHERE {_AGENT} AND key = ?", *target[:2], key)

    def first_message(self, target: Target) -> Message | None:
        return self.taken_by(target, "")

    def count_messages(self, target: Target) -> int:
        return self._number(f"SELECT count(*) FROM messages WHERE {_AGENT} AND taker = ''", *target[:2])

    def taken_by(self, target: Target, taker: str) -> Message | None:
        which = f"INDEXED BY messages_by_taker WHERE {_AGENT} AND taker = ? ORDER BY number LIMIT 1"
        return self._message(which, *target[:2], taker)

    def taken(self, before_unix_ms: int, limit: int) -> Sequence[Message]:
        which = "WHERE taken_unix_ms > 0 AND taken_unix_ms < ? ORDER BY taken_unix_ms, number LIMIT ?"
        return [Message(*row) for row in self._select("messages", which, before_unix_ms, limit)]

    def save_message(self, message: Message) -> None:
        self._put("messages", message)
        self._note(Target(message.namespace, message.agent))

    def remove_message(self, message: Message) -> None:
        self._delete("messages", "number = ?", message.number)

    # Schedules.

    def schedule(self, target: Target, name: str) -> Schedule | None:
        return next(iter(self._schedules(f"WHERE {_AGENT} AND name = ?", *target[:2], name)), None)

    def count_schedules(self, target: Target) -> int:
        return self._number(f"SELECT count(*) FROM schedules WHERE {_AGENT}", *target[:2])

    def schedules(self, namespace: str, prefix: str, after: tuple[str, str], limit: int) -> Sequence[Schedule]:
        """Return the schedules after an agent and a name, in that order."""
        which = (
            "WHERE namespace = ? AND agent >= ? AND agent < ? AND (agent, name) > (?, ?) ORDER BY agent, name LIMIT ?"
        )
        return self._schedules(which, namespace, max(prefix, after[0]), prefix + AFTER_ANY_NAME, *after, limit)

    def due_schedules(self, work: Work, until_unix_ms: int, limit: int) -> Sequence[Schedule]:
        """Return the schedules that are due until a time, the earliest first."""
        due = self._due(DUE_SCHEDULES, work, until_unix_ms, limit)
        return [each for _, number in due for each in self._schedules("WHERE number = ?", number)]

    def save_schedule(self, schedule: Schedule) -> None:
        self._put("schedules", schedule)
        self._due_rows.note(DUE_SCHEDULES, schedule, schedule.due_unix_ms)
        self._note(Target(schedule.namespace, schedule.agent), [WorkerNews(schedule.workflow, is_for_all=True)])

    def remove_schedule(self, schedule: Schedule) -> None:
        self._delete("schedules", "number = ?", schedule.number)
        self.remove_budget(schedule.number)

    def _due(self, kind: Timed, work: Work, until_unix_ms: int, limit: int) -> list[tuple[int, int]]:
        """Return the times and numbers of the first rows that a worker can take until a time."""
        if not (self.exist and limit):
            return []
        found, agents = list[tuple[int, int]](), work._replace(workflows=())
        for workflow in dict.fromkeys(work.workflows):
            found += self._repeated(self._due_rows.first, kind, agents, workflow, until_unix_ms, limit)
        return sorted(found)[:limit]

    def _repeated(self, query: Callable[..., T], *arguments: object) -> T:
        """Run a query, unless no row has changed since its last answer. Workers and steps ask the same many times."""
        if self._answered_at != self._sql.changed_rows or len(self._answers) >= _ANSWERS_KEPT:
            self._answers.clear()
            self._answered_at = self._sql.changed_rows
        if (key := (query, arguments)) not in self._answers:
            self._answers[key] = query(*arguments)
        return cast("T", self._answers[key])

    def _runs(self, which: str, *values: Value) -> list[RunRecord]:
        numbers = self._repeated(self._sql.rows, f"SELECT number FROM runs {which}", values) if self.exist else ()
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

    def _message(self, which: str, *values: Value) -> Message | None:
        return next(map(Message._make, self._select("messages", which, *values)), None)

    def _schedules(self, which: str, *values: Value) -> list[Schedule]:
        return [Schedule(*row) for row in self._select("schedules", which, *values)]

    def _select(self, table: str, which: str, *values: Value) -> list[list[Any]]:
        """Return rows without their checksums, which are verified."""
        rows = self._sql.rows(f"SELECT * FROM {table} {which}", values) if self.exist else ()
        return [checked_row(self._sql, table, row) for row in rows]

    def _number(self, query: str, *values: Value) -> int:
        row = self._repeated(self._sql.row, query, values) if self.exist else None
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


def _names_of(condition: str) -> tuple[str, str]:
    """Return the bounds of the names that differ from the text of a condition only in its last field."""
    prefix = condition.rpartition(",")[0]
    return prefix, prefix + AFTER_ANY_NAME


def pause_workflows(sql: SqliteConnection) -> None:
    """Keep the runs and schedules of a restored database from starting. They may have finished long ago."""
    tables = SqlWorkflowTables(sql, lambda: None)
    tables.reset()
    if tables.exist:
        tables.set_paused(is_paused=True)


def _sortable(number: int) -> str:
    return f"{number:016}"
