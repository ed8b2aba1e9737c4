"""Skips stretches of virtual time in which the nodes only exchange heartbeats.

1. A stretch is idle when no node's log, role, links or documents and no fault have changed for `QUIET_S`.
2. It ends at the next event: a timer of the scenario, of a client or of a call, the end of a lease, or a run of
   retention that removes something. Attempts to renew a lease that reach no node are no events, but their end is.
3. All clocks jump to `LEAD_IN_S` before that event, except those of heartbeats and elections, and the timers of regular
   checks move with them. The rest is simulated, so each check has seen the new time before the event.

Looking changes nothing: a run without a skipped stretch has the same trace as with skipping turned off.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Mapping
from typing import Final

from tallystick_node.sim.idle_contacts import settled_contact_checks
from tallystick_node.sim.idle_node import IdleNode, Periodic
from tallystick_node.sim.idle_renewals import futile_renewals
from tallystick_node.sim.idle_timers import SortedTimers, sort_timers, wakes_task
from tallystick_node.sim.loop import Due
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
        timers = sort_timers(self._loop, running, self._is_unreachable)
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
        soon = {each for each in self._loop.timers() if each.when_s < soon_s and not each.process and wakes_task(each)}
        if soon:
            soon -= futile_renewals(self._loop, self._is_unreachable).keys()
        if soon:
            soon -= settled_contact_checks(self._loop, self._idle_nodes() or {}, self._is_unreachable)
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

    def _stretch(self, running: Mapping[str, IdleNode], timers: SortedTimers) -> tuple[float, bool]:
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

    def _skip(self, seconds: float, running: Mapping[str, IdleNode], timers: SortedTimers, *, is_awaited: bool) -> None:
        ends_s = self._loop.now_s + seconds
        moved: dict[Due, float] = {timer: timer.when_s + seconds for timer in timers.repeating}
        for timer, task in timers.periodic.items():
            if timer.when_s < ends_s:
                moved[timer] = timer.when_s + math.ceil((ends_s - timer.when_s) / task.every_s) * task.every_s
        if is_awaited and self._limit.timer is not None:
            moved[self._limit.timer] = self._limit.timer.when_s + seconds
        self._network.trace.add(f"skip {seconds:.3f} idle seconds")
        for node in running.values():
            node.skip(seconds)
        self._loop.skip(seconds, moved)


def _needed_run_s(task: Periodic, next_s: float, event_s: float) -> float:
    """Return the time until the first run before an event that must be simulated; infinite if there is none."""
    if next_s > event_s:
        return math.inf
    last = math.floor((event_s - next_s) / task.every_s)
    if task.has_work(next_s + last * task.every_s):
        first = bisect.bisect_left(range(last), 1, key=lambda run: task.has_work(next_s + run * task.every_s))
        return next_s + first * task.every_s
    return next_s + last * task.every_s if task.is_reported else math.inf
