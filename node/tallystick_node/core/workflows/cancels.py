"""Cancels runs, and passes a cancel down to their descendants, over several commands if those are many."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from tallystick_node.core import limits
from tallystick_node.core.workflows.queues import (
    end_run,
    is_planned,
    make_due,
)
from tallystick_node.core.workflows.records import (
    Cancel,
    PendingCancel,
    Reach,
    RunRecord,
    RunStatus,
)

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables


def cancel_runs(
    tables: Tables,
    runs: Collection[RunRecord],
    why: Cancel,
    now: int,
    *,
    is_forced: bool,
    reach: Reach = Reach.OWN_PLANNED,
) -> list[Event]:
    events: list[Event] = []
    for run in runs:
        if reach is Reach.ALL or not run.status.has_ended:
            events += _cancel_one(tables, run.number, PendingCancel(run.parent, why, is_forced, 0, 0, reach), now)
    return events + cancel_children(tables, now) if runs else events


def cancel_children(tables: Tables, now: int) -> list[Event]:
    """Let the pending cancels reach as many runs as one command may change."""
    rows, left = tables.workflows, limits.RUNS_CANCELLED_AT_ONCE
    events: list[Event] = []
    while left and (pending := rows.first_pending_cancel()) is not None:
        children = _below(tables, pending, left)
        if len(children) == left:
            rows.save_pending_cancel(pending._replace(after=children[-1]))
        else:
            rows.remove_pending_cancel(pending)
        for number in children:
            events += _cancel_one(tables, number, pending, now)
        left -= max(1, len(children))
    return events


def _cancel_one(tables: Tables, number: int, above: PendingCancel, now: int) -> list[Event]:
    rows, why, is_forced, reach = tables.workflows, above.why, above.is_forced, above.reach
    run = rows.run_numbered(number)
    if reach is not Reach.ALL:
        if run is None or run.status.has_ended or run.parent != above.parent:
            reach = Reach.NO_PLANNED
        if run is not None and run.cancel and run.has_turn and not is_forced:
            return []
    # The children that its cleanup starts get higher numbers.
    _pass_down(tables, PendingCancel(number, why, is_forced, 0, rows.last_number, reach))
    if run is None or run.status.has_ended or (reach is Reach.NO_PLANNED and is_planned(run, now)):
        return []
    run = run._replace(cancel=run.cancel or why)
    if is_forced or not run.has_turn:
        return end_run(tables, run, RunStatus.CANCELLED, b"null", now, "")
    if run.status is RunStatus.WAITING:
        make_due(tables, run, now)
    else:
        rows.save_run(run)
    return []


def _pass_down(tables: Tables, pending: PendingCancel) -> None:
    if not _below(tables, pending, 1):
        return
    earlier = tables.workflows.first_pending_cancel(pending.parent)
    if earlier is not None and {earlier.reach, pending.reach} != {Reach.OWN_PLANNED}:  # It must not get weaker.
        is_forced = earlier.is_forced or pending.is_forced
        pending = pending._replace(is_forced=is_forced, reach=max(earlier.reach, pending.reach))
    tables.workflows.save_pending_cancel(pending)


def _below(tables: Tables, pending: PendingCancel, limit: int) -> list[int]:
    """Return the next runs that a cancel reaches or passes through."""
    rows, span = tables.workflows, (pending.parent, pending.after, pending.upto, limit)
    return sorted({*rows.unended_children(*span), *rows.linked_descendants(*span)})[:limit]
