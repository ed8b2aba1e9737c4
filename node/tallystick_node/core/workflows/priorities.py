"""Who is next, among the runs that wait for a worker and among the waiters at a limit.

The highest priority goes first. But whoever has waited longest is overtaken only `limits.OVERTAKES` times, so the front
of the queue keeps moving however many urgent runs arrive. No clock takes part, so the length of a queue doesn't matter.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tallystick_node.core import limits
from tallystick_node.core.workflows.permit_records import Permit, PermitState
from tallystick_node.core.workflows.records import Mark, RunRecord, WorkflowTables


class Choice(NamedTuple):
    """The run that gets a place, the one that has waited longest, and how often that has now been overtaken."""

    run: RunRecord
    oldest: RunRecord
    overtaken: int


def choose_runs(rows: WorkflowTables, by_priority: Sequence[RunRecord], by_age: Sequence[RunRecord]) -> list[Choice]:
    """Fill as many places as `by_age` has runs. Both lists are the front of the same queue."""
    urgent, old = {run.number: run for run in by_priority}, {run.number: run for run in by_age}
    choices, counts = list[Choice](), dict[int, int]()
    for _ in by_age:
        run, oldest = next(iter(urgent.values())), next(iter(old.values()))
        if (count := counts.get(oldest.number)) is None:
            count = sum(rows.mark(oldest.number, Mark.OVERTAKEN))
        if run.priority > oldest.priority:
            run, count = (run, count + 1) if count < limits.OVERTAKES else (oldest, 0)
        counts[oldest.number] = count
        choices.append(Choice(run, oldest, 0 if run.number == oldest.number else count))
        urgent.pop(run.number, None)
        old.pop(run.number, None)
    return choices


def save_choices(rows: WorkflowTables, choices: Sequence[Choice]) -> None:
    """Store how often the oldest runs have been overtaken, now that these choices were claimed."""
    for choice in {each.oldest.number: each for each in choices}.values():
        rows.save_mark(choice.oldest, Mark.OVERTAKEN, [choice.overtaken] if choice.overtaken else ())


def next_waiter(rows: WorkflowTables, oldest: Permit) -> Permit:
    """Return the waiter that gets the next offer in the queue of the one that has waited longest."""
    for urgent in rows.permits.urgent(oldest.queue, 1):
        if rows.permits.overtaken(oldest.number) < limits.OVERTAKES:
            return urgent
    return oldest


def front_waiters(rows: WorkflowTables, queue: bytes, count: int) -> list[Permit]:
    """Return the waiters that are among the first in either order."""
    return [*rows.permits.in_state(queue, PermitState.WAITING, count), *rows.permits.urgent(queue, count)]
