"""Skips stretches of virtual time in which the nodes only exchange heartbeats.

1. A stretch is idle when no node's log, role, links or documents and no fault have changed for `QUIET_S`.
2. It ends at the next event: a timer of the scenario, of a client or of a call, the end of a lease, or a run of
   retention that removes something. Attempts to renew a lease that reach no node are no events, but their end is.
3. All clocks jump to `LEAD_IN_S` before that event, except those of heartbeats and elections, and the timers of regular
   checks move with them. The rest is simulated, so each check has seen the new time before the event.

A node marks its regular timers with `host/periodic.py`, and a client with `tallystick/_util/routines.py`.

Looking changes nothing: a run without a skipped stretch has the same trace as with skipping turned off.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
import bisect
import math
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, Final, cast

from msgspec import Struct, field

from tallystick._connection.calls import Calls
from tallystick._connection.endpoint import Endpoint
from tallystick._util.late_task import LateTask
from tallystick._util.routines import ROUTINE
from tallystick.contexts.leader_contact import AwaitsCheck, Contact, LeaderContacts
from tallystick.errors import TallystickError
from tallystick.leases.renewals import AwaitsRenewal, SendsRenewals
from tallystick_node.core.types import LogRecord
from tallystick_node.host.periodic import Tick
from tallystick_node.runtime.node import Node
from tallystick_node.services.payload_collection import LOOK_EVERY_S
from tallystick_node.services.retention.plan import Plan, is_bounded
from tallystick_node.sim.channel import SimChannel
from tallystick_node.sim.clients import SimEnvironment
from tallystick_node.sim.host import QUICK_SYNC_S, SimHost, SimMachine
from tallystick_node.sim.loop import ScheduledCall, SimLoop, State
from tallystick_node.sim.network import Network
from tallystick_node.sim.node import SimNode
from tallystick_node.sim.time_limit import TimeLimit

QUIET_S: Final = 6.0
"""Time without a change before a skip: longer than the interval of any regular check, and than three elections."""
LONG_S: Final = 10.0
"""Nothing is skipped if a task wakes within this time."""
LEAD_IN_S: Final = 1.2
"""Time that is simulated after a skip, besides three heartbeats. The leader must compare the clocks again, and removes
nothing by age for a second after that."""
_AWAITED_S: Final = 60.0
"""Only timers further away extend the default time limit: those that a finished call leaves behind are nearer."""
_NEVER_S: Final = 1e9
"""Time beyond which nothing is skipped, 31 years: a float must still tell microseconds apart."""
_LOOK_EVERY_S: Final = 0.5
_LOOK_AGAIN_S: Final = 0.137
"""Pause after a look that met a message or a sync; it is out of step with the heartbeats."""

_PAGE: Final = 200
_SETTLED_MS: Final = 20
"""Distance from the wall clock beyond which cluster time is still being corrected, a little with each heartbeat."""
_MARGIN_MS: Final = 1000
"""Allowance for corrections of cluster time."""


class IdleSkipper:
    """Implements `SimLoop.on_idle`."""

    def __init__(self, network: Network, nodes: Mapping[str, SimNode], limit: TimeLimit) -> None:
        self._network = network
        self._loop = network.loop
        self._nodes = nodes
        self._limit = limit
        self._progress: object = None
        self._changed_s = 0.0

    def __call__(self) -> float:
        """Skip time if that is possible now; return the time until the next call."""
        running = self._loop.look(self._quiet_nodes)
        if running is None:
            return _LOOK_EVERY_S
        timers = _sort_timers(self._loop, running, self._is_unreachable)
        seconds, is_awaited = self._loop.look(lambda: self._stretch(running, timers))
        if seconds < _LOOK_EVERY_S:
            return _LOOK_AGAIN_S
        self._skip(seconds, running, timers, is_awaited=is_awaited)
        return self._lead_in_s

    @property
    def _lead_in_s(self) -> float:
        return LEAD_IN_S + 3 * max(node.tuning.heartbeat_s for node in self._nodes.values())

    def _quiet_nodes(self) -> dict[str, IdleNode] | None:
        """Return the running nodes if nothing has happened for long enough, else None."""
        now_s = self._loop.now_s
        running = self._idle_nodes() if self._may_skip() else None
        progress = None if running is None else (self._faults(), [node.progress() for node in running.values()])
        if progress is None or progress != self._progress:
            self._progress, self._changed_s = progress, now_s
            return None
        quiet_s = max(QUIET_S, *(3 * node.tuning.election_max_s for node in self._nodes.values()))
        return running if now_s - self._changed_s >= quiet_s else None

    def _may_skip(self) -> bool:
        """Return whether a scenario runs and sleeps, and no fault has effects that depend on chance or on each step."""
        if self._limit.timer is None or self._network.delay_s or any(self._network.loss_share.values()):
            return False
        if len({node.machine.wall_offset_s for node in self._nodes.values()}) > 1:
            return False
        soon_s = self._loop.now_s + LONG_S
        soon = {each for each in self._loop.timers() if each.when_s < soon_s and not each.process and _wakes_task(each)}
        if soon:
            soon -= _futile_renewals(self._loop, self._is_unreachable).keys()
        if soon:
            soon -= _settled_contact_checks(self._loop, self._idle_nodes() or {}, self._is_unreachable)
        return not soon

    def _idle_nodes(self) -> dict[str, IdleNode] | None:
        found = {}
        for name, node in self._nodes.items():
            if node.is_up and not node.is_paused:
                if node.running is None or node.is_ending:
                    return None
                found[name] = IdleNode(*node.running, node.machine)
        return found if all(node.is_idle() for node in found.values()) else None

    def _faults(self) -> object:
        cuts = [self._network.is_cut(source, target) for source in self._nodes for target in self._nodes]
        return cuts, [(node.is_up, node.machine.wall_offset_s, node.machine.lag_s) for node in self._nodes.values()]

    def _is_unreachable(self, place: str, target: str) -> bool:
        node = self._nodes.get(target)
        is_cut = self._network.is_cut(place, target) or self._network.is_cut(target, place)
        return is_cut or node is None or not node.is_up or node.is_paused

    def _stretch(self, running: Mapping[str, IdleNode], timers: _SortedTimers) -> tuple[float, bool]:
        """Return the time that can be skipped, and whether a timer or a lease is awaited, which extends the limit."""
        now_s, limit = self._loop.now_s, self._limit.timer
        assert limit is not None  # noqa: S101 - for the type
        woken_s = min((timer.when_s - now_s for timer in (*timers.waking, *timers.renewals)), default=math.inf)
        expiry_s = min((node.next_expiry_s() for node in running.values()), default=math.inf)
        others = [timer for timer in timers.others if timer is not limit]
        retried_s = [ends_s - timer.when_s for timer, ends_s in timers.futile.items()]  # no timer moves past its end
        event_s = min([woken_s, expiry_s, *retried_s, *(timer.when_s - now_s for timer in others)])
        if woken_s < LONG_S or event_s < self._lead_in_s:
            return 0.0, False
        will_expire = expiry_s < min((timer.when_s - now_s for timer in timers.renewals), default=math.inf)
        has_long_timer = any(now_s + _AWAITED_S < timer.when_s < _NEVER_S for timer in (*timers.waking, *others))
        is_awaited = self._limit.is_default and (will_expire or has_long_timer or bool(timers.futile))
        if not is_awaited:
            event_s = min(event_s, limit.when_s - now_s)
        event_s = min(event_s, _NEVER_S - now_s)
        runs_s = (_needed_run_s(task, timer.when_s - now_s, event_s) for timer, task in timers.periodic.items())
        return min([event_s, *runs_s]) - self._lead_in_s, is_awaited

    def _skip(
        self, seconds: float, running: Mapping[str, IdleNode], timers: _SortedTimers, *, is_awaited: bool
    ) -> None:
        ends_s = self._loop.now_s + seconds
        moved: dict[ScheduledCall, float] = {timer: timer.when_s + seconds for timer in timers.repeating}
        for timer, task in timers.periodic.items():
            if timer.when_s < ends_s:
                moved[timer] = timer.when_s + math.ceil((ends_s - timer.when_s) / task.every_s) * task.every_s
        if is_awaited and self._limit.timer is not None:
            moved[self._limit.timer] = self._limit.timer.when_s + seconds
        self._network.trace.add(f"skip {seconds:.3f} idle seconds")
        for node in running.values():
            node.skip(seconds)
        self._loop.skip(seconds, moved)


def _needed_run_s(task: _Periodic, next_s: float, event_s: float) -> float:
    """Return the time until the first run before an event that must be simulated; infinite if there is none."""
    if next_s > event_s:
        return math.inf
    last = math.floor((event_s - next_s) / task.every_s)
    if task.has_work(next_s + last * task.every_s):
        first = bisect.bisect_left(range(last), 1, key=lambda run: task.has_work(next_s + run * task.every_s))
        return next_s + first * task.every_s
    return next_s + last * task.every_s if task.is_reported else math.inf


class _Periodic(Struct, frozen=True):
    """Task that removes old data at long intervals.

    Attributes:
        has_work: whether a run in so many seconds would remove something. Once true, it is true for later times.
        is_reported: whether the status shows the time of its last run.
    """

    every_s: float
    has_work: Callable[[float], bool]
    is_reported: bool = False


class IdleNode:
    """View of a running node.

    It reads private attributes of the node's parts, so that they need no methods for the simulation.
    """

    def __init__(self, node: Node, host: SimHost, machine: SimMachine) -> None:
        self._parts = node._parts
        self._config = node._config
        self._host = host
        self._machine = machine

    def progress(self) -> object:
        """Return a value that changes when the node does more than exchange heartbeats."""
        status, worker = self._parts.replica.status(), self._host.worker
        return (
            (self._host, status.term, status.leader_id, status.connected, self._parts.replica.accepts_writes),
            (status.first_index, status.last_index, status.commit_index, status.applied_index),
            (worker, worker.work_count) if worker is not None else None,
        )

    def is_idle(self) -> bool:
        """Return whether it has no fault, caller or deadline that only its regular checks would notice."""
        machine, worker, contexts = self._machine, self._host.worker, self._parts.contexts.get()
        if machine.is_stuck or machine.sync_s != QUICK_SYNC_S or machine.is_state_rotten:
            return False
        if worker is not None and (worker.stands or contexts.hub.worker_tasks.needs_full_scan):
            return False
        if self._parts.status.has_leader and abs(self._parts.time.offset_ms) > _SETTLED_MS:
            return False
        has_presence = any(document.states for document in contexts.hub.presence._documents.values())
        return not (self._parts.runner._callers._waiting or contexts._seals._since_s or has_presence)

    def next_expiry_s(self) -> float:
        """Return the time until it ends a lease; infinite if it counts none."""
        task = self._parts.lease_expiry
        return min((counted.due_s for counted in task._counted.values()), default=math.inf) - task._now_s()

    def retention(self) -> _Periodic:
        """Return the task that applies retention policies."""
        return _Periodic(self._config.retention_every_s, self._would_retain, self._parts.replica.raft.is_leader)

    def payload_collection(self) -> _Periodic:
        """Return the task that deletes unused payloads."""
        return _Periodic(min(LOOK_EVERY_S, self._config.payload_grace_s / 4), self._would_collect)

    def skip(self, seconds: float) -> None:
        """Count time that was skipped: leases age, but the leader and its followers have missed no heartbeat."""
        leases = self._parts.lease_expiry
        leases._awake_s += seconds
        leases._looked_s += seconds
        if self._parts.status.has_leader:  # else the time since its last contact with a leader goes on growing
            self._host.skipped_s += seconds

    def _unix_ms_in(self, seconds: float) -> int:
        return self._parts.time.unix_ms() + round(seconds * 1000) + _MARGIN_MS

    def _would_collect(self, in_s: float) -> bool:
        reads, after = self._parts.database.reads.payloads, ""
        before_ms = max(0, self._unix_ms_in(in_s - self._config.payload_grace_s))
        while self._parts.replica.raft.is_leader:
            page = reads.usages(after, _PAGE)
            if any(reads.is_collectable(usage.namespace, before_ms) for usage in page.items):
                return True
            if not page.more:
                break
            after = page.items[-1].namespace
        return False

    def _would_retain(self, in_s: float) -> bool:
        if not self._parts.replica.raft.is_leader:
            return False
        reader, now_ms = self._parts._log_reader, self._unix_ms_in(in_s)
        try:
            return any(
                _finish(reader.plan_log(log, record.policy, now_ms)).mutations
                for record in reader.policies()
                if is_bounded(record.policy)
                for log in self._logs(record.namespace)
            )
        except TallystickError:  # the run itself must meet this error
            return True

    def _logs(self, namespace: str) -> Iterator[LogRecord]:
        after = None
        while True:
            page = self._parts._log_reader.logs(namespace, "", after, _PAGE)
            yield from page.items
            if not page.more:
                return
            after = page.items[-1].target


def _finish(planning: Coroutine[Any, None, Plan]) -> Plan:
    """Run a coroutine that awaits only `asyncio.sleep(0)`."""
    try:
        while planning.send(None) is None:
            pass
    except StopIteration as end:
        plan: Plan = end.value
        return plan
    raise AssertionError("planning a removal waited for something")


_PERIODIC: Final = {"retention": IdleNode.retention, "payloads": IdleNode.payload_collection}


class _SortedTimers(Struct):
    """Timers of everything that runs. Those of paused and ended processes have no effect, and are left out.

    Attributes:
        repeating: have the same effect after the stretch as in it.
        periodic: must keep their rhythm, and must run when they have work.
        waking: wake a task, and must run on time.
        renewals: the same for tasks that will renew a lease, for which no scenario waits.
        futile: those of `repeating` that retry a renewal, each with the time at which it gives up.
        others: must run on time too: messages, syncs, and checks for deadlines that may be obsolete.
    """

    repeating: list[ScheduledCall] = field(default_factory=list)
    periodic: dict[ScheduledCall, _Periodic] = field(default_factory=dict)
    waking: list[ScheduledCall] = field(default_factory=list)
    renewals: list[ScheduledCall] = field(default_factory=list)
    futile: dict[ScheduledCall, float] = field(default_factory=dict)
    others: list[ScheduledCall] = field(default_factory=list)


def _sort_timers(
    loop: SimLoop, nodes: Mapping[str, IdleNode], is_unreachable: Callable[[str, str], bool]
) -> _SortedTimers:
    """Sort the loop's timers. `is_unreachable` tells whether connecting from one place to another must fail.

    A timer that this module does not know ends the stretch. So a new timer in a node can make skipping rare, but not
    wrong.
    """
    tasks = {getattr(task, "_fut_waiter", None): task for task in asyncio.all_tasks(loop)}
    found = _SortedTimers(futile=_futile_renewals(loop, is_unreachable))
    repeated = found.futile.keys() | _settled_contact_checks(loop, nodes, is_unreachable)
    for timer in loop.timers():
        process, owner = timer.process, getattr(timer.callback, "__self__", None)
        if process is not None and process.state is not State.RUNS:
            continue
        if timer in repeated or (
            isinstance(owner, SimChannel) and is_unreachable(owner._place, owner._address.rpartition(":")[0])
        ):
            found.repeating.append(timer)
        elif process is not None and isinstance(tick := timer.callback, Tick):
            if tick.job in _PERIODIC:
                found.periodic[timer] = _PERIODIC[tick.job](nodes[process.name])
            else:
                finds_nothing = tick.peer_id is None or is_unreachable(process.name, tick.peer_id)
                (found.repeating if finds_nothing else found.waking).append(timer)
        elif isinstance(mark := _routine_of(timer), AwaitsRenewal) and not is_cut_off(mark.calls, is_unreachable):
            found.renewals.append(timer)
        elif _task_woken_by(timer, tasks) is None:
            found.others.append(timer)
        else:
            found.waking.append(timer)
    return found


def _wakes_task(timer: ScheduledCall) -> bool:
    """Return whether it is the timer of a sleep or a timeout."""
    return _is_timeout(timer) or (bool(timer.args) and isinstance(timer.args[0], asyncio.Future))


def _task_woken_by(timer: ScheduledCall, tasks: Mapping[object, asyncio.Task[Any]]) -> asyncio.Task[Any] | None:
    owner = getattr(timer.callback, "__self__", None)
    if isinstance(owner, asyncio.Timeout):
        return getattr(owner, "_task", None)
    futures = getattr(owner, "_waiters", ()) if isinstance(owner, asyncio.Event) else timer.args[:1]
    return next((tasks.get(future) for future in futures if isinstance(future, asyncio.Future)), None)


def _routine_of(timer: ScheduledCall) -> object:
    """Return the mark of the client's task that the timer wakes or begins, or None."""
    task, mark = timer.context.get(ROUTINE, (None, None))
    if isinstance(getattr(timer.callback, "__self__", None), LateTask):
        return mark
    is_own = timer.process is None and timer.args and timer.args[0] is getattr(task, "_fut_waiter", None)
    return mark if is_own else None


