"""Figures about many runs, for the metrics and the console: the backlog, the load of workers, and usage.

The generators yield between batches of rows, so that the node can serve other calls.
"""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator
from itertools import chain
from typing import Any, Final

import orjson
from msgspec import Struct

from tallystick._model.question_names import is_hold
from tallystick_node.core.workflows import lineage
from tallystick_node.core.workflows.records import WaitKind
from tallystick_node.storage import limits
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import MAX_INTEGER, SqliteConnection, Value
from tallystick_node.storage.state.run_output import MINUTE_MS
from tallystick_node.storage.state.workflow_schema import IS_RUNNING
from tallystick_node.storage.state.workflows import SqlWorkflowTables

_READY: Final = "runs INDEXED BY runs_ready WHERE ready_unix_ms > 0"
_RUNNING: Final = f"runs INDEXED BY runs_by_holder WHERE {IS_RUNNING}"
_SCHEDULES: Final = "schedules INDEXED BY schedules_due WHERE TRUE"
_KEPT: Final = "runs INDEXED BY runs_by_workflow WHERE TRUE"


class Backlog(Struct):
    """The runs and due schedules of a workflow that only lack a worker. `agent` is that of the oldest."""

    ready: int = 0
    age_ms: int = 0
    agent: str = ""


class RunFigures:
    """Queries on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, runs: SqlWorkflowTables) -> None:
        self._sql, self._runs = sql, runs

    def backlogs(
        self, now_unix_ms: int, namespace: str = "", prefix: str = "", agent: str = ""
    ) -> Generator[None, None, dict[tuple[str, str], Backlog]]:
        """Return the backlogs by namespace and workflow, including the empty ones. An empty filter selects all."""
        found: dict[tuple[str, str], Backlog] = {}
        sources = (_READY, _SCHEDULES, _KEPT)
        for name in chain.from_iterable(self._workflows(each, namespace) for each in sources):
            if len(found) == limits.COUNTED_WORKFLOWS:
                break
            if name not in found:
                found[name] = yield from self._backlog(name, now_unix_ms, _agents(prefix, agent))
        return found

    def _workflows(self, source: str, only: str) -> Iterator[tuple[str, str]]:
        for namespace in [only] if only else self._distinct("namespace", source):
            for workflow in self._distinct("workflow", f"{source} AND namespace = ?", namespace):
                yield namespace, workflow

    def _backlog(
        self, name: tuple[str, str], now_unix_ms: int, agents: tuple[str, str]
    ) -> Generator[None, None, Backlog]:
        found = Backlog()
        kinds = (
            (f"{_READY} AND has_timer = 0", "ready_unix_ms", MAX_INTEGER),
            (f"{_READY} AND has_timer = 1", "ready_unix_ms", now_unix_ms),
            (_SCHEDULES, "due_unix_ms", now_unix_ms),
        )
        for source, time, until in () if self._runs.is_paused else kinds:  # No worker can help a restored store.
            for batch, values in self._batches(f"{source} AND namespace = ? AND workflow = ?", name, time, 0, until):
                query = f"SELECT count(*), min({time}), agent FROM {batch} AND agent >= ? AND agent < ?"
                count, oldest_unix_ms, agent = self._sql.rows(query, (*values, *agents))[0]
                if count and (age_ms := max(now_unix_ms - oldest_unix_ms, 0)) >= found.age_ms:
                    found.age_ms, found.agent = age_ms, agent
                found.ready += count
                yield
        return found

    def running(self) -> Generator[None, None, Counter[tuple[str, str]]]:
        """Count the runs that are being executed, by namespace and workflow."""
        found = Counter[tuple[str, str]]()
        for batch, values in self._batches(_RUNNING, (), "holder", "", chr(sys.maxunicode)):
            found.update(self._sql.rows(f"SELECT namespace, workflow FROM {batch}", values))
            yield
        return found

    def load_of(self, namespace: str, holder: str) -> int:
        """Count the runs that a worker executes."""
        query = f"SELECT count(*) FROM {_RUNNING} AND holder = ? AND namespace = ?"
        return int(self._sql.rows(query, (holder, namespace))[0][0])

    def held(self, namespace: str, prefix: str, agent: str) -> Generator[None, None, int]:
        """Count the runs that wait for a decision about their replay."""
        count, asking = 0, f"run_waits INDEXED BY run_waits_by_name WHERE namespace = ? AND kind = {WaitKind.QUESTION}"
        is_own = "(SELECT agent >= ? AND agent < ? FROM runs WHERE number = run)"
        for batch, values in self._batches(asking, (namespace,), "name", "", AFTER_ANY_NAME):
            names = self._sql.rows(f"SELECT name FROM {batch} AND {is_own}", (*values, *_agents(prefix, agent)))
            count += sum(is_hold(name.split("/", 2)[2]) for (name,) in names)
            yield
        return count

    def usage(self, namespace: str, since_unix_ms: int) -> Generator[None, None, tuple[dict[str, bytes], int]]:
        """Sum the usage since the minute of a time, by workflow. Also return the minute of the first figure, or 0."""
        sums, first_unix_ms = defaultdict[str, bytes](lambda: b"{}"), 0
        batches = self._batches("usage WHERE TRUE", (), "minute_unix_ms", since_unix_ms - MINUTE_MS, MAX_INTEGER)
        for batch, values in batches:
            query = f"SELECT minute_unix_ms, workflow, figures FROM {batch} AND namespace = ? ORDER BY minute_unix_ms"
            for minute_unix_ms, workflow, figures in self._sql.rows(query, (*values, namespace)):
                name = workflow if workflow in sums or len(sums) < limits.COUNTED_WORKFLOWS else ""
                sums[name] = lineage.summed(sums[name], orjson.loads(figures))
                first_unix_ms = first_unix_ms or minute_unix_ms
            yield
        return sums, first_unix_ms

    def _distinct(self, column: str, source: str, *values: Value) -> Iterator[str]:
        """Yield the values of the next column of an index, with one seek for each."""
        last, query = "", f"SELECT {column} FROM {source} AND {column} > ? ORDER BY {column} LIMIT 1"
        while (row := self._sql.row(query, (*values, last))) is not None:
            yield (last := row[0])

    def _batches(
        self, source: str, values: tuple[Value, ...], column: str, after: Value, upto: Value
    ) -> Iterator[tuple[str, tuple[Any, ...]]]:
        """Split rows by the next column of their index. Yield what follows `FROM` for each part, with its values."""
        # The range comes first, or SQLite could seek by the condition of a partial index instead.
        batch = source.replace("WHERE", f"WHERE {column} > ? AND {column} <= ? AND")
        find_end = f"SELECT {column} FROM {batch} ORDER BY {column} LIMIT 1 OFFSET {limits.RUNS_SUMMED_AT_ONCE}"
        while after != upto:
            (end,) = self._sql.row(find_end, (after, upto, *values)) or (upto,)
            yield batch, (after, end, *values)
            after = end


def _agents(prefix: str, agent: str) -> tuple[str, str]:
    return (agent, f"{agent}\x01") if agent else (prefix, prefix + AFTER_ANY_NAME)
