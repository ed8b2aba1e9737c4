"""Finds the runs and schedules that are due for a worker, without walking past those of other agents each time."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from contextlib import closing
from functools import cache
from typing import Final, NamedTuple, TypeAlias

from tallystick_node.core.workflows.records import RunRecord, Schedule, Work
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import SqliteConnection

_BOOKMARKS_KEPT: Final = 10_000
_IS_READY: Final = "likelihood(ready_unix_ms > 0, 1.0)"
"""The partial indexes need this condition. The hint keeps SQLite from starting its search there."""

Place: TypeAlias = tuple[int, int]
"""The time and the number of a row, by which a queue is sorted."""


class Timed(NamedTuple):
    """Rows that become due: the column of that time, their condition, and their table by time and by agent.

    `allowed` is a further condition, which can change while the row does not. It has `value` as the parameter ?1.
    The last three repeat `which` for the runs that are buffered. `has_timer` is None for schedules.
    """

    time: str
    which: str
    by_time: str
    by_agent: str
    allowed: str = "1"
    value: int = 0
    has_timer: bool | None = None
    has_begun: bool = False
    priority: int = 0


QUEUED_RUNS: Final = Timed(
    "ready_unix_ms",
    f"{_IS_READY} AND has_timer = 0",
    "runs INDEXED BY runs_ready",
    "runs INDEXED BY runs_ready_by_agent",
    has_timer=False,
)
TIMED_RUNS: Final = QUEUED_RUNS._replace(which=f"{_IS_READY} AND has_timer = 1", has_timer=True)
BEGUN_RUNS: Final = tuple(
    each._replace(which=f"{each.which} AND has_turn = 1", by_time="runs INDEXED BY runs_begun", has_begun=True)
    for each in (QUEUED_RUNS, TIMED_RUNS)
)
"""Those of the queued runs, and those of the timed runs, that have begun."""
DUE_SCHEDULES: Final = Timed(
    "due_unix_ms", "1", "schedules INDEXED BY schedules_due", "schedules INDEXED BY sqlite_autoindex_schedules_1"
)


@cache  # There are four for each priority.
def urgent_runs(priority: int, *, has_turn: bool, has_timer: bool) -> Timed:
    """Return one of the queues of the runs with a priority. Those runs are in the queues above too."""
    which = f"priority = {priority:d} AND has_turn = {has_turn:d} AND has_timer = {has_timer:d}"
    tables = "urgent_runs INDEXED BY urgent_runs_by_time", "urgent_runs INDEXED BY urgent_runs_by_agent"
    return Timed("ready_unix_ms", which, *tables, has_timer=has_timer, has_begun=has_turn, priority=priority)


class DueRows:
    """Searches the queues. A bookmark says that a prefix has no row before a place, so it never changes a result."""

    def __init__(self, sql: SqliteConnection) -> None:
        self._sql = sql
        self._bookmarks: dict[tuple[str, str, str, str], Place] = {}
        self._prefix_lengths: set[int] = set()

    def forget(self) -> None:
        self._bookmarks.clear()
        self._prefix_lengths.clear()

    def note(self, kind: Timed, row: RunRecord | Schedule, unix_ms: int) -> None:
        """Move back the bookmarks that would skip a row which is being written."""
        for length in self._prefix_lengths:
            if (key := (kind.which, row.namespace, row.workflow, row.agent[:length])) in self._bookmarks:
                self._bookmarks[key] = min(self._bookmarks[key], (unix_ms, row.number))

    def note_run(self, run: RunRecord) -> None:
        """Do that for a run that is ready."""
        self.note(TIMED_RUNS if run.has_timer else QUEUED_RUNS, run, run.ready_unix_ms)
        if run.has_turn:
            self.note(BEGUN_RUNS[run.has_timer], run, run.ready_unix_ms)
        if run.priority:
            self.note(urgent_runs(run.priority, has_turn=run.has_turn, has_timer=run.has_timer), run, run.ready_unix_ms)

    def first(self, kind: Timed, work: Work, workflow: str, until_unix_ms: int, limit: int) -> list[Place]:
        """Return the first stored rows that a worker can take until a time.

        The rows that are due and those of the worker's agents are read side by side, until either gives the answer.
        So a claim is slowed neither by a queue of other agents nor by the sleeping runs of its own.
        """
        time, first = kind.time, work.agent or work.prefix
        end = first + ("\x01" if work.agent else AFTER_ANY_NAME)
        key, values = (
            (kind.which, work.namespace, workflow, first),
            (kind.value, work.namespace, workflow, until_unix_ms),
        )
        rows = (
            f"SELECT {time}, number, agent, {kind.allowed} FROM {kind.by_time} WHERE namespace = ?2 AND workflow = ?3"
        )
        # With one condition for the pair of time and number, SQLite would search by the time alone. Without the
        # plus sign, it would compare the parameter with the condition of the index, and plan again for each value.
        due = self._sql.look_up_each(
            f"{rows} AND {time} = ?5 AND number >= ?6 AND ?5 <= ?4 AND {kind.which}"
            f" UNION ALL {rows} AND {time} > +?5 AND {time} <= ?4 AND {kind.which} ORDER BY 1, 2",
            (*values, *self._bookmarks.get(key, (0, 0))),
        )
        own = self._sql.look_up_each(
            f"SELECT {time}, number, workflow = ?3 AND {time} <= ?4 AND {kind.allowed} FROM {kind.by_agent}"
            f" WHERE namespace = ?2 AND agent >= ?5 AND agent < ?6 AND {kind.which}",
            (*values, first, end),
        )
        by_time, by_agent, moves_bookmark = list[Place](), list[Place](), not work.agent
        with closing(due), closing(own):
            for unix_ms, number, agent, is_allowed in due:
                if first <= agent < end:
                    moves_bookmark = False
                    if is_allowed:
                        by_time.append((unix_ms, number))
                    if len(by_time) == limit:
                        break
                    continue
                if moves_bookmark:
                    self._set_bookmark(key, (unix_ms, number + 1))
                if (row := next(own, None)) is None:
                    return sorted(by_agent)[:limit]
                if row[2]:
                    by_agent.append((row[0], row[1]))
        return by_time

    def _set_bookmark(self, key: tuple[str, str, str, str], place: Place) -> None:
        if len(self._bookmarks) >= _BOOKMARKS_KEPT:
            self.forget()
        self._bookmarks[key] = place
        self._prefix_lengths.add(len(key[-1]))