def _is_timeout(timer: ScheduledCall) -> bool:
    return isinstance(getattr(timer.callback, "__self__", None), asyncio.Timeout)


def is_cut_off(calls: Calls, is_unreachable: Callable[[str, str], bool]) -> bool:
    """Return whether a client has no connection, and cannot open one."""
    outside = calls.runtime
    if not isinstance(outside, SimEnvironment):
        return False
    for endpoint in calls.endpoints.all():
        channel = cast("SimChannel | None", endpoint._channel)
        address = endpoint.address if channel is None else channel._address
        if endpoint.is_connected() or not is_unreachable(outside._place, address.rpartition(":")[0]):
            return False
    return True


def _futile_renewals(loop: SimLoop, is_unreachable: Callable[[str, str], bool]) -> dict[ScheduledCall, float]:
    """Return the timers at which such renewals wait, each with the time at which its renewal gives up.

    Their attempts fail alike until a fault ends or their time is over, and no node sees them. So they may be skipped.
    """
    return {
        timer: mark.ends_s
        for timer in loop.timers()
        if isinstance(mark := _routine_of(timer), SendsRenewals) and is_cut_off(mark.calls, is_unreachable)
    }


def _settled_contact_checks(
    loop: SimLoop, nodes: Mapping[str, IdleNode], is_unreachable: Callable[[str, str], bool]
) -> set[ScheduledCall]:
    """Return the timers of the checks after which the stream would stay at its node."""

    def is_settled(contacts: LeaderContacts, endpoint: Endpoint) -> bool:
        channel = cast("SimChannel | None", endpoint._channel)
        if channel is None:
            return False

        name = channel._address.rpartition(":")[0]
        is_served = name in nodes and not is_unreachable(channel._place, name) and nodes[name]._parts.status.has_leader
        _, last = contacts._checked.get(endpoint, (0.0, None))
        return len(contacts._calls.endpoints.all()) == 1 or is_served or last is Contact.NO_MAJORITY

    return {each for each in loop.timers() if isinstance(mark := _routine_of(each), AwaitsCheck) and is_settled(*mark)}
