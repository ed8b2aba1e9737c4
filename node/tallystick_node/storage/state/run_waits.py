"""Reads and writes `run_waits`: what runs wait for, their marks, and their links to descendants."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import Mark, RunRecord, RunStatus, Wait, WaitKind
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import MAX_INTEGER
from tallystick_node.storage.state.workflow_rows import AGENT, WorkerNews, WorkflowRows
from tallystick_node.storage.state.workflow_schema import HAS_ENDED, HAS_NOT_ENDED, Stage, save_stage

_UNTIL: Final = "substr(run_waits.name, instr(run_waits.name, '|') + 1)"
_IS_COLLECTED: Final = f"""EXISTS (SELECT 1 FROM runs CROSS JOIN logs USING (namespace, agent) CROSS JOIN steps
    WHERE runs.number = run_waits.run AND logs.branch = 'main' AND steps.log = logs.number
    AND steps.name BETWEEN {_UNTIL} AND {_UNTIL} || '~')"""
_WAITS: Final = f"run = ? AND kind < {min(Mark)}"
_CONDITION: Final = f"run = ? AND kind IN ({WaitKind.VALUE}, {Mark.MET}) AND name > ? AND name < ?"
LINKS: Final = f"kind = {Mark.DESCENDANT}"
_ABOVE_OPEN_RUNS: Final = f"""WITH RECURSIVE ancestors (number) AS (
        SELECT parent FROM runs WHERE status NOT IN ({RunStatus.DONE}, {RunStatus.CANCELLED})
        UNION SELECT parent FROM ancestors CROSS JOIN runs USING (number))
    SELECT runs.namespace, runs.parent, runs.number FROM ancestors CROSS JOIN runs USING (number)
    CROSS JOIN runs AS above ON above.number = runs.parent AND above.namespace = runs.namespace ORDER BY runs.number"""


class RunWaits(WorkflowRows):
    """The part of `SqlWorkflowTables` for waits, marks and links."""

    def link_runs(self) -> None:
        """Link the runs that were started without links, so that cancels and budgets reach their descendants."""
        if not self._is_linked:
            save_stage(self._sql, Stage.LINKED)
            self._is_linked = True
            for namespace, above, number in self._sql.rows(_ABOVE_OPEN_RUNS):
                self._link(namespace, above, number)

    def unended_children(self, parent: int, after: int, upto: int, limit: int) -> Sequence[int]:
        query = (
            f"SELECT number FROM runs INDEXED BY runs_by_parent WHERE {HAS_NOT_ENDED} AND parent = ? AND parent > 0"
            " AND number > ? AND number <= ? ORDER BY number LIMIT ?"
        )
        return [row[0] for row in self._sql.rows(query, (parent, after, upto, limit))]

    hung_step_changes = 0
    """Rises with each `save_hung_steps`, so that the streams of workers look for those marks only then."""

    def waits(self, number: int) -> Sequence[Wait]:
        rows = self._look_up("run_waits", f"WHERE {_WAITS} ORDER BY kind, name", number)
        return [Wait(WaitKind(kind), name) for _, kind, name, _ in rows]

    def save_waits(self, run: RunRecord, waits: Sequence[Wait]) -> None:
        self._delete("run_waits", _WAITS, run.number)
        for kind, name in waits:
            self._put("run_waits", (run.number, int(kind), name, run.namespace))

    def end_waits(self, number: int) -> None:
        self._delete("run_waits", f"{_WAITS} AND kind != {WaitKind.VALUE}", number)

    def remove_kinds(self, number: int, *kinds: WaitKind | Mark) -> None:
        found = self._look_up("run_waits", f"WHERE run = ? AND kind IN ({', '.join('?' * len(kinds))})", number, *kinds)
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
        return self._sql.rows(query)

    def conditions(self, namespace: str, prefix: str) -> Sequence[Sequence[Any]]:
        """Return the texts of the conditions with a prefix, each with the number of its runs."""
        which = f"namespace = ? AND kind = {WaitKind.VALUE} AND name > ? AND name < ?"
        query = f"SELECT name, count(*) FROM run_waits WHERE {which} GROUP BY name ORDER BY name"
        return self._sql.rows(query, (namespace, prefix, prefix + AFTER_ANY_NAME))

    def remove_wait(self, number: int, wait: Wait) -> None:
        self._delete("run_waits", "run = ? AND kind = ? AND name = ?", number, int(wait.kind), wait.name)

    def waiting_for(self, namespace: str, wait: Wait, limit: int) -> Sequence[RunRecord]:
        which = "WHERE namespace = ? AND kind = ? AND name = ? ORDER BY run LIMIT ?"
        rows = self._look_up("run_waits", which, namespace, int(wait.kind), wait.name, limit)
        return [run for row in rows if (run := self.run_numbered(row[0])) is not None]

    def mark(self, number: int, kind: Mark) -> Sequence[int]:
        rows = self._look_up("run_waits", "WHERE run = ? AND kind = ? ORDER BY name", number, int(kind))
        return [int(each) for row in rows for each in row[2].split()]

    def marked(self, target: Target, kind: Mark) -> Sequence[int]:
        which = f"WHERE run IN (SELECT number FROM runs WHERE {AGENT}) AND kind = ? ORDER BY run"
        return [row[0] for row in self._select("run_waits", which, *target[:2], int(kind))]

    def add_collected(self, run: RunRecord, children: Sequence[int], until: str) -> None:
        self._flush()
        self._delete("run_waits", f"run = ? AND kind = {Mark.COLLECTS} AND {_IS_COLLECTED}", run.number)
        name = f" {' '.join(map(str, children))} |{until}"
        self._put("run_waits", (run.number, int(Mark.COLLECTS), name, run.namespace))

    def collectors(self, target: Target) -> Sequence[RunRecord]:
        self._flush()
        numbers = f"""SELECT run FROM runs AS child CROSS JOIN run_waits ON run = parent AND kind = {Mark.COLLECTS}
            WHERE child.namespace = ? AND child.agent = ? AND child.{HAS_ENDED}
            AND instr(name, ' ' || child.number || ' ') AND NOT {_IS_COLLECTED}"""
        return self._runs(f"WHERE number IN ({numbers}) ORDER BY number", *target[:2])

    def save_mark(self, run: RunRecord, kind: Mark, numbers: Sequence[int]) -> None:
        if self.mark(run.number, kind):  # Even a deletion of nothing would change the digest of an older entry.
            self._delete("run_waits", "run = ? AND kind = ?", run.number, int(kind))
        if numbers:
            self._put("run_waits", (run.number, int(kind), " ".join(map(str, numbers)), run.namespace))

    def save_hung_steps(self, run: RunRecord, numbers: Sequence[int]) -> None:
        self.save_mark(run, Mark.HUNG_STEPS, numbers)
        self.hung_step_changes += 1
        self._note(run.target, [WorkerNews(run.workflow, is_for_all=True)])

    def link_to_ancestor(self, run: RunRecord) -> None:
        if not self._linked_from(run.namespace, run.number):
            above = run.parent if self.run_numbered(run.parent) else self._linked_from(run.namespace, run.parent)
            if above:
                self._link(run.namespace, above, run.number)

    def linked_descendants(self, number: int, after: int, upto: int, limit: int) -> Sequence[int]:
        which = f"WHERE run = ? AND {LINKS} AND name > ? AND name <= ? ORDER BY name LIMIT ?"
        return [
            int(row[2]) for row in self._select("run_waits", which, number, _sortable(after), _sortable(upto), limit)
        ]

    def _link(self, namespace: str, above: int, number: int) -> None:
        self._put("run_waits", (above, int(Mark.DESCENDANT), _sortable(number), namespace))

    def _linked_from(self, namespace: str, number: int) -> int:
        which = f"WHERE namespace = ? AND {LINKS} AND name = ? ORDER BY run LIMIT 1"
        return next((int(row[0]) for row in self._select("run_waits", which, namespace, _sortable(number))), 0)

    def _pass_links_up(self, namespace: str, number: int) -> None:
        """Keep the descendants of a run that is being removed within the reach of its ancestors."""
        if above := self._linked_from(namespace, number):
            for below in self.mark(number, Mark.DESCENDANT):
                self._link(namespace, above, below)
            if not self.unended_children(number, 0, MAX_INTEGER, 1):
                self._delete("run_waits", f"run = ? AND {LINKS} AND name = ?", above, _sortable(number))


def _names_of(condition: str) -> tuple[str, str]:
    """Return the bounds of the names that differ from the text of a condition only in its last field."""
    prefix = condition.rpartition(",")[0]
    return prefix, prefix + AFTER_ANY_NAME


def _sortable(number: int) -> str:
    return f"{number:016}"
