"""Finds the runs and schedules that a worker can claim."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from tallystick._model.names import JOURNAL_CLAIM
from tallystick_node.core.limits import RUN_RESERVED_MS
from tallystick_node.core.workflows.records import Mark, RunRecord, Work
from tallystick_node.storage.sqlite import MAX_INTEGER
from tallystick_node.storage.state.due_rows import (
    BEGUN_RUNS,
    DUE_SCHEDULES,
    QUEUED_RUNS,
    TIMED_RUNS,
    Timed,
    urgent_runs,
)
from tallystick_node.storage.state.workflow_rows import WorkflowRows

_FIRST_RESERVED: Final = f"WHERE namespace = ? AND kind = {Mark.RESERVED} LIMIT 1"
_IS_NOT_JOURNALED: Final = f"claim NOT GLOB '{JOURNAL_CLAIM}*'"
_NEXT_PRIORITY: Final = "SELECT max(priority) FROM urgent_runs WHERE namespace = ? AND workflow = ? AND priority < ?"


class DueWork(WorkflowRows):
    """The part of `SqlWorkflowTables` that finds work."""

    def ready(
        self, work: Work, until_unix_ms: int, limit: int, now_unix_ms: int = 0, *, begun_first: bool = False
    ) -> Sequence[RunRecord]:
        queued, timed = self._runs_for(work, now_unix_ms)
        due = self._due(queued, work, MAX_INTEGER, limit) + self._due(timed, work, until_unix_ms, limit)
        begun: list[tuple[int, int]] = []
        if begun_first and len(due) >= limit:  # Otherwise there is a place for each.
            for kind, until in zip(BEGUN_RUNS, (MAX_INTEGER, until_unix_ms), strict=True):
                begun += self._due(kind._replace(allowed=queued.allowed, value=queued.value), work, until, limit)
        return [self._indexed(number) for number in self._in_order(begun, due)[:limit]]

    def urgent(self, work: Work, until_unix_ms: int, limit: int, now_unix_ms: int) -> Sequence[RunRecord]:
        if "priorities" in self._empty_tables or work.run:
            return ()
        rule, found = self._runs_for(work, now_unix_ms)[0], dict[int, None]()
        for priority in sorted(set(self._ready_priorities(work)), reverse=True):
            with_turn: list[tuple[int, int]] = []
            others: list[tuple[int, int]] = []
            for has_turn, due in ((True, with_turn), (False, others)):
                for has_timer, until in ((False, MAX_INTEGER), (True, until_unix_ms)):
                    kind = urgent_runs(priority, has_turn=has_turn, has_timer=has_timer)
                    due.extend(self._due(kind._replace(allowed=rule.allowed, value=rule.value), work, until, limit))
            found |= dict.fromkeys(self._in_order(with_turn, with_turn + others))
            if len(found) >= limit:
                break
        return [self._indexed(number) for number in list(found)[:limit]]

    def _in_order(self, with_turn: list[tuple[int, int]], due: list[tuple[int, int]]) -> list[int]:
        """Put the runs that have begun first. A successor has the turn, but waits like a new run, since chains last."""
        begun = [each for each in with_turn if self._indexed(each[1]).started_unix_ms]
        return list(dict.fromkeys(number for _, number in sorted(begun) + sorted(due)))

    def _ready_priorities(self, work: Work) -> Iterator[int]:
        """Yield the priorities that ready runs of these workflows have, and perhaps others."""
        yield from [run.priority for run in self.buffered.unended.values() if run.priority and run.ready_unix_ms]
        for workflow in work.workflows:
            below = MAX_INTEGER
            while below := self._repeated(self._sql.look_up, _NEXT_PRIORITY, (work.namespace, workflow, below))[0][0]:
                yield below

    def first_due(self, work: Work, now_unix_ms: int, own_unix_ms: int = 0) -> tuple[int, int] | None:
        """Return the time and the number of a run or schedule that a worker can claim, now or else next.

        The time of a run without a timer is 0. A time after `now_unix_ms` may belong to an agent without the worker's
        prefix, so it only says when to look again. Finding the worker's own could mean passing all sleeping runs.
        `own_unix_ms` is the time of this node, by which reservations run out even if cluster time is unknown.
        """
        queued, timed = self._runs_for(work, own_unix_ms)
        first = self._first_due(work, now_unix_ms, queued, timed)
        if queued.value and not work.run and (other := self._first_due(work, now_unix_ms, QUEUED_RUNS, TIMED_RUNS)):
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
        elif not work.agent and self._look_up("run_waits", _FIRST_RESERVED, work.namespace):
            which = f"(ready_unix_ms <= ?1 OR NOT EXISTS ({reserved} AND run = number))"
            value = now_unix_ms - RUN_RESERVED_MS
        elif work.lacks_journal:
            which, value = "1", 0
        else:
            return [QUEUED_RUNS, TIMED_RUNS]
        if work.lacks_journal:
            which += f" AND {_IS_NOT_JOURNALED}"
        return [each._replace(allowed=which, value=value) for each in (QUEUED_RUNS, TIMED_RUNS)]

    def _first_due(self, work: Work, now_unix_ms: int, queued: Timed, timed: Timed) -> tuple[int, int] | None:
        for _, number in self._due(queued, work, MAX_INTEGER, 1):
            return 0, number
        kinds = [timed] if work.run else [timed, DUE_SCHEDULES]
        if work.agent or not work.prefix:
            return min([each for kind in kinds for each in self._due(kind, work, MAX_INTEGER, 1)], default=None)
        if due := [each for kind in kinds for each in self._due(kind, work, now_unix_ms, 1)]:
            return min(due)
        if any(run.has_timer for run in (*self.buffered.unended.values(), *self.buffered.stored.values())):
            self._sql.prepare()
        later = [
            row
            for kind in kinds
            for workflow in work.workflows
            for row in self._sql.look_up(
                f"SELECT {kind.time}, number FROM {kind.by_time} WHERE namespace = ?2 AND workflow = ?3"
                f" AND {kind.time} > +?4 AND {kind.which} AND {kind.allowed} ORDER BY {kind.time} LIMIT 1",
                (kind.value, work.namespace, workflow, now_unix_ms),
            )
        ]
        return min([(time, number) for time, number in later], default=None)

    def _due(self, kind: Timed, work: Work, until_unix_ms: int, limit: int) -> list[tuple[int, int]]:
        """Return the times and numbers of the first rows that a worker can take until a time."""
        if not limit:
            return []
        if kind.allowed != "1":  # Only SQL can check this condition.
            self._sql.prepare()
        buffered, agents = self.buffered, Work(work.namespace, (), work.prefix, work.agent)
        found = [
            (run.ready_unix_ms, run.number)
            for run in buffered.unended.values()
            if 0 < run.ready_unix_ms <= until_unix_ms
            and run.has_timer == kind.has_timer
            and run.has_turn >= kind.has_begun
            and kind.priority in (0, run.priority)
            and run.workflow in work.workflows
            and work.covers(run)
        ]
        outdated = len([run for run in buffered.stored.values() if run.ready_unix_ms])
        # Without a time the answer can be used again, but a search for some agents would pass all sleeping runs.
        searched_unix_ms = until_unix_ms if work.prefix or work.agent or kind.allowed != "1" else MAX_INTEGER
        for workflow in dict.fromkeys(work.workflows):
            stored = self._repeated(self._due_rows.first, kind, agents, workflow, searched_unix_ms, limit + outdated)
            found += [place for place in stored if place[0] <= until_unix_ms and place[1] not in buffered.runs]
        return sorted(found)[:limit]
