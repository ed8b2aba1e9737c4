"""Expires leases that were not renewed. Only the leader does so.

The leader measures time to live on its monotonic clock and proposes `ExpireLease` with the fencing token and renewal
mark that it saw. The command has no effect if the lease was renewed since. So clocks decide only how soon a lost holder
is replaced, never whether two holders can write at once.

- A lease has its full time to live from the moment at which the leader applied its acquisition or last renewal. A new
  leader gives every lease the full time again.
- Time in which the event loop was blocked does not count, because no client could renew its lease then.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec import Struct

from tallystick.errors import TallystickError
from tallystick_node.core.leases import ExpireLease, LeaseRecord
from tallystick_node.core.types import Target
from tallystick_node.encoding.commands import batch_commands, encode_command
from tallystick_node.host import periodic
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.leases import LeaseQueries

log = logging.getLogger(__name__)

TICK_S: Final = 0.25
"""Interval between checks. A lease ends up to this much late."""

BLOCKED_AFTER_S: Final = 1.0
"""Maximum time counted between two checks. A longer interval means that the event loop was blocked."""

EXPIRED_AT_ONCE: Final = 200
"""Maximum number of leases expired in one check. The remaining ones follow in the next check."""

PROPOSE_TIMEOUT_S: Final = 2.0
"""Timeout for committing expirations."""

RETRY_S: Final = 1.0
"""Delay before an expiration that was not committed is proposed again."""

HELD_PAGE: Final = 200
"""Leases loaded at a time when this node becomes leader."""

_SPARE_HEAP_ENTRIES: Final = 1000
"""Number of outdated heap entries allowed in addition to one per lease."""


class _Timer(Struct):
    """A held lease and the time at which it expires."""

    epoch: int
    mark: int
    due_s: float


class LeaseExpiryTask:
    """Background task that expires leases.

    Args:
        clock: monotonic clock in seconds.
    """

    def __init__(self, log: ReplicatedLog, reads: LeaseQueries, clock: Callable[[], float]) -> None:
        self._log = log
        self._reads = reads
        self._clock = clock
        self._term: int | None = None
        self._awake_s = 0.0
        self._looked_s = clock()
        self._counted: dict[Target, _Timer] = {}
        self._dues: list[tuple[float, Target]] = []
        """Heap with an entry for each held lease, no later than its expiry, and outdated entries."""

    async def run(self) -> None:
        """Check leases until cancelled."""
        while True:
            await periodic.sleep(TICK_S)
            await self.expire_due()

    async def expire_due(self) -> None:
        """Propose the expiration of leases whose time is up."""
        self._count_time()
        term = self._log.leading_term
        if term != self._term:
            self.reset()
            self._term = term
            if term is not None:
                await self._load_leases()
        if self._term is not None:
            await self._expire()

    def on_leases_changed(self, records: Sequence[LeaseRecord]) -> None:
        """Record leases that were acquired, renewed or ended, in the order of their commits."""
        if self._term is None:
            return
        for record in records:
            if record.is_held:
                self._count(record)
            else:
                self._counted.pop(record.target, None)

    def reset(self) -> None:
        """Discard all recorded leases. The next check loads them again, with their full time to live."""
        self._term = None
        self._counted.clear()
        self._dues.clear()

    def _count_time(self) -> None:
        now_s = self._clock()
        self._awake_s += min(now_s - self._looked_s, BLOCKED_AFTER_S)
        self._looked_s = now_s

    def _now_s(self) -> float:
        """Return the seconds counted so far, without time in which the event loop was blocked."""
        return self._awake_s + min(self._clock() - self._looked_s, BLOCKED_AFTER_S)

    async def _load_leases(self) -> None:
        """Load all held leases and give each its full time to live."""
        after: Target | None = None
        while self._term is not None:
            page = self._log.read_or_stop(partial(self._reads.held, after, HELD_PAGE))
            for record in page.items:
                if record.target not in self._counted:  # otherwise a newer record arrived meanwhile
                    self._count(record)
            if not page.more:
                return
            after = page.items[-1].target
            await asyncio.sleep(0)

    def _count(self, record: LeaseRecord) -> None:
        counted = self._counted.get(record.target)
        if counted is not None and (counted.epoch, counted.mark) == (record.epoch, record.mark):
            return
        due_s = self._now_s() + record.ttl_ms / 1000
        self._counted[record.target] = _Timer(record.epoch, record.mark, due_s)
        if counted is None or counted.due_s > due_s:  # else the old heap entry is moved when it comes up
            self._push(due_s, record.target)

    def _push(self, due_s: float, target: Target) -> None:
        heapq.heappush(self._dues, (due_s, target))
        if len(self._dues) > 2 * len(self._counted) + _SPARE_HEAP_ENTRIES:
            self._dues = [(counted.due_s, each) for each, counted in self._counted.items()]
            heapq.heapify(self._dues)

    def _due(self) -> list[tuple[Target, _Timer]]:
        """Return leases whose time is up. They are due again after `RETRY_S` if no command changes them before."""
        now_s = self._now_s()
        found: list[tuple[Target, _Timer]] = []
        while self._dues and self._dues[0][0] <= now_s and len(found) < EXPIRED_AT_ONCE:
            _, target = heapq.heappop(self._dues)
            counted = self._counted.get(target)
            if counted is None:
                continue
            if counted.due_s <= now_s:
                found.append((target, counted))
                counted.due_s = now_s + RETRY_S
            self._push(counted.due_s, target)
        return found

    async def _expire(self) -> None:
        due = self._due()
        if not due:
            return
        now_ms = self._log.unix_ms()
        commands = [encode_command(ExpireLease(now_ms, target, each.epoch, each.mark)) for target, each in due]
        try:
            for data in batch_commands(commands):
                await self._log.propose(data, PROPOSE_TIMEOUT_S)
        except TallystickError as error:
            log.info(
                "could not expire leases; retrying",
                extra={"event": "leases_not_expired", "count": len(due), "why": str(error)},
            )
