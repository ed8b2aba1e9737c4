"""Finds out whether a waiter could never get its permit, because the holders wait for it or for each other."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING

from tallystick._model import limit as bounds
from tallystick_node.core import limits
from tallystick_node.core.workflows.permit_records import Permit, PermitState, Wanted
from tallystick_node.core.workflows.records import WaitKind

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables


def is_circle(tables: Tables, waiter: Permit) -> bool:
    """Return whether a waiter is in a deadlock. One that depends on too many queues to follow counts as such."""
    if not (waiter.concurrency and (waiter.around or tables.workflows.permits.awaiting)):
        return False
    of_ancestors = cache(partial(_permits_of_ancestors, tables, waiter))
    own = Wanted(waiter.queue, waiter.concurrency)

    def waits_under(holder: Permit) -> Sequence[Wanted]:
        is_above = holder.number in waiter.around or (holder.awaited and holder.number in of_ancestors())
        return [own] if is_above else tables.workflows.permits.wanted_under(holder)

    holders: dict[Wanted, list[set[Wanted]]] = {}
    left = [own]
    while left and len(holders) < limits.CIRCLE_RUNS:
        if (wanted := left.pop()) not in holders:
            holders[wanted] = _waits_of_holders(tables, wanted, waits_under)
            left += sorted(each for waits in holders[wanted] for each in waits)
    return own not in _ending(holders)


def _ending(holders: dict[Wanted, list[set[Wanted]]]) -> list[Wanted]:
    """Return the waits that can end, given what each holder of their queues waits for. It empties those sets."""
    stuck = {wanted: sum(map(bool, each)) for wanted, each in holders.items()}
    behind = defaultdict[Wanted, list[tuple[Wanted, set[Wanted]]]](list)
    for wanted, each in holders.items():
        for waits in each:
            for inner in waits:
                behind[inner].append((wanted, waits))
    ending = [wanted for wanted, count in stuck.items() if count < wanted.concurrency]
    for inner in ending:  # The list grows meanwhile.
        for wanted, waits in behind[inner]:
            waits.remove(inner)
            stuck[wanted] -= not waits
            if not waits and stuck[wanted] == wanted.concurrency - 1:
                ending.append(wanted)
    return ending


def awaited_by(tables: Tables, number: int) -> Sequence[int]:
    """Return the runs that a suspended run waits for."""
    return [int(each.name) for each in tables.workflows.waits(number) if each.kind is WaitKind.RUN]


def _permits_of_ancestors(tables: Tables, waiter: Permit) -> set[int]:
    """Return the permits under which the ancestors of a waiter wait for it."""
    rows, found = tables.workflows, set[int]()
    run = rows.run_numbered(waiter.run)
    for _ in range(limits.CIRCLE_RUNS):
        if run is None or (parent := rows.run_numbered(run.parent)) is None:
            break
        waiting = {each.number for each in rows.permits.of_agent(parent.target) if run.number in each.awaited}
        found |= waiting
        run = parent if waiting or run.number in awaited_by(tables, parent.number) else None
    return found


def _waits_of_holders(tables: Tables, wanted: Wanted, under: Callable[[Permit], Sequence[Wanted]]) -> list[set[Wanted]]:
    """Return the waits under each holder of a queue, or nothing if enough holders wait for no permit."""
    rows, found = tables.workflows.permits, list[set[Wanted]]()
    spare = rows.count_given(wanted.queue) - wanted.concurrency
    for count in max(0, spare + 1), bounds.LIMIT_CONCURRENCY:  # Usually the first holder decides.
        for holder in rows.in_state(wanted.queue, PermitState.HELD, count)[len(found) :]:
            found.append(set(under(holder)))
            if (spare := spare - (not found[-1])) < 0:
                return []
    return found
