"""The ancestors of a run, which get its usage, and the marks by which a cancel finds it behind runs that have ended."""

from __future__ import annotations

from tallystick_node.core import limits
from tallystick_node.core.workflows.records import Mark, RunRecord, RunStatus, WorkflowTables


def add_child(rows: WorkflowTables, parent: RunRecord, child: RunRecord) -> None:
    """Connect a new run with the runs above its parent."""
    if not parent.parent:
        return
    rows.link_to_ancestor(parent)
    above = [parent, *ancestors(rows, parent)]
    # Otherwise each round of a loop would have to write to all earlier rounds.
    middle = above[limits.USAGE_ANCESTORS : -limits.USAGE_FIRST_ANCESTORS]
    may_continue = [run for run in middle if run.status not in (RunStatus.DONE, RunStatus.CANCELLED)]
    above[limits.USAGE_ANCESTORS : -limits.USAGE_FIRST_ANCESTORS] = may_continue[-limits.USAGE_OPEN_ANCESTORS :]
    rows.save_mark(child, Mark.ANCESTORS, [run.number for run in above])


def ancestors(rows: WorkflowTables, run: RunRecord) -> list[RunRecord]:
    """Return the runs to whose sums the usage of a run is added, the nearest first."""
    if run.parent and (numbers := rows.mark(run.number, Mark.ANCESTORS)):
        return list(filter(None, map(rows.run_numbered, numbers)))
    found: list[RunRecord] = []
    while len(found) < limits.USAGE_ANCESTORS:
        parent = rows.run_numbered(run.parent)
        if parent is None or parent.namespace != run.namespace:
            break
        found.append(run := parent)
    return found
