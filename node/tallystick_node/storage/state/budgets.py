"""Reads and writes the budgets of runs and schedules."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import (
    Budget,
)
from tallystick_node.storage.state.run_waits import RunWaits
from tallystick_node.storage.state.workflow_rows import AGENT

HAS_BUDGET: Final = "EXISTS (SELECT 1 FROM budgets WHERE budgets.number = runs.number AND is_tightest)"


class Budgets(RunWaits):
    """The part of `SqlWorkflowTables` for budgets. They cover descendants, which are found by their links."""

    def budget(self, number: int) -> Budget | None:
        rows = self._look_up("budgets", "WHERE number = ?", number)
        return Budget(*rows[0]) if rows else None

    def budgeted_runs(self, target: Target) -> Sequence[int]:
        query = f"SELECT number FROM runs WHERE {AGENT} AND {HAS_BUDGET} ORDER BY number"
        return [row[0] for row in self._sql.rows(query, target[:2])] if self.may_have_budgets else ()

    def save_budget(self, budget: Budget) -> None:
        self.link_runs()
        self._put("budgets", [int(each) if isinstance(each, int) else each for each in budget])

    def remove_budget(self, number: int) -> None:
        if self.budget(number) is not None:  # As in `save_mark`.
            self._delete("budgets", "number = ?", number)
