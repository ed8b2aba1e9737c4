"""Reads and writes the schedules of agents."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import (
    Schedule,
    Work,
)
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import Value
from tallystick_node.storage.state.budgets import Budgets
from tallystick_node.storage.state.due_rows import DUE_SCHEDULES
from tallystick_node.storage.state.run_tags import SCHEDULE_COLUMNS, tag_rows
from tallystick_node.storage.state.timers_and_queued_runs import DueWork
from tallystick_node.storage.state.workflow_rows import AGENT, WorkerNews


class Schedules(Budgets, DueWork):
    """The part of `SqlWorkflowTables` for schedules."""

    def schedule(self, target: Target, name: str) -> Schedule | None:
        return next(iter(self._schedules(f"WHERE {AGENT} AND name = ?", *target[:2], name)), None)

    def count_schedules(self, target: Target) -> int:
        return self._number(f"SELECT count(*) FROM schedules WHERE {AGENT}", *target[:2])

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
        self._put("schedules", cast("Sequence[Value]", schedule[:SCHEDULE_COLUMNS]))
        tags, priority = self._tags_and_priority(schedule.number)
        if (tags, priority) != (schedule.tags, schedule.priority):
            self._remove_tags(schedule._replace(tags=tags, priority=priority))
            for table, row in tag_rows(schedule):
                self._put(table, row)
        self._due_rows.note(DUE_SCHEDULES, schedule, schedule.due_unix_ms)
        self._note(Target(schedule.namespace, schedule.agent), [WorkerNews(schedule.workflow, is_for_all=True)])

    def remove_schedule(self, schedule: Schedule) -> None:
        self._delete("schedules", "number = ?", schedule.number)
        self.remove_budget(schedule.number)
        self._remove_tags(schedule)

    def _schedules(self, which: str, *values: Value) -> list[Schedule]:
        return [Schedule(*row, *self._tags_and_priority(row[0])) for row in self._select("schedules", which, *values)]
