"""Budgets, which cancel a run and its descendants once a sum of their usage has reached an amount.

No run has a budget before peer version 1.8, so these rules never apply to older entries.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import orjson

from tallystick.errors import Conflict, Invalid, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.workflows.cancels import cancel_runs
from tallystick_node.core.workflows.lineage import ancestors, usage_of
from tallystick_node.core.workflows.records import (
    Budget,
    Cancel,
    Reach,
    RunRecord,
    RunStatus,
    Work,
    WorkflowTables,
    check_figures,
)

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables
    from tallystick_node.core.types import Target

_ALMOST: Final = 1 - 1e-12
"""A hundred times 0.1 must reach 10, though the sum of these floats is a little less."""


def check(text: bytes) -> None:
    """Raise `Invalid` unless this is empty or the JSON text of a budget."""
    amounts = check_figures("budget", text) if text else {}
    checks.check_count("budget", len(amounts), limits.USAGE_NAMES)
    if any(amount <= 0 for amount in amounts.values()):
        raise Invalid("the amounts of a budget must be above 0", metadata={"field": "budget"})


def grant(rows: WorkflowTables, run: RunRecord, text: bytes) -> None:
    """Give a budget to a run that has not begun, unless it has one."""
    if text and rows.budget(run.number) is None:
        tighter = orjson.loads(text)
        for above, budget in covering(rows, run):
            used = orjson.loads(above.usage)
            for name, amount in budget.amounts.items():
                if name in tighter and not budget.spent and amount - used.get(name, 0) <= tighter[name]:
                    del tighter[name]
        rows.save_budget(Budget(run.number, text, is_tightest=bool(tighter)))


def change(tables: Tables, run: RunRecord, text: bytes, now: int) -> tuple[Event, ...]:
    """Give another budget to a run that can continue. Its usage so far counts, and a budget that has run out stays."""
    rows, can_continue = tables.workflows, run.status is RunStatus.FAILED or not run.status.has_ended
    if not (text and can_continue) or ((old := rows.budget(run.number)) and (old.spent or old.text == text)):
        return ()
    rows.save_budget(budget := Budget(run.number, text, is_tightest=bool(orjson.loads(text))))
    return tuple(enforce(tables, run, budget, now))


def add_declared(tables: Tables, claimed: RunRecord, work: Work, texts: Sequence[bytes], now: int) -> list[Event]:
    """Give the budgets of a worker's workflows to a run and its open ancestors, if they began without one."""
    rows = tables.workflows
    events: list[Event] = []
    for run in (claimed, *ancestors(rows, claimed)):
        if run.workflow in work.workflows and work.covers(run) and not run.status.has_ended:
            text = texts[work.workflows.index(run.workflow)]
            if text and rows.budget(run.number) is None and (current := rows.run_numbered(run.number)):
                events += change(tables, current, text, now)
    return events


def covering(rows: WorkflowTables, run: RunRecord) -> list[tuple[RunRecord, Budget]]:
    """Return the budgets against which the usage of a run counts, each with the run that has it."""
    chain = (run, *ancestors(rows, run)) if rows.may_have_budgets else ()
    return [(each, budget) for each in chain if (budget := rows.budget(each.number)) is not None]


def figures(rows: WorkflowTables, run: RunRecord) -> list[str]:
    """Return the figures of a run's usage that count against a budget."""
    return sorted({name for _, budget in covering(rows, run) for name in budget.amounts})


def enforce(tables: Tables, run: RunRecord, budget: Budget, now: int) -> list[Event]:
    """Cancel a run and its descendants if its budget has just run out. That happens once, so they can clean up."""
    used = orjson.loads(run.usage)
    spent = [name for name, amount in budget.amounts.items() if used.get(name, 0) >= amount * _ALMOST]
    if budget.spent or not spent:
        return []
    tables.workflows.save_budget(budget._replace(spent=spent[0], upto=tables.workflows.last_number))
    return cancel_runs(tables, [run], Cancel.BUDGET, now, is_forced=False, reach=Reach.ALL)


def stop_late_run(tables: Tables, spender: RunRecord, owner: RunRecord, budget: Budget, now: int) -> list[Event]:
    """End a run that a cleanup has started, once the budget is spent twice. Its own cleanup might start the next."""
    if spender.number <= budget.upto or orjson.loads(owner.usage)[budget.spent] < 2 * budget.amounts[budget.spent]:
        return []
    return cancel_runs(tables, [spender], Cancel.BUDGET, now, is_forced=True, reach=Reach.ALL)


def dependents(rows: WorkflowTables, target: Target) -> list[int]:
    """Return the nearest runs of other agents that would lose a budget if this agent were deleted."""
    left, found = list(rows.budgeted_runs(target)), list[int]()
    seen = set(left)
    while left:
        span = left.pop(), 0, rows.last_number, rows.last_number
        for number in sorted({*rows.unended_children(*span), *rows.linked_descendants(*span)} - seen):
            seen.add(number)
            run = rows.run_numbered(number)
            (left if run is None or run.target == target else found).append(number)
    return found


def why_stopped(rows: WorkflowTables, run: RunRecord) -> str:
    """Say which budget has run out since a run was started; "" if none has."""
    for owner, budget in covering(rows, run):
        if run.number <= budget.upto:
            whose = "its" if owner.number == run.number else "an ancestor's"
            return f"{whose} budget of {budget.amounts[budget.spent]} {budget.spent} ran out"
    return ""


def check_retry(rows: WorkflowTables, run: RunRecord) -> None:
    """Refuse to retry a run that a budget would have cancelled. One that has its cancel only finishes its cleanup."""
    if not run.cancel and (why := why_stopped(rows, run)):
        raise Conflict(
            f"run {run.id!r} cannot be retried, since {why}. Start a new run",
            reason=Reason.RUN_CONFLICT,
            metadata={"run": run.id, "status": run.status.name.lower()},
        )


def check_schedule(rows: WorkflowTables, creator: RunRecord) -> None:
    """Refuse a schedule that is set under a budget, since the runs of a schedule are nobody's descendants."""
    if figures(rows, creator):
        raise Invalid(
            f"run {creator.id!r} is under a budget, which the runs of a schedule would escape. "
            "Plan each run with start(..., at=...), or set the schedule from code that has no budget",
            metadata={"field": "budget"},
        )


def unreported(rows: WorkflowTables, run: RunRecord) -> list[str]:
    """Return the figures that are in the budget of a run that is done, but not in its usage."""
    if run.status is not RunStatus.DONE or (budget := rows.budget(run.number)) is None:
        return []
    used = orjson.loads(usage_of(rows, run))
    if not used and rows.unended_children(run.number, 0, rows.last_number, 1):  # It has left the work to them.
        return []
    return [name for name in budget.amounts if name not in used]
