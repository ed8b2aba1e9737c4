"""Queries for overviews: the leases, questions and newest steps of many agents, and the agents that have changed.

The metrics get their numbers of runs here too. Each query reads a limited number of rows. Checksums are verified only
of the rows whose content is returned to clients.
"""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections.abc import Collection, Generator, Iterator
from typing import Final, NamedTuple

import orjson

from tallystick._model.step_names import BOOKKEEPING
from tallystick_node.core import limits as core_limits
from tallystick_node.core.leases import LeaseRecord
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.steps import StepStatus
from tallystick_node.core.types import LogRecord
from tallystick_node.core.workflows.records import RunStatus
from tallystick_node.storage import limits
from tallystick_node.storage.pages import AFTER_ANY_NAME, NameRange
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.ancestry import own_mutation
from tallystick_node.storage.state.leases import LEASE_SELECT, lease_of
from tallystick_node.storage.state.logs import LOG_SELECT, log_of

LONG_LOG: Final = "?"
"""In place of the newest step of a log whose steps must be searched in batches, by `newest_step`."""

_SHORT_LOG_MUTATIONS: Final = 128
_STEP: Final = f"iif(status = {StepStatus.COMPLETED} AND name GLOB 'run::*.ended', NULL, status || name)"
_STEP_END: Final = f"SELECT ended_seq FROM steps WHERE log = ? AND name = ? AND status = {StepStatus.COMPLETED}"
_BOOKKEEPING: Final = f"run::{'?' * 16}:{'?' * 8}:{BOOKKEEPING}*"
_WITH_STATUS: Final = "FROM runs INDEXED BY runs_by_status WHERE status = ?"
_NAMED: Final = "IN (SELECT value FROM json_each(?))"

# 0 if the lease was that of a run which has not failed. The search ends at the newest run, unless others are queued.
_FAILED_RUN: Final = f"""
    CASE WHEN e.change IS NOT NULL THEN (SELECT iif(status = {RunStatus.FAILED.value}, number, 0) FROM (
        SELECT number, status, epoch FROM runs INDEXED BY runs_by_agent WHERE namespace = l.namespace
            AND agent = l.agent ORDER BY number DESC LIMIT {core_limits.QUEUED_RUNS}) WHERE epoch = e.epoch) END"""

# A lease outlives its agent, so one that ended before a log's first mutation says nothing about that log.
_LOGS: Final = f"""
    SELECT l.agent, l.number,
        CASE WHEN e.change = 3 THEN e.position > coalesce(
            (SELECT position FROM events WHERE kind = 1 AND log = l.number AND seq = 1), 0) END,
        CASE WHEN e.change IS NULL THEN NULL WHEN l.seq > {_SHORT_LOG_MUTATIONS} THEN '{LONG_LOG}' ELSE
            (SELECT {_STEP} FROM (SELECT status, name, max(begun_seq) FROM steps WHERE log = l.number)) END,
        {_FAILED_RUN}
    FROM logs AS l LEFT JOIN leases AS e
        ON e.namespace = l.namespace AND e.agent = l.agent AND e.branch = 'main' AND e.change IN (2, 3)
    WHERE l.namespace = ? AND l.branch = 'main' AND l.agent"""

_CHANGED: Final = """
    SELECT l.agent FROM (SELECT DISTINCT log FROM events WHERE position > ?2 AND position <= ?3) AS e
        CROSS JOIN logs AS l ON l.number = e.log WHERE l.namespace = ?1
    UNION SELECT agent FROM deletions WHERE position > ?2 AND position <= ?3 AND +namespace = ?1"""


class EndedLease(NamedTuple):
    """An agent whose lease of `main` has expired, or was released without `is_done` after a step or by a failed run.

    A run of a workflow that releases its lease and has not failed has ended or will continue, so it doesn't count.

    Attributes:
        log: number of its log.
        newest_step: the digit of its status followed by its name, or `LONG_LOG`. None if it has no step, or if the
            newest one is the end of a run.
        failed_run: the number of the workflow's run that had the lease and has failed, or 0.
    """

    log: int
    has_expired: bool
    newest_step: str | None
    failed_run: int = 0


