"""The lease of a run, which is acquired again if it ran out and no other client had it meanwhile.

That happens when the whole program stands still for longer than the lease lasts: in a debugger, or on a laptop that
sleeps. Each acquisition raises the epoch by one, so the new epoch shows whether another client had the lease.
"""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import suppress
from types import TracebackType
from typing import Final, Self

from tallystick._connection.environment import Environment
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Conflict, Reason, StaleOwner, TallystickError
from tallystick.leases.lease import ManagedLease
from tallystick.leases.write_epoch import Upkeep, WriteEpoch
from tallystick.runs.steps import StepRequests
from tallystick.v1 import lease_pb2

log = logging.getLogger(__name__)

_WAIT_S: Final = 3600.0
"""How long one attempt to acquire the lease waits. There is always another one."""

_HOLDER: Final = re.compile(r"(?s).*@(?P<host>[^@]*):(?P<pid>\d+)#[^#]*")
_HOLDER_PART_CHARS: Final = 50


class RunLease:
    """Holds an agent's lease for a run: `async with RunLease(...)`.

    Args:
        writer: its fence gets the epoch, so all writes of the `Agent` object carry it.

    Attributes:
        prefix: that of the names of the run's steps. If it is set, `start` comes with the lease.
        start: what the run must know; None before the lease is acquired, and without a `prefix`.
    """

    def __init__(self, writer: StepRequests, ttl_s: float) -> None:
        self._agent = writer.ref.agent
        self._fence = writer.fence
        self._writer, self._ttl_s = writer, ttl_s
        self._lease: ManagedLease | None = None
        self._own = WriteEpoch()
        self._lost: StaleOwner | None = None
        self._renewing = asyncio.Lock()
        self._is_left = False
        self.prefix = ""
        self.start: lease_pb2.RunStart | None = None

    async def __aenter__(self) -> Self:
        self._fence.check_free()
        self._lease = await self._acquire()
        upkeep = Upkeep(
            self._own.renewed_while_blocked,
            self._own.renewed_in_step,
            self.acquire_again,
            lambda: self.acquire_again(self.epoch, after="a pause"),
            self._own.deferring_s,
            self._own.effect_seed,
        )
        try:
            self._fence.take(self, upkeep)
        except BaseException:
            await self._lease.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_left = True
        try:
            await self._held.__aexit__(kind, error, trace)
        finally:
            self._fence.leave(self)  # only now, since a cancelled step still needs the epoch to end

    @property
    def epoch(self) -> int:
        """The epoch of the current lease."""
        return self._held.epoch

    @property
    def is_held(self) -> bool:
        """Whether writes may be sent. The nodes refuse them if the lease has run out, and it is then acquired again."""
        return self._lost is None

    def lose(self) -> None:
        """Mark the current lease as lost, after a node refused a write."""
        self._held.lose()

    def was_released(self, epoch: int) -> None:
        """Record that the end of the run has released the lease with this epoch."""
        self._is_left = True
        if epoch == self.epoch:
            self._held.was_released()

    async def acquire_again(self, epoch: int, *, after: str = "it") -> None:
        """Acquire the lease again, after a write with this epoch was refused, or to end this epoch.

        Args:
            after: what has run out, for the log.

        Raises:
            StaleOwner: another client has it, or had it meanwhile, and may have changed anything.
        """
        async with self._renewing:
            if self._lost is not None:
                raise self._lost
            if epoch != self.epoch:  # another write was refused before, and the lease acquired again
                return
            self._check_not_left(epoch)
            with suppress(TallystickError):
                await self._held.release()
            lease, epoch_now = self._make(0.0), 0
            # To acquire it only to find out would end the run of the other client, if its lease has run out too.
            if await lease.newest_epoch() == epoch:
                with suppress(Conflict):
                    epoch_now = (await lease.__aenter__()).epoch
            if epoch_now == epoch + 1 and not self._is_left:
                self._lease = lease
                warn(
                    log,
                    "acquired the lease of agent %s again, after %s had run out",
                    self._agent,
                    after,
                    code=WarningCode.LEASE_LOST,
                )
                return
            self._lost = StaleOwner(
                f"the lease of agent {self._agent!r} ran out, and another client had it meanwhile",
                metadata={"asked": str(epoch)},
            )
            if epoch_now:
                await lease.__aexit__(None, None, None)
            self._check_not_left(epoch)
            raise self._lost

    def _make(self, wait_s: float) -> ManagedLease:
        calls, ref, actor = self._writer.calls, self._writer.ref, self._writer.actor
        holder = holder_name(actor, calls.runtime)
        return ManagedLease(calls.leases, ref, self._own, actor=actor, holder=holder, ttl_s=self._ttl_s, wait_s=wait_s)

    def _check_not_left(self, epoch: int) -> None:
        """Refuse a write that has outlasted the run, since nothing would release a lease that it acquires."""
        if self._is_left:
            raise StaleOwner(f"the run of agent {self._agent!r} has released its lease", metadata={"asked": str(epoch)})

    async def _acquire(self) -> ManagedLease:
        """Wait for the lease without a time limit, and log at once who has it."""
        wait_s, waits_for = 0.0, ""
        while True:
            lease = self._make(wait_s)
            try:
                self.start = await lease.enter_for_run(self.prefix)
            except Conflict as held:
                if held.reason is not Reason.LEASE_HELD:
                    raise
                holder, wait_s = held.metadata.get("holder", ""), _WAIT_S
            else:
                return lease
            if holder != waits_for:
                waits_for = holder
                warn(
                    log,
                    "agent %s runs in %s: waiting until that ends",
                    self._agent,
                    place_of(holder),
                    code=WarningCode.AGENT_BUSY,
                )

    @property
    def _held(self) -> ManagedLease:
        if self._lease is None:
            raise RuntimeError("the lease was not acquired")
        return self._lease


def holder_name(actor: str, runtime: Environment) -> str:
    """Return the name of a holder in this process, as `run@HOST:PID#KEY`. The key makes it unique."""
    host, pid = runtime.process()
    return f"{actor[:_HOLDER_PART_CHARS] or 'run'}@{host[:_HOLDER_PART_CHARS]}:{pid}#{runtime.new_key()[:16]}"


def place_of(holder: str) -> str:
    """Return the process and host of a holder, for people; the holder's name if it is not one of a run."""
    found = _HOLDER.fullmatch(holder)
    return f"process {found['pid']} on {found['host']}" if found else repr(holder)
