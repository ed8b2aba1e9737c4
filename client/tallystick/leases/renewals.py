"""Renew the leases of one client together: those due at the same time are in one request.

- Leases of equal duration are due at the same times. These times differ between clients, to spread the load.
- A lost lease fails alone. Without an answer, all renewals of the request fail, and each lease retries.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from tallystick._common.call_limits import REQUEST_LEASES
from tallystick._util.late_task import LateTask
from tallystick._util.routines import routine
from tallystick.errors import Reason, TallystickError, error_for
from tallystick.leases.watchdog import Watchdog
from tallystick.v1 import lease_pb2

if TYPE_CHECKING:
    from tallystick._connection.calls import Calls

RETRY_PAUSE_S: Final = 0.05
"""Pause between a failed renewal and the next."""

GATHER_S: Final = 0.01
"""How long a renewal waits for others to join its request."""

_LEAST_S: Final = 0.001
"""Minimum time limit of a request."""

_LEAST_PERIODS: Final = 0.1
"""A lease is due again after at least this part of its period, since timers are not exact."""


class AwaitsRenewal(NamedTuple):
    """The routine of a task that sleeps until it renews a lease."""

    calls: Calls


class SendsRenewals(NamedTuple):
    """The routine of a task that tries to reach a node with renewals until `ends_s`."""

    calls: Calls
    ends_s: float


class _Renewal(NamedTuple):
    """A renewal that waits to be sent. `lost` gets what `Renewals.renew` returns, or None if it must be sent singly."""

    request: lease_pb2.RenewLeaseRequest
    ends_s: float
    lost: asyncio.Future[Sequence[int] | None]

    def resolve(self, lost: Sequence[int] | None) -> None:
        """Finish the renewal, unless it is finished."""
        if not self.lost.done():
            self.lost.set_result(lost)

    def fail(self, reason: str, message: str, metadata: Mapping[str, str]) -> None:
        """Finish the renewal with an error, unless it is finished."""
        if not self.lost.done():
            self.lost.set_exception(error_for(reason, message, metadata))


class Renewals:
    """Sends the renewals of one client.

    Attributes:
        watchdog: sends them instead while a step blocks the event loop.
    """

    def __init__(self, calls: Calls) -> None:
        self.watchdog: Final = Watchdog(calls)
        self._calls = calls
        self._phase: float | None = None
        self._waiting: list[_Renewal] = []
        self._sending: set[asyncio.Task[None]] = set()

    def next_time_s(self, renewed_s: float, period_s: float) -> float:
        """Return when a lease is due again: 0.1 to 1.1 periods later, together with others of its period."""
        if self._phase is None:
            self._phase = self._calls.runtime.rng.random()
        return (math.ceil(renewed_s / period_s - self._phase + _LEAST_PERIODS) + self._phase) * period_s

    async def sleep(self, seconds: float) -> None:
        """Wait for the next attempt to renew a lease."""
        with routine(AwaitsRenewal(self._calls)):
            await asyncio.sleep(seconds)

    def begin_after(self, seconds: float, renew: Callable[[], Coroutine[object, object, None]]) -> LateTask:
        """Return the task that renews a lease, which begins when its first renewal is due."""
        with routine(AwaitsRenewal(self._calls)):
            return LateTask(seconds, renew)

    async def renew_single(self, request: lease_pb2.RenewLeaseRequest, timeout_s: float | None) -> Sequence[int]:
        """Renew one lease at once. For the lease of a worker, return the numbers of the runs that it has lost.

        Raises:
            Refused: the lease was lost.
            Unavailable, Undecided: no majority answered.
        """
        answer = await self._calls.write(lambda node: node.leases.RenewLease, request, key="", timeout_s=timeout_s)
        return answer.lost

    async def renew(self, request: lease_pb2.RenewLeaseRequest, timeout_s: float | None) -> Sequence[int]:
        """Renew one lease, together with others that are due.

        The request has the shortest time limit of its leases, so it may fail earlier than `timeout_s`. Returns and
        raises as `renew_single`.
        """
        ends_s = self._calls.runtime.clock() + (self._calls.timeout_s if timeout_s is None else timeout_s)
        loop = asyncio.get_running_loop()
        renewal = _Renewal(request, ends_s, loop.create_future())
        if not self._waiting:
            loop.call_later(GATHER_S, self._send)
        self._waiting.append(renewal)
        lost = await renewal.lost
        return await self.renew_single(request, self._remaining_s(ends_s)) if lost is None else lost

    def _send(self) -> None:
        waiting, self._waiting = self._waiting, []
        waiting = [each for each in waiting if not each.lost.done()]  # without those whose lease was released
        for first in range(0, len(waiting), REQUEST_LEASES):
            sending = asyncio.create_task(self._renew_together(waiting[first : first + REQUEST_LEASES]))
            self._sending.add(sending)
            sending.add_done_callback(self._sending.discard)

    async def _renew_together(self, renewals: list[_Renewal]) -> None:
        request = lease_pb2.RenewLeasesRequest(leases=[each.request for each in renewals])
        ends_s = min(each.ends_s for each in renewals)
        timeout_s = self._remaining_s(ends_s)
        try:
            with routine(SendsRenewals(self._calls, ends_s)):
                answer = await self._calls.write(
                    lambda node: node.leases.RenewLeases, request, key="", timeout_s=timeout_s
                )
        except TallystickError as error:
            if error.reason is Reason.DENIED:  # the right to one agent must not end the other leases
                for renewal in renewals:
                    renewal.resolve(None)
            for renewal in renewals:
                renewal.fail(error.reason, error.message, error.metadata)
        else:
            for renewal, result in zip(renewals, answer.renewals, strict=False):
                if result.reason:
                    renewal.fail(result.reason, result.message, result.metadata)
                else:
                    renewal.resolve(result.lost)
        finally:
            for renewal in renewals:
                renewal.fail(Reason.UNDECIDED, "the renewal was not answered", {})

    def _remaining_s(self, ends_s: float) -> float:
        return max(_LEAST_S, ends_s - self._calls.runtime.clock())
