"""Reads and writes runs, and joins the other parts of the tables of `workflow_schema`."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import product
from typing import Final

from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import (
    Cancel,
    Mark,
    PendingCancel,
    Reach,
    RunRecord,
    RunStatus,
    Text,
    WaitKind,
    Work,
)
from tallystick_node.storage.checksums import row_sum
from tallystick_node.storage.limits import COUNTED_WORKFLOWS
from tallystick_node.storage.sqlite import MAX_INTEGER, SqliteConnection, Value
from tallystick_node.storage.state.budgets import HAS_BUDGET, Budgets
from tallystick_node.storage.state.inboxes import Inboxes
from tallystick_node.storage.state.run_listings import RunListings
from tallystick_node.storage.state.run_output import RunOutput
from tallystick_node.storage.state.run_tags import OWNED_TAG_TABLES
from tallystick_node.storage.state.run_waits import LINKS, RunWaits
from tallystick_node.storage.state.schedules import Schedules
from tallystick_node.storage.state.timers_and_queued_runs import DueWork
from tallystick_node.storage.state.workflow_rows import AGENT, IN_QUEUE, QUEUE_ORDER, WorkerNews
from tallystick_node.storage.state.workflow_schema import (
    HAS_ENDED,
    HAS_NOT_ENDED,
    IS_RUNNING,
    TABLES_OF_AGENTS,
    TABLES_OF_RUNS,
)

_OF_HOLDER: Final = f"INDEXED BY runs_by_holder WHERE {IS_RUNNING} AND holder = ?"
_OPEN_CHILD: Final = f"""SELECT 1 FROM runs AS child INDEXED BY runs_by_parent
    WHERE child.{HAS_NOT_ENDED} AND child.parent > 0 AND child.parent"""
_HAS_DESCENDANTS: Final = f"""EXISTS ({_OPEN_CHILD} = runs.number) OR EXISTS (
    SELECT 1 FROM run_waits WHERE run = runs.number AND {LINKS} AND (
        EXISTS (SELECT 1 FROM runs AS below WHERE below.number = CAST(name AS INTEGER))
        OR EXISTS ({_OPEN_CHILD} = CAST(name AS INTEGER))))"""
_OF_EARLIER_LINK: Final = f"""SELECT 1 FROM run_waits WHERE run = runs.parent AND kind = {Mark.LINK}
    AND runs.number <= CAST(name AS INTEGER)"""
_IS_NEEDED: Final = f"""CASE WHEN parent > 0
    THEN EXISTS (SELECT 1 FROM runs AS above WHERE above.number = runs.parent
            AND above.status NOT IN ({RunStatus.DONE}, {RunStatus.CANCELLED}))
        AND NOT EXISTS ({_OF_EARLIER_LINK})
    ELSE {_HAS_DESCENDANTS} END"""


class SqlWorkflowTables(Schedules, Budgets, RunWaits, DueWork, Inboxes, RunListings, RunOutput):
    """SQLite implementation of `tallystick_node.core.workflows.records.WorkflowTables`, and the queries of the API."""

    def run(self, target: Target, run_id: str) -> RunRecord | None:
        names = (target.namespace, target.agent, run_id)
        if (run := self._records_by_id.get(names)) is not None:
            return run
        rows = self._sql.look_up(f"SELECT number FROM runs WHERE {AGENT} AND id = ?", names)
        return self._indexed(rows[0][0]) if rows else None

    def run_with_token(self, token: str) -> RunRecord | None:
        buffered = [run for run in self.buffered.runs.values() if run.token == token]
        return min([*self._stored_runs("WHERE token = ?", token), *buffered], default=None)

    def newest_like(self, target: Target, fingerprint: bytes, due_unix_ms: int | None = None) -> RunRecord | None:
        like = "fingerprint = ? AND (has_turn OR NOT has_timer OR due_unix_ms <= ?)"
        values = (*target[:2], fingerprint, MAX_INTEGER if due_unix_ms is None else due_unix_ms)
        unended = self._run(f"{IN_QUEUE} AND {like} ORDER BY number LIMIT 1", *values)
        newest = f"INDEXED BY runs_by_arguments WHERE {AGENT} AND {like} ORDER BY number DESC LIMIT 1"
        return unended or self._run(newest, *values)

    def unended(self, target: Target, limit: int) -> Sequence[RunRecord]:
        if (queue := self._short_queue(target)) is not None:
            return queue[:limit]
        return self._runs(f"{IN_QUEUE} {QUEUE_ORDER} LIMIT ?", *target[:2], limit)

    def fruitless_run(self, target: Target) -> RunRecord | None:
        for run in self.unended(target, 1):
            if run.fruitless and run.status is RunStatus.RUNNING:
                return run
        return None

    def has_runs(self, target: Target) -> bool:
        return bool(self._number(f"SELECT 1 FROM runs WHERE {AGENT} LIMIT 1", *target[:2]))

    def count_unended(self, target: Target) -> int:
        if (queue := self._short_queue(target)) is not None:
            return len(queue)
        return self._number(f"SELECT count(*) FROM runs {IN_QUEUE}", *target[:2])

    def last_due_unix_ms(self, target: Target) -> int:
        if (queue := self._short_queue(target)) is not None:
            return max([run.due_unix_ms for run in queue if not (run.has_turn or run.has_timer)], default=0)
        which = f"{IN_QUEUE} AND has_turn = 0 AND has_timer = 0"
        return self._number(f"SELECT due_unix_ms FROM runs {which} ORDER BY due_unix_ms DESC LIMIT 1", *target[:2])

    def ready_of(self, target: Target) -> RunRecord | None:
        if (queue := self._short_queue(target)) is not None:
            return min([run for run in queue if run.ready_unix_ms], default=None)
        return self._run(
            f"INDEXED BY runs_ready_by_agent WHERE {AGENT} AND has_timer IN (0, 1) AND ready_unix_ms > 0", *target[:2]
        )

    def claimed(self, work: Work, holder: str, claim: str) -> Sequence[RunRecord]:
        return [run for run in self._running(holder, "AND claim = ?", claim) if run.claim == claim and work.covers(run)]

    def cancelled_of(self, work: Work, holder: str) -> Sequence[RunRecord]:
        """Return the runs that a worker executes and that are to be cancelled."""
        return [run for run in self._running(holder, "AND cancel > 0") if run.cancel and work.covers(run)]

    def recovered_of(self, work: Work, holder: str) -> Sequence[RunRecord]:
        return [run for run in self._running(holder, "AND fruitless > 0") if run.fruitless and work.covers(run)]

    def running_of(self, holder: str) -> Sequence[RunRecord]:
        """Return the runs that a worker executes."""
        return self._running(holder, "")

    def is_busy(self, holder: str) -> bool:
        return bool(self._number(f"SELECT 1 FROM runs {_OF_HOLDER} LIMIT 1", holder))

    def _running(self, holder: str, which: str, *values: Value) -> list[RunRecord]:
        """Return a worker's stored runs that meet a condition, and all its buffered ones, by number."""
        buffered = [
            run for run in self.buffered.unended.values() if run.status is RunStatus.RUNNING and run.holder == holder
        ]
        return sorted(self._stored_runs(f"{_OF_HOLDER} {which}", holder, *values) + buffered)

    def note_lost_worker(self, run: RunRecord, *, has_expired: bool) -> None:
        self.lost_workers.append((run, has_expired))

    def note_end(self, run: RunRecord, status: RunStatus) -> None:
        name = run.namespace, run.workflow
        self.ends[name] = self.ends.pop(name) if name in self.ends else Counter()
        self.ends[name][status] += 1
        if len(self.ends) > COUNTED_WORKFLOWS:
            del self.ends[next(iter(self.ends))]

    def holders(self, namespace: str, limit: int) -> Sequence[str]:
        """Return the workers that execute runs."""
        query = f"""SELECT holder, count(*) FROM runs INDEXED BY runs_by_holder WHERE {IS_RUNNING} AND namespace = ?
            GROUP BY holder LIMIT ?"""
        rows = self._repeated(self._sql.look_up, query, (namespace, limit + len(self.buffered.stored)))
        counts = dict[str, int](rows)
        for runs, added in ((self.buffered.stored, -1), (self.buffered.unended, 1)):
            for run in runs.values():
                if run.status is RunStatus.RUNNING and run.namespace == namespace:
                    counts[run.holder] = counts.get(run.holder, 0) + added
        return sorted([holder for holder, count in counts.items() if count > 0])[:limit]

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
                which += f" NOT ({HAS_BUDGET} AND ({_HAS_DESCENDANTS})) AND"
        order = "ORDER BY ended_unix_ms, number LIMIT ?"
        return self._runs(f"INDEXED BY {which} {HAS_ENDED} AND ended_unix_ms < ? {order}", before_unix_ms, limit)

    def save_run(self, run: RunRecord) -> None:
        before = self._buffer_run(run)
        is_for_all = bool(run.cancel or (before and before.cancel) or (run.has_timer and run.ready_unix_ms))
        is_news = is_for_all or before is None or before.ready_unix_ms or run.ready_unix_ms
        self._note(run.target, [WorkerNews(run.workflow, is_for_all)] if is_news else ())

    def remove_run(self, run: RunRecord) -> None:
        self._pass_links_up(run.namespace, run.number)
        for table in TABLES_OF_RUNS:
            self._delete(table, "run = ?", run.number)
        self._delete("runs", "number = ?", run.number)
        self.remove_budget(run.number)
        self._remove_tags(run)
        self._forget(run.number)
        self._note(run.target)

    def remove_agent(self, target: Target) -> Sequence[int]:
        names = target[:2]
        if not any(self._number(f"SELECT 1 FROM {table} WHERE {AGENT} LIMIT 1", *names) for table in TABLES_OF_AGENTS):
            return ()
        waits = f"run_waits WHERE namespace = runs.namespace AND kind = {WaitKind.RUN} AND name = CAST(number AS TEXT)"
        query = f"SELECT number FROM runs {IN_QUEUE} AND EXISTS (SELECT 1 FROM {waits}) ORDER BY number"
        awaited = [row[0] for row in self._sql.rows(query, names)]
        has_links = f"EXISTS (SELECT 1 FROM run_waits WHERE run = number AND {LINKS})"
        for (number,) in self._sql.rows(
            f"SELECT number FROM runs WHERE {AGENT} AND {has_links} ORDER BY number", names
        ):
            self._pass_links_up(target.namespace, number)
        for table in TABLES_OF_RUNS:
            self._delete(table, f"run IN (SELECT number FROM runs WHERE {AGENT})", *names)
        for table, owners in product(OWNED_TAG_TABLES, ("runs", "schedules")):
            which = f"number IN (SELECT number FROM {owners} WHERE {AGENT})"
            if self._select(table, f"WHERE {which} LIMIT 1", *names):  # As in `_remove_tags`.
                self._delete(table, which, *names)
        for (number,) in self._sql.rows(f"SELECT number FROM runs WHERE {AGENT}", names):
            self._forget(number)
        self._queues.pop(names, None)
        for table in ("runs", "schedules") if self.may_have_budgets else ():
            for (number,) in self._sql.rows(f"SELECT number FROM {table} WHERE {AGENT} ORDER BY number", names):
                self.remove_budget(number)
        for table in TABLES_OF_AGENTS:
            self._delete(table, AGENT, *names)
        self._note(target)
        return awaited

    def count_rows(self, target: Target, limit: int) -> int:
        tables = [
            *(f"{table} WHERE {AGENT}" for table in TABLES_OF_AGENTS),
            f"runs CROSS JOIN run_output ON run = number WHERE {AGENT}",
        ]
        count = 0
        for table in tables:
            if count < limit:
                count += self._number(
                    f"SELECT count(*) FROM (SELECT 1 FROM {table} LIMIT ?)", *target[:2], limit - count
                )
        return count

    def keys_of(self, target: Target, limit: int) -> Sequence[str]:
        runs = self._runs(f"INDEXED BY runs_by_agent WHERE {AGENT} ORDER BY number DESC LIMIT ?", *target[:2], limit)
        query = f"SELECT key FROM messages WHERE {AGENT} ORDER BY number DESC LIMIT ?"
        keys = [row[0] for row in self._sql.rows(query, (*target[:2], limit))]
        return [*keys, *(key for run in runs for key in (run.id, run.continued_by) if key)]

    def add_release(self, target: Target, time_unix_ms: int) -> None:
        # These rows outlive their agent, which can be erased after its deletion. They go once their payloads have.
        oldest = "SELECT coalesce(min(touched_unix_ms), ?2) FROM payloads WHERE refs = 0 AND namespace = ?1"
        self._delete(
            "payload_releases", f"namespace = ?1 AND time_unix_ms < ({oldest})", target.namespace, time_unix_ms
        )
        self._put("payload_releases", (target.namespace, time_unix_ms, target.agent))

    def text(self, number: int, which: Text) -> bytes:
        buffered = self.buffered
        if (row := buffered.texts.get((number, which))) is not None:
            return row[2]
        if number in buffered.runs and number not in buffered.stored:
            return b""
        rows = self._look_up("run_texts", "WHERE run = ? AND which = ?", number, int(which))
        return bytes(rows[0][2]) if rows else b""

    def save_text(self, number: int, which: Text, text: bytes) -> None:
        row, buffered = (number, int(which), text), self._to_buffer()
        buffered.texts[number, which] = (*row, self._record_change("run_texts", row_sum(*row)))
        buffered.text_bytes += len(text)


def pause_workflows(sql: SqliteConnection) -> None:
    """Keep the runs and schedules of a restored database from starting. They may have finished long ago."""
    tables = SqlWorkflowTables(sql, lambda: None)
    tables.reset()
    if tables.exist:
        tables.set_paused(is_paused=True)
