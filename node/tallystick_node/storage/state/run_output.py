"""Reads and writes the output of runs, and the usage figures that come with it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from typing import Final

from tallystick_node.core.limits import USAGE_KEPT_MS
from tallystick_node.core.types import Target
from tallystick_node.core.workflows.lineage import summed
from tallystick_node.core.workflows.records import OutputEvent, OutputKind
from tallystick_node.storage.state.workflow_rows import AGENT, WorkflowRows
from tallystick_node.storage.state.workflow_schema import checked_row

MINUTE_MS: Final = 60_000

_USAGE_KEY: Final = "minute_unix_ms, namespace, agent, workflow"


class RunOutput(WorkflowRows):
    """The part of `SqlWorkflowTables` for output and usage."""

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
        key = (time_unix_ms - time_unix_ms % MINUTE_MS, target.namespace, target.agent, workflow)
        rows = self._select("usage", f"WHERE ({_USAGE_KEY}) = (?, ?, ?, ?)", *key)
        if not rows:  # Each new row removes a few expired ones, so no command removes many rows.
            oldest = f"WHERE minute_unix_ms < ? ORDER BY {_USAGE_KEY} LIMIT 8"
            for row in self._select("usage", oldest, key[0] - USAGE_KEPT_MS):
                self._delete("usage", f"({_USAGE_KEY}) = (?, ?, ?, ?)", *row[:4])
        self._put("usage", (*key, summed(rows[0][4] if rows else b"{}", figures)))

    def erase_usage(self, target: Target) -> None:
        if self._is_linked:  # Before that, the deletion would be an event that older nodes did not make.
            self._delete("usage", AGENT, target.namespace, target.agent)

    def has_output(self, number: int, step: str, kind: OutputKind) -> bool:
        query = "SELECT 1 FROM run_output WHERE run = ? AND step = ? AND kind = ? LIMIT 1"
        return bool(self._number(query, number, step, int(kind)))

    def remove_output_upto(self, number: int, seq: int) -> None:
        self._delete("run_output", "run = ? AND seq <= ?", number, seq)

    def remove_output(self, number: int, step: str | None = None) -> None:
        if step is None:
            self._delete("run_output", "run = ?", number)
        else:
            self._delete("run_output", "run = ? AND step = ? AND kind = ?", number, step, int(OutputKind.VALUE))
