"""Finds out whether a waiter could never get its permit, because the holders wait for it or for each other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Final

from tallystick._model import limit as bounds
from tallystick_node.core import limits
from tallystick_node.core.workflows.permit_records import Permit, PermitState
from tallystick_node.core.workflows.records import WaitKind

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables

_QUEUES: Final = 100
"""A search follows at most this many queues."""


def is_circle(tables: Tables, waiter: Permit) -> bool:
    """Return whether a waiter is in a deadlock."""
    if not (waiter.concurrency and (waiter.around or tables.workflows.permits.awaiting)):
        return False
    of_ancestors = cache(partial(_permits_of_ancestors, tables, waiter))

    def waits_under(holder: Permit) -> list[Permit]:
        is_above = holder.number in waiter.around or (holder.awaited and holder.number in of_ancestors())
        return [waiter] if is_above else _waits_under(tables, holder)

    stuck: dict[bytes, list[list[Permit]]] = {}
    left = [waiter]
    while left and len(stuck) < _QUEUES:
        if (wanted := left.pop()).queue not in stuck:
            stuck[wanted.queue] = _waits_of_holders(tables, wanted, waits_under)
            left += [each for waits in stuck[wanted.queue] for each in waits]

    def is_stuck(each: Permit) -> bool:
        return len(stuck.get(each.queue, ())) >= each.concurrency

    while is_stuck(waiter):  # Drop the holders whose waits can all end, until there are no more of them.
        fewer = {queue: [waits for waits in holders if any(map(is_stuck, waits))] for queue, holders in stuck.items()}
        if fewer == stuck:
            return True
        stuck = fewer
    return False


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


def _waits_of_holders(tables: Tables, wanted: Permit, under: Callable[[Permit], list[Permit]]) -> list[list[Permit]]:
    """Return the waiters under each holder of a queue, or nothing if enough holders wait for no permit."""
    rows, found = tables.workflows.permits, list[list[Permit]]()
    spare = rows.count_given(wanted.queue) - wanted.concurrency
    for count in max(0, spare + 1), bounds.LIMIT_CONCURRENCY:  # Usually the first holder decides.
        for holder in rows.in_state(wanted.queue, PermitState.HELD, count)[len(found) :]:
            found.append(under(holder))
            if (spare := spare - (not found[-1])) < 0:
                return []
    return found


def _waits_under(tables: Tables, holder: Permit) -> list[Permit]:
    """Return the waiters among the calls under a permit, and among the runs that its holder waits for."""
    rows, most = tables.workflows, bounds.RUN_PLACES
    found = list(rows.permits.waiters_under(holder, most))
    for run in filter(None, map(rows.run_numbered, holder.awaited[:most])):
        if not run.status.has_ended:  # If a waiter belongs to another run of its agent, it is queued behind that one.
            found += rows.permits.waiters_of(run.target, most)
    return found
