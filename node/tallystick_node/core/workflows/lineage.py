"""The ancestors of a run, which get its usage, and the marks by which a cancel finds it behind runs that have ended.

The rounds of a loop must not write to all earlier rounds. So a run far up that has ended leaves the counting to its
next descendant with a greater token. Tokens are random, so a write and a read each meet about log(rounds) runs.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence

import orjson

from tallystick_node.core import limits
from tallystick_node.core.workflows.records import Mark, RunRecord, RunStatus, WorkflowTables


def add_child(rows: WorkflowTables, parent: RunRecord, child: RunRecord) -> None:
    """Connect a new run with the runs above its parent."""
    if not parent.parent:
        return
    rows.link_to_ancestor(parent)
    above = ancestors(rows, parent)
    middle = slice(limits.USAGE_ANCESTORS, -limits.USAGE_FIRST_ANCESTORS)
    if above[middle] and not rows.mark(parent.number, Mark.COUNTS_FOR):  # This is its first child.
        unended = {run.number for run in above if run.status not in (RunStatus.DONE, RunStatus.CANCELLED)}
        ended = [run for run in above[middle] if run.token < parent.token and not unended & {run.number, run.parent}]
        limited = {run.number for run in above[middle] if (budget := rows.budget(run.number)) and budget.is_tightest}
        ended = [run for run in ended if run.number not in limited]
        counted = {name: -amount for name, amount in orjson.loads(parent.usage).items()}
        for run in ended:
            rows.save_run(run._replace(usage=summed(run.usage, counted)))
            _extend(rows, run, Mark.COUNTED_BY, [parent.number])
        staying = [run for run in above[middle] if run not in ended]
        above[middle] = sorted(staying, key=lambda run: run.number in limited)[-limits.USAGE_OPEN_ANCESTORS :]
        rows.save_mark(parent, Mark.COUNTS_FOR, [run.number for run in ended] or [0])
        rows.save_mark(parent, Mark.ANCESTORS, [run.number for run in above])
    rows.save_mark(child, Mark.ANCESTORS, [run.number for run in (parent, *above)])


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


def usage_of(rows: WorkflowTables, run: RunRecord) -> bytes:
    """Return the sums of a run and of all its descendants, as JSON text."""
    usage, left = run.usage, [run] if run.parent and run.status.has_ended else []
    while left:
        for each in _named(rows, left.pop(), Mark.COUNTED_BY):
            usage = summed(usage, orjson.loads(each.usage))
            left.append(each)
    return usage


def hand_back_usage(rows: WorkflowTables, numbers: Sequence[int]) -> None:
    """Give what these runs have counted to the ancestors that stay, before the runs are removed."""
    leaving = set(numbers)
    for run in filter(None, map(rows.run_numbered, numbers)):
        for above in [each for each in _named(rows, run, Mark.COUNTS_FOR) if each.number not in leaving]:
            rows.save_run(above._replace(usage=summed(above.usage, orjson.loads(run.usage))))
            for below in _named(rows, run, Mark.COUNTED_BY):
                _extend(rows, above, Mark.COUNTED_BY, [below.number])
                _extend(rows, below, Mark.COUNTS_FOR, [above.number])


def summed(usage: bytes, figures: Mapping[str, float], budgeted: Container[str] = ()) -> bytes:
    """Add figures to the JSON text of a run's sums. Those of its budget count even if it has too many others."""
    sums = orjson.loads(usage)
    for name, amount in figures.items():
        total = sums.get(name, 0) + amount
        if (name in sums or name in budgeted or len(sums) < limits.USAGE_NAMES) and math.isfinite(total):
            sums[name] = total if abs(total) < limits.RUN_NUMBER_MAX else float(total)
    return orjson.dumps(sums)


def _named(rows: WorkflowTables, run: RunRecord, kind: Mark) -> list[RunRecord]:
    return list(filter(None, map(rows.run_numbered, rows.mark(run.number, kind))))


def _extend(rows: WorkflowTables, run: RunRecord, kind: Mark, numbers: Sequence[int]) -> None:
    rows.save_mark(run, kind, [*rows.mark(run.number, kind), *numbers])