class ActivityQueries:
    """Queries for overviews, on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection) -> None:
        self._sql = sql

    def agents_in(self, namespace: str, names: NameRange, limit: int) -> dict[str, EndedLease | None]:
        """Return the first agents of a range that have a log, by name."""
        return self._agents(f"{_LOGS} >= ? AND l.agent < ? ORDER BY l.agent LIMIT ?", (namespace, *names, limit))

    def agents(self, namespace: str, names: Collection[str]) -> dict[str, EndedLease | None]:
        """Return those of these agents that have a log."""
        return self._agents(f"{_LOGS} {_NAMED}", (namespace, _json(names)))

    def _agents(self, query: str, values: tuple[str | int, ...]) -> dict[str, EndedLease | None]:
        return {
            name: EndedLease(log, bool(has_expired), step, failed or 0)
            if has_expired or failed or (step and failed is None)
            else None
            for name, log, has_expired, step, failed in self._sql.rows(query, values)
        }

    def count_unended_runs(self) -> Generator[None, None, dict[RunStatus, int]]:
        """Count the runs of all namespaces that have not ended, by status. Yields between batches."""
        counts = dict.fromkeys((status for status in RunStatus if not status.has_ended), 0)
        query = f"SELECT namespace {_WITH_STATUS} AND namespace > ? ORDER BY namespace LIMIT 1"
        for status in counts:
            namespace = ""
            while (row := self._sql.row(query, (status.value, namespace))) is not None:
                namespace = row[0]
                counts[status] += yield from self._count_runs(status, namespace)
        return counts

    def _count_runs(self, status: RunStatus, namespace: str) -> Generator[None, None, int]:
        """Each namespace is counted by itself, since SQLite cannot seek to a namespace and a number at once."""
        batch = f"SELECT number {_WITH_STATUS} AND namespace = ? AND number > ? ORDER BY number LIMIT ?"
        total, after, size = 0, 0, limits.RUNS_COUNTED_AT_ONCE
        while True:
            query = f"SELECT count(*), max(number) FROM ({batch})"
            count, after = self._sql.rows(query, (status.value, namespace, after, size))[0]
            total += int(count)
            yield
            if count < size:
                return total

    def newest_step(self, log: int, *, with_bookkeeping: bool = True) -> Generator[None, None, str | None]:
        """Return `EndedLease.newest_step` of a log of any length. Yields between batches."""
        newest: tuple[int, str | None] = (0, None)
        for after, last in step_batches(self._sql, log):
            seq, step = self._sql.rows(
                f"SELECT seq, {_STEP} FROM (SELECT max(begun_seq) AS seq, status, name FROM steps"
                " WHERE log = ? AND name > ? AND name <= ? AND (? OR name NOT GLOB ?))",
                (log, after, last, with_bookkeeping, _BOOKKEEPING),
            )[0]
            if seq is not None and seq > newest[0]:
                newest = seq, step
            if last != AFTER_ANY_NAME:
                yield
        return newest[1]

    def logs(self, namespace: str, names: Collection[str]) -> dict[str, LogRecord]:
        """Return the `main` logs of those of these agents that have one."""
        query = f"{LOG_SELECT} WHERE namespace = ? AND agent {_NAMED} AND branch = 'main'"
        logs = [log_of(self._sql, row).record for row in self._sql.rows(query, (namespace, _json(names)))]
        return {log.target.agent: log for log in logs}

    def first_mutation(self, log: LogRecord) -> MutationEvent | None:
        """Return the first mutation of a log, or None if it was removed."""
        return own_mutation(self._sql, log, 1)

    def step_end(self, log: LogRecord, name: str) -> MutationEvent | None:
        """Return the mutation that completed a step, or None if there is none any more."""
        row = self._sql.row(_STEP_END, (log.number, name))
        return None if row is None else own_mutation(self._sql, log, row[0])

    def holding_names(self, namespace: str, after: str, limit: int) -> list[str]:
        """Return the first names after `after` for which a lease is held."""
        rows = self._sql.rows(
            "SELECT DISTINCT agent FROM leases INDEXED BY held_leases WHERE change = 1 AND namespace = ? AND agent > ?"
            " ORDER BY agent LIMIT ?",
            (namespace, after, limit),
        )
        return [name for (name,) in rows]

    def held_leases(self, namespace: str, names: Collection[str]) -> list[LeaseRecord]:
        """Return the leases that are held on the branches of these agents."""
        query = f"{LEASE_SELECT} WHERE change = 1 AND namespace = ? AND agent {_NAMED}"
        return [lease_of(self._sql, row) for row in self._sql.rows(query, (namespace, _json(names)))]

    def changed(self, namespace: str, after: int, upto: int) -> set[str]:
        """Return the names whose log or lease has an event after a global position, up to another."""
        names = {name for (name,) in self._sql.rows(_CHANGED, (namespace, after, upto))}
        query = "SELECT body FROM events WHERE position > ? AND position <= ? AND kind = 6"
        leases = [orjson.loads(body) for (body,) in self._sql.rows(query, (after, upto))]
        return names | {lease[2] for lease in leases if lease[1] == namespace}


def step_batches(sql: SqliteConnection, log: int) -> Iterator[tuple[str, str]]:
    """Divide the steps of a log, which have no index by seq, into batches: the names after one, up to another."""
    after = ""
    while after != AFTER_ANY_NAME:
        row = sql.row(
            "SELECT name FROM steps WHERE log = ? AND name > ? ORDER BY name LIMIT 1 OFFSET ?",
            (log, after, limits.SCAN_BATCH_ROWS - 1),
        )
        last = AFTER_ANY_NAME if row is None else row[0]
        yield after, last
        after = last


def _json(names: Collection[str]) -> str:
    return orjson.dumps([*names]).decode()
