"""The lease of a worker. One task keeps the leases of all its runs with one request, so a run adds no work to that.

The request names the runs. So one that the worker has given up, or has never got, runs out by itself.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import batched
from typing import Final

from tallystick._common.call_limits import RUNS_RENEWED
from tallystick._connection.calls import Answer
from tallystick._util.routines import routine
from tallystick.errors import Refused, StaleOwner, TallystickError
from tallystick.leases.lease import RELEASE_TIMEOUT_S, ClientLeases
from tallystick.leases.renewals import RETRY_PAUSE_S, AwaitsRenewal
from tallystick.leases.watchdog import RENEWALS, BlockedRenewal
from tallystick.leases.write_epoch import FencedRequest, Upkeep, WriteEpoch
from tallystick.v1 import common_pb2, lease_pb2, workflow_pb2

_EARLY_S: Final = 0.02
"""A timer may fire this much before its time."""


class WorkerLease:
    """Renews the leases that a worker has claimed.

    Attributes:
        is_one_command: the nodes renew all runs as one lease. During an upgrade, they need an item for each.
    """

    def __init__(self, leases: ClientLeases, work: workflow_pb2.Work, actor: str, ttl_s: float) -> None:
        self.calls: Final = leases.calls
        self.watchdog: Final = leases.renewals.watchdog
        self.clock: Final = leases.calls.runtime.clock
        self.actor: Final = actor
        self.ttl_s: Final = ttl_s
        self.is_one_command = False
        self._renewals, self._work = leases.renewals, work
        self._held: dict[int, ClaimedLease] = {}
        self._sleep: asyncio.Future[None] | None = None
        self._due_s = math.inf

    def add(self, lease: ClaimedLease) -> None:
        """Renew a lease from now on. If its claim was answered late, it is due before the others."""
        if earlier := self._held.get(lease.number):  # The answer to its release is still on its way.
            earlier.lose()  # A refusal names only the run, so it would end both.
        self._held[lease.number] = lease
        if self._sleep is not None and self._next_time_s(lease.confirmed_s) < self._due_s:
            _resolve(self._sleep)

    def remove(self, lease: ClaimedLease) -> None:
        """Renew a lease no more."""
        del self._held[lease.number]

    async def run(self) -> None:
        """Renew the leases until this is cancelled."""
        while True:
            oldest_s = min([lease.confirmed_s for lease in self._held.values()], default=None)
            self._due_s = math.inf if oldest_s is None else self._next_time_s(oldest_s)
            if self._due_s > self.clock() + _EARLY_S:
                await self._sleep_until_due()
                continue
            self._lose_expired()
            if not all(await asyncio.gather(*map(self._renew, self._groups(list(self._held.values()))))):
                await self._renewals.sleep(RETRY_PAUSE_S)

    def blocked_renewals(self, leases: Sequence[ClaimedLease]) -> list[BlockedRenewal]:
        """Return what a thread sends for these leases."""
        return [
            BlockedRenewal(self._request(group), self.ttl_s / RENEWALS, partial(_confirm, group))
            for group in self._groups(leases)
        ]

    def ref(self, agent: str) -> common_pb2.AgentRef:
        """Return the name of an agent of this worker."""
        return common_pb2.AgentRef(namespace=self._work.namespace, agent=agent)

    def _next_time_s(self, confirmed_s: float) -> float:
        return self._renewals.next_time_s(confirmed_s, self.ttl_s / RENEWALS)

    async def _sleep_until_due(self) -> None:
        loop, left_s = asyncio.get_running_loop(), self._due_s - self.clock()
        self._sleep = sleep = loop.create_future()
        with routine(AwaitsRenewal(self.calls)):
            timer = None if math.isinf(left_s) else loop.call_later(left_s, _resolve, sleep)
            try:
                await sleep
            finally:
                self._sleep = None
                if timer is not None:
                    timer.cancel()

    def _groups(self, leases: Sequence[ClaimedLease]) -> list[tuple[ClaimedLease, ...]]:
        return list(batched(leases, RUNS_RENEWED if self.is_one_command else 1, strict=False))

    def _request(self, group: Sequence[ClaimedLease]) -> lease_pb2.RenewLeaseRequest:
        if len(group) == 1:
            return lease_pb2.RenewLeaseRequest(agent=self.ref(group[0].agent), epoch=group[0].epoch)
        work, numbers, epochs = self._work, [each.number for each in group], [each.epoch for each in group]
        runs = lease_pb2.ClaimedRuns(
            namespace=work.namespace, prefix=work.prefix, agent=work.agent, numbers=numbers, epochs=epochs
        )
        return lease_pb2.RenewLeaseRequest(runs=runs)

    async def _renew(self, group: Sequence[ClaimedLease]) -> bool:
        """Return whether the nodes have answered."""
        sent_s, oldest_s = self.clock(), min([lease.confirmed_s for lease in group])
        try:
            lost = set(await self._renewals.renew(self._request(group), oldest_s + self.ttl_s - sent_s))
        except Refused:
            lost = {lease.number for lease in group}
        except TallystickError:  # There is no majority, so retry while time is left.
            return False
        for lease in group:
            if lease.number in lost or not lease.is_held:  # A lost lease stays lost if the answer came too late.
                lease.lose()
        _confirm(group, sent_s, ())
        return True

    def _lose_expired(self) -> None:
        for lease in [each for each in self._held.values() if not each.is_held]:
            lease.lose()


class ClaimedLease:
    """The lease that came with the claim of a run. Ending the run releases it.

    Attributes:
        confirmed_s: when the claim or the last successful renewal was sent, by the client's steady clock.
        on_lost: is called once, when the lease ends in any way.
    """

    def __init__(self, renewer: WorkerLease, run: workflow_pb2.RunInfo, fence: WriteEpoch, sent_s: float) -> None:
        self.renewer: Final = renewer
        self.agent: Final = run.agent
        self.number: Final = run.number
        self.epoch: Final = run.epoch
        self.confirmed_s = sent_s
        self.on_lost: Callable[[], None] | None = None
        self._fence: WriteEpoch | None = fence
        self._has_ended = False
        renewer.add(self)
        # The fence keeps it for good, so that code which outlives the run cannot write without a lease.
        fence.take(self, Upkeep(self._while_blocked, self._in_step, None, self._raise_epoch, self._deferring_s))

    @property
    def is_held(self) -> bool:
        """Whether it has not ended and was renewed in time, as far as this program knows."""
        return self._fence is not None and self.renewer.clock() < self.confirmed_s + self.renewer.ttl_s

    @property
    def is_lost(self) -> bool:
        """The opposite of `is_held`."""
        return not self.is_held

    def is_due(self, periods: float) -> bool:
        """Return whether it is held, and was last renewed more than this many periods ago."""
        return self.is_held and self.renewer.clock() - self.confirmed_s > periods * self.renewer.ttl_s / RENEWALS

    async def send[T](self, request: FencedRequest, send: Callable[[], Awaitable[T]]) -> T:
        """Send a write under this lease, as the agent's own writes are sent."""
        if self._fence is None:
            raise self._lost_error()
        return await self._fence.send(request, send)

    async def ended_by[AnswerT: Answer](self, request: Awaitable[AnswerT]) -> AnswerT:
        """Return the answer to a request that releases the lease on the nodes."""
        try:
            answer = await request
        except StaleOwner:
            self.lose()
            raise
        self._has_ended = True
        self.lose()
        return answer

    def lose(self) -> None:
        """Stop using and renewing the lease."""
        if self._fence is not None:
            on_lost, self.on_lost, self._fence = self.on_lost, None, None  # Both would form reference cycles.
            self.renewer.remove(self)
            if on_lost is not None:
                on_lost()

    async def give_back(self) -> None:
        """Release the lease unless its run has done so, so that another worker need not wait until it expires."""
        renewer, calls = self.renewer, self.renewer.calls
        if not (self._has_ended or calls.closed):
            request = lease_pb2.ReleaseLeaseRequest(
                agent=renewer.ref(self.agent), epoch=self.epoch, actor=renewer.actor
            )
            with suppress(TallystickError):
                timeout_s = min(calls.timeout_s, RELEASE_TIMEOUT_S)
                await calls.write(lambda node: node.leases.ReleaseLease, request, key="", timeout_s=timeout_s)

    def _while_blocked(self) -> AbstractContextManager[None]:
        return self.renewer.watchdog.blocked(self, self.renewer.ttl_s / RENEWALS)

    def _in_step(self, name: str) -> AbstractContextManager[None]:
        return self.renewer.watchdog.step(name, self)

    def _deferring_s(self) -> float:
        # An overdue renewal can run while the begin is stored. A step that blocks the loop would hold it back.
        remaining_s = self.confirmed_s + self.renewer.ttl_s - self.renewer.clock()
        return remaining_s if remaining_s > self.renewer.ttl_s / 2 else 0.0

    async def _raise_epoch(self) -> None:
        """The run belongs to this epoch, so it is recovered instead."""
        self.lose()
        raise self._lost_error()

    def _lost_error(self) -> StaleOwner:
        return StaleOwner(f"the lease with epoch {self.epoch} is no longer held", metadata={"asked": str(self.epoch)})


def _confirm(group: Sequence[ClaimedLease], sent_s: float, lost: Sequence[int]) -> None:
    """Record a successful renewal. Any thread may call this."""
    refused = set(lost)
    for lease in group:
        if lease.number not in refused:
            lease.confirmed_s = max(lease.confirmed_s, sent_s)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
