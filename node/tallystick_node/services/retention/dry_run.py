"""Shows what a retention policy would remove from the logs of a namespace, and what blocks it. Changes nothing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tallystick.errors import NotFound
from tallystick_node.core.checks import check_name
from tallystick_node.core.retention import RetentionPolicy
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog, page_items
from tallystick_node.services.retention.log_reader import LogReader
from tallystick_node.services.retention.plan import Plan, is_bounded

PLAN_SHARE: Final = 0.5
"""Part of the caller's time limit after which a page ends early."""


@dataclass(frozen=True, slots=True)
class LogPlan:
    """What would be removed from a log, with its size and number of checkpoints."""

    plan: Plan
    size_bytes: int
    checkpoints: int


@dataclass(frozen=True, slots=True)
class PlanPage:
    """A page of logs from which the policy would remove something. `last` is the last log that was checked."""

    policy: RetentionPolicy
    logs: list[LogPlan]
    last: Target | None
    more: bool


class RetentionDryRun:
    """Plans retention without removing anything. Any node can do so.

    Args:
        clock: monotonic clock in seconds.
        unix_ms: returns the time for ages, or None if nothing may be removed by age now.
    """

    def __init__(
        self, log: ReplicatedLog, looks: LogReader, clock: Callable[[], float], unix_ms: Callable[[], int | None]
    ) -> None:
        self._log = log
        self._log_reader = looks
        self._clock = clock
        self._unix_ms = unix_ms

    async def plan(
        self,
        namespace: str,
        policy: RetentionPolicy | None,
        prefix: str,
        after: Target | None,
        limit: int,
        read_from: ReadOptions,
    ) -> PlanPage:
        """Return a page of plans, by agent and branch, for logs after `after`.

        Args:
            policy: policy to try instead of the namespace's own.
            limit: number of logs to check; 0 means the default page size.

        Raises:
            Invalid: a name is invalid, or the limit is too large.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_name("namespace", namespace)
        if prefix:
            check_name("prefix", prefix)
        items = page_items("limit", limit)
        ends_s = self._clock() + read_from.timeout_s * PLAN_SHARE
        await self._log.ready(read_from)
        chosen = policy if policy is not None else self._log_reader.policy(namespace)
        if not is_bounded(chosen):
            return PlanPage(chosen, [], None, more=False)
        page = self._log_reader.logs(namespace, prefix, after, items)
        found: list[LogPlan] = []
        for at, log in enumerate(page.items, start=1):
            planned = await self._plan_log(log, chosen)
            if planned is not None:
                found.append(planned)
            if self._clock() >= ends_s and at < len(page.items):
                return PlanPage(chosen, found, log.target, more=True)
        return PlanPage(chosen, found, page.items[-1].target if page.items else None, more=page.more)

    async def _plan_log(self, log: LogRecord, policy: RetentionPolicy) -> LogPlan | None:
        try:
            plan = await self._log_reader.plan_log(log, policy, self._unix_ms())
        except NotFound:  # it was deleted meanwhile
            return None
        if plan.wanted_seq == plan.anchor_seq:
            return None
        size_bytes = await self._log_reader.size_bytes(log, plan.anchor_seq, plan.upto_seq)
        return LogPlan(plan, size_bytes, self._log_reader.checkpoints(log, plan.upto_seq) if plan.mutations else 0)
