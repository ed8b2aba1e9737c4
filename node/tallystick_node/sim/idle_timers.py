"""Sorts the timers of a simulation by whether an idle stretch may be skipped across them.

A timer that is not known here ends the stretch. So a new timer in a node can make skipping rare, but not wrong.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final

from tallystick.leases.lease import Lease
from tallystick_node.consensus.runner import Runner
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.replication.anti_entropy import AntiEntropy
from tallystick_node.contexts.replication.outgoing_stream import ContextLink
from tallystick_node.contexts.services.epoch_compaction import StaleSealTask
from tallystick_node.contexts.services.reconciler import ContextReconciler
from tallystick_node.contexts.worker.supervisor import Supervisor
from tallystick_node.feed.feed import Feed
from tallystick_node.peers.link import PeerLink
from tallystick_node.runtime.member_data import MemberData
from tallystick_node.runtime.node import Node
from tallystick_node.services.lease_expiry import LeaseExpiryTask
from tallystick_node.services.payload_collection import PayloadCollectionTask
from tallystick_node.services.retention.task import RetentionTask
from tallystick_node.sim.channel import SimChannel
from tallystick_node.sim.idle_contacts import settled_contact_checks
from tallystick_node.sim.idle_node import IdleNode, Periodic
from tallystick_node.sim.idle_renewals import futile_renewals, is_cut_off
from tallystick_node.sim.loop import Due, SimLoop, State
from tallystick_node.sim.waiting import frames_of, is_in_simulation

_CHECKS: Final = frozenset(
    function.__code__
    for function in (
        Runner._sleep,
        Runner._fail_expired,
        Node._checkpoints,
        Node._look_around,
        MemberData.run,
        LeaseExpiryTask.run,
        Feed._wait,
        DocumentHub.run,
        AntiEntropy.run,
        ContextReconciler.run,
        StaleSealTask.run,
        Supervisor._until_end,
    )
)
"""Functions that wait for a regular check, which finds nothing while `IdleNode.is_idle` holds and no lease is due."""

_RECONNECTS: Final = frozenset(
    function.__code__
    for function in (PeerLink.run, PeerLink._wait_accepted, ContextLink.run, ContextLink._wait_accepted)
)
"""Functions that wait for the next attempt to reach a peer, or for its end."""

_RENEWS: Final = Lease._renew_until_lost.__code__

_PERIODIC: Final = {
    RetentionTask._run.__code__: IdleNode.retention,
    PayloadCollectionTask.run.__code__: IdleNode.payload_collection,
}


@dataclass(slots=True)
class SortedTimers:
    """Timers of everything that runs. Those of paused and ended processes have no effect, and are left out.

    Attributes:
        repeating: have the same effect after the stretch as in it.
        periodic: must keep their rhythm, and must run when they have work.
        waking: wake a task, and must run on time.
        renewals: the same for tasks that will renew a lease, for which no scenario waits.
        futile: those of `repeating` that retry a renewal, each with the time at which it gives up.
        others: must run on time too: messages, syncs, and checks for deadlines that may be obsolete.
    """

    repeating: list[Due] = field(default_factory=list)
    periodic: dict[Due, Periodic] = field(default_factory=dict)
    waking: list[Due] = field(default_factory=list)
    renewals: list[Due] = field(default_factory=list)
    futile: dict[Due, float] = field(default_factory=dict)
    others: list[Due] = field(default_factory=list)


def sort_timers(
    loop: SimLoop, nodes: Mapping[str, IdleNode], is_unreachable: Callable[[str, str], bool]
) -> SortedTimers:
    """Sort the loop's timers. `is_unreachable` tells whether connecting from one place to another must fail."""
    tasks = {getattr(task, "_fut_waiter", None): task for task in asyncio.all_tasks(loop)}
    found = SortedTimers(futile=futile_renewals(loop, is_unreachable))
    repeated = found.futile.keys() | settled_contact_checks(loop, nodes, is_unreachable)
    for timer in loop.timers():
        process, owner = timer.process, getattr(timer.callback, "__self__", None)
        if process is not None and process.state is not State.RUNS:
            continue
        if timer in repeated or (
            isinstance(owner, SimChannel) and is_unreachable(owner._place, owner._address.rpartition(":")[0])
        ):
            found.repeating.append(timer)
        elif (task := _task_woken_by(timer, tasks)) is None:
            found.others.append(timer)
        elif (frame := _frame_of(timer, task)) is None:
            found.waking.append(timer)
        elif process is None:
            will_renew = frame.f_code is _RENEWS and not is_cut_off(frame.f_locals["self"]._calls, is_unreachable)
            (found.renewals if will_renew else found.waking).append(timer)
        elif frame.f_code in _PERIODIC:
            found.periodic[timer] = _PERIODIC[frame.f_code](nodes[process.name])
        elif frame.f_code in _CHECKS or (
            frame.f_code in _RECONNECTS and is_unreachable(process.name, frame.f_locals["self"].peer_id)
        ):
            found.repeating.append(timer)
        else:
            found.waking.append(timer)
    return found


def wakes_task(timer: Due) -> bool:
    """Return whether it is the timer of a sleep or a timeout."""
    return _is_timeout(timer) or (bool(timer.args) and isinstance(timer.args[0], asyncio.Future))


def _task_woken_by(timer: Due, tasks: Mapping[object, asyncio.Task[Any]]) -> asyncio.Task[Any] | None:
    owner = getattr(timer.callback, "__self__", None)
    if isinstance(owner, asyncio.Timeout):
        return getattr(owner, "_task", None)
    futures = getattr(owner, "_waiters", ()) if isinstance(owner, asyncio.Event) else timer.args[:1]
    return next((tasks.get(future) for future in futures if isinstance(future, asyncio.Future)), None)


def _frame_of(timer: Due, task: asyncio.Task[Any]) -> FrameType | None:
    """Return the innermost frame outside the simulation, or None for a timeout that another may have set."""
    frames = [frame for frame in frames_of(task) if not is_in_simulation(frame)]
    if not frames or (_is_timeout(timer) and frames[-1].f_code not in _RECONNECTS):
        return None
    return frames[-1]


def _is_timeout(timer: Due) -> bool:
    return isinstance(getattr(timer.callback, "__self__", None), asyncio.Timeout)
