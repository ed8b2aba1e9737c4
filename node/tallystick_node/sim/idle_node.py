"""Tells whether a running node is idle, and when it next has work that depends on time.

It reads private attributes of the node's parts, so that they need no methods for the simulation.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Final

from tallystick.errors import TallystickError
from tallystick_node.core.types import LogRecord
from tallystick_node.runtime.node import Node
from tallystick_node.services.payload_collection import LOOK_EVERY_S
from tallystick_node.services.retention.plan import Plan, is_bounded
from tallystick_node.sim.host import QUICK_SYNC_S, SimHost, SimMachine

_PAGE: Final = 200
_SETTLED_MS: Final = 20
"""Distance from the wall clock beyond which cluster time is still being corrected, a little with each heartbeat."""
_MARGIN_MS: Final = 1000
"""Allowance for corrections of cluster time."""


@dataclass(frozen=True, slots=True)
class Periodic:
    """Task that removes old data at long intervals.

    Attributes:
        has_work: whether a run in so many seconds would remove something. Once true, it is true for later times.
        is_reported: whether the status shows the time of its last run.
    """

    every_s: float
    has_work: Callable[[float], bool]
    is_reported: bool = False


class IdleNode:
    """View of a running node."""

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
        machine, worker, contexts = self._machine, self._host.worker, self._parts.contexts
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

    def retention(self) -> Periodic:
        """Return the task that applies retention policies."""
        return Periodic(self._config.retention_every_s, self._would_retain, self._parts.replica.raft.is_leader)

    def payload_collection(self) -> Periodic:
        """Return the task that deletes unused payloads."""
        return Periodic(min(LOOK_EVERY_S, self._config.payload_grace_s / 4), self._would_collect)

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
