"""A lease of an agent's log: acquired, renewed in the background, and released.

- Each `Lease` object has its own holder name, so two of them in one program do not share a lease.
- The remaining time is counted from before the confirmed request was sent, with this machine's steady clock. The node
  counts from the commit, which is later, so the lease never ends there before it ends here.
- Properties may be read from any thread; everything else belongs to the event loop's thread.
- The epoch changes only if a run within the block was paused, and the pause ran out (`runs/pause.py`).
- A lost lease stays lost. Acquire a new one, then read the state again.
- A cancelled caller leaves nothing held: acquiring and releasing both finish in the background.
- A client that waits for a lease watches it instead of polling.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, aclosing, asynccontextmanager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from tallystick._connection.calls import Calls
from tallystick._connection.undecided_advice import if_undecided
from tallystick._connection.watch import watch
from tallystick._model import convert
from tallystick._model.events import LeaseEvent
from tallystick._model.listings import LeaseChange, LeaseInfo
from tallystick._model.log import Consistency, Revision
from tallystick._util.late_task import LateTask
from tallystick.errors import Compacted, Conflict, Invalid, Reason, Refused, StaleOwner, TallystickError
from tallystick.leases.renewals import RETRY_PAUSE_S, Renewals
from tallystick.leases.watchdog import RENEWALS, BlockedRenewal
from tallystick.leases.write_epoch import Upkeep, WriteEpoch
from tallystick.v1 import common_pb2, lease_pb2, state_pb2

if TYPE_CHECKING:
    from tallystick._connection.folder.holders import HolderLocks


DEFAULT_TTL_S: Final = 10.0
DEFAULT_WAIT_S: Final = 30.0

RELEASE_TIMEOUT_S: Final = 5.0
"""How long leaving the block tries to release the lease. After that, it expires by itself."""

_LOOK_EVERY_S: Final = 0.1
"""The interval at which a waiting client checks whether the holder of a lease in a folder is dead."""

_MAIN: Final = "main"


class ClientLeases(NamedTuple):
    """What the leases of one client share. Only a store in a folder has `holders`, whose locks show who is alive."""

    calls: Calls
    renewals: Renewals
    holders: HolderLocks | None


class Lease:
    """The exclusive right to write an agent's log: `async with agent.lease(ttl_s=10) as lease: ...`. Can be used once.

    Inside the block, writes of this `Agent` object carry the lease's epoch. When the lease is lost, they raise
    `StaleOwner`; `is_lost` and `wait_lost` report the loss earlier.
    """

    def __init__(
        self,
        leases: ClientLeases,
        ref: common_pb2.AgentRef,
        fence: WriteEpoch,
        *,
        actor: str,
        holder: str,
        ttl_s: float,
        wait_s: float,
    ) -> None:
        if not 0 < ttl_s < math.inf or not wait_s >= 0:
            raise Invalid("ttl_s must be greater than 0 and finite, and wait_s at least 0", metadata={"field": "ttl_s"})
        self._leases, self._calls, self._ref, self._fence = leases, leases.calls, ref, fence
        self._actor = actor
        self._holder = holder
        self._ttl_s = ttl_s
        self._wait_s = wait_s
        self._info: LeaseInfo | None = None
        self._confirmed_s = 0.0
        self._is_lost = False
        self._over = asyncio.Event()
        self._keeping: LateTask | None = None
        self._effect_seed = ""
        self._run_prefix = ""
        self._run_start: lease_pb2.RunStart | None = None

    async def __aenter__(self) -> Self:
        if self._info is not None:
            raise RuntimeError("a lease can be used only once")
        self._fence.check_free()
        try:
            await self._acquire(self._wait_s)
        except BaseException:
            self._unlock_holder()
            raise
        self._keep()
        try:
            self._fence.take(self, self._upkeep())
        except Invalid:  # another block of the same object was faster
            await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self._calls.background.settle(self._ref.agent)  # a cancelled step or turn ends under this lease
        finally:
            with suppress(TallystickError):  # it expires by itself
                await self.release(timeout_s=min(self._calls.timeout_s, RELEASE_TIMEOUT_S))

    def __repr__(self) -> str:
        return f"Lease({self._ref.agent!r}, epoch={self._info.epoch if self._info else 0}, is_held={self.is_held})"

    @property
    def holder(self) -> str:
        """The holder name, unique to this lease."""
        return self._holder

    @property
    def epoch(self) -> int:
        """The fencing token: higher than that of every earlier lease of this agent. Use it for other storage too."""
        return self._held_lease.epoch

    @property
    def ttl_s(self) -> float:
        """How long the lease lasts without a renewal, in seconds."""
        return self._ttl_s

    @property
    def revision(self) -> Revision:
        """The revision of its acquisition."""
        return self._held_lease.revision

    @property
    def remaining_s(self) -> float:
        """Seconds until the lease ends if it is not renewed, by this machine's steady clock."""
        if self._info is None or self._over.is_set():
            return 0.0
        return max(0.0, self._confirmed_s + self._ttl_s - self._calls.runtime.clock())

    @property
    def is_held(self) -> bool:
        """Whether the lease was acquired, not released, and renewed in time, as far as this program knows."""
        return self.remaining_s > 0

    @property
    def is_lost(self) -> bool:
        """Whether it ended without being released here: another client has it, or no renewal succeeded in time."""
        is_over = self._over.is_set()
        return self._is_lost if is_over else self._info is not None and not self.is_held

    async def wait_lost(self) -> bool:
        """Wait until the lease has ended. Return True if it was lost, False if it was released."""
        await self._over.wait()
        return self._is_lost

    async def renew(self, *, timeout_s: float | None = None) -> None:
        """Renew the lease now, for example before a long operation. It is also renewed in the background.

        Raises:
            StaleOwner: the lease was lost.
            Unavailable, Undecided: no majority answered; the lease is held until its time ends.
        """
        await self._renew(self._leases.renewals.renew_single, timeout_s)

    def _upkeep(self) -> Upkeep:
        return Upkeep(
            self._renew_while_blocked,
            self._renew_in_step,
            None,
            self._raise_epoch,
            self._deferring_s,
            self._effect_seed,
        )

    def _deferring_s(self) -> float:
        # An overdue renewal can run while the begin is stored. A step that blocks the loop would hold it back.
        remaining_s = self.remaining_s
        return remaining_s if remaining_s > self._ttl_s / 2 else 0.0

    def _renew_while_blocked(self) -> AbstractContextManager[None]:
        return self._leases.renewals.watchdog.blocked(self._watched, self._ttl_s / RENEWALS)

    def _renew_in_step(self, name: str) -> AbstractContextManager[None]:
        return self._leases.renewals.watchdog.step(name, self._watched)

    @property
    def _watched(self) -> _Watched:
        return _Watched(self, self._ref, self._confirm)

    def _keep(self) -> None:
        self._keeping = self._leases.renewals.begin_after(self._until_renewal_s(), self._renew_until_lost)

    async def _raise_epoch(self) -> None:
        """Release the lease and acquire it again at once. If that fails in any way, the lease is lost."""
        if self._keeping is None or not self.is_held:
            raise self._lost_error()
        self._keeping.cancel()
        epoch = self.epoch
        try:
            release = lease_pb2.ReleaseLeaseRequest(agent=self._ref, epoch=epoch, actor=self._actor)
            await self._calls.write(lambda node: node.leases.ReleaseLease, release, key="", timeout_s=None)
            await self._acquire(wait_s=0.0)
        except BaseException as error:
            self.lose()
            if isinstance(error, TallystickError):
                raise self._lost_error() from error
            raise
        if self.epoch != epoch + 1:
            self.lose()
            raise self._lost_error()
        self._keep()

    def _confirm(self, sent_s: float, _lost: Sequence[int] = ()) -> None:
        """Record that the renewal that was sent at this time succeeded. Safe to call from any thread."""
        self._confirmed_s = max(self._confirmed_s, sent_s)

    async def _renew(
        self, send: Callable[[lease_pb2.RenewLeaseRequest, float | None], Awaitable[object]], timeout_s: float | None
    ) -> None:
        if not self.is_held:
            self.lose()
            raise self._lost_error()
        request = lease_pb2.RenewLeaseRequest(agent=self._ref, epoch=self.epoch)
        sent_s = self._calls.runtime.clock()
        try:
            await send(request, timeout_s)
        except Refused:
            self.lose()
            raise
        if not self.remaining_s:  # the answer came too late, and a lost lease stays lost
            self.lose()
            raise self._lost_error()
        self._confirm(sent_s)

    async def release(self, *, is_done: bool = False, timeout_s: float | None = None) -> None:
        """Release the lease, so that others need not wait until it expires. Leaving the block does this too.

        From this call on, writes carry no lease, whatever the node answers. If the caller is cancelled, the release
        finishes in the background.

        Args:
            is_done: the agent's work is done, so an overview doesn't show it as stopped.

        Raises:
            Unavailable, Undecided: no majority answered; the lease expires by itself.
        """
        if self._info is None:
            return
        self._over.set()
        self._fence.leave(self)
        keeping, self._keeping = self._keeping, None
        if keeping is not None:
            keeping.cancel()
            await self._calls.background.complete(self._release(keeping, is_done, timeout_s), self._ref.agent)

    async def _release(self, keeping: LateTask, is_done: bool, timeout_s: float | None) -> None:
        request = lease_pb2.ReleaseLeaseRequest(agent=self._ref, epoch=self.epoch, actor=self._actor, is_done=is_done)
        try:
            await keeping.ended()
            answer = await self._calls.write(
                lambda node: node.leases.ReleaseLease, request, key="", timeout_s=timeout_s
            )
            self._calls.session.saw(answer.lease.revision)
        except StaleOwner:
            pass  # it has already ended
        finally:
            self._unlock_holder()

    def lose(self) -> None:
        """Mark the lease as lost, after a node refused it or its time ended."""
        if not self._over.is_set():
            self._is_lost = True
            self._over.set()
            self._unlock_holder()

    def _unlock_holder(self) -> None:
        if self._leases.holders is not None:
            self._leases.holders.remove(self._holder)

    def _lost_error(self) -> StaleOwner:
        return StaleOwner(f"the lease with epoch {self.epoch} is no longer held", metadata={"asked": str(self.epoch)})

    @property
    def _held_lease(self) -> LeaseInfo:
        if self._info is None:
            raise RuntimeError("acquire the lease with `async with`")
        return self._info

    async def _acquire(self, wait_s: float) -> None:
        clock = self._calls.runtime.clock
        deadline_s = clock() + wait_s
        request = lease_pb2.AcquireLeaseRequest(
            agent=self._ref,
            holder=self._holder,
            ttl_ms=round(min(self._ttl_s * 1000, 2**53)),  # fits the field; the node names its limit
            actor=self._actor,
            run_prefix=self._run_prefix,
        )
        await self._calls.background.settle(self._ref.agent)  # an earlier release may unlock the same holder name
        if self._leases.holders is not None:  # before it has the lease, so that it never seems dead
            self._leases.holders.add(self._holder)
        while True:
            sent_s = clock()
            asked = self._calls.write(lambda node: node.leases.AcquireLease, request, key=self._holder, timeout_s=None)
            try:
                with if_undecided(
                    "The lease may be held until its `ttl_s` has passed. Acquire it again, with a `wait_s` of that "
                    "length."
                ):
                    answer = await self._calls.background.finish(asked, self._release_abandoned, self._ref.agent)
            except Conflict as held:
                if held.reason is not Reason.LEASE_HELD:
                    raise
                abandoned = _AbandonedLease(self._leases, self._ref, held, self._actor)
                if not await abandoned.release() and not await self._wait_free(deadline_s - clock(), abandoned):
                    raise
                continue
            self._calls.session.saw(answer.lease.revision)
            info = convert.lease_info(answer.lease)
            ends_s = sent_s + info.ttl_ms / 1000
            if ends_s > clock() or clock() >= deadline_s:  # else the answer came too late for the lease to be usable
                self._info, self._ttl_s, self._confirmed_s = info, info.ttl_ms / 1000, sent_s
                self._effect_seed = answer.effect_seed
                self._run_start = answer.run_start if answer.HasField("run_start") else None
                return

    async def _release_abandoned(self, answer: lease_pb2.AcquireLeaseResponse) -> None:
        """Release a lease whose caller was cancelled."""
        release = lease_pb2.ReleaseLeaseRequest(agent=self._ref, epoch=answer.lease.epoch, actor=self._actor)
        await self._calls.write(lambda node: node.leases.ReleaseLease, release, key="", timeout_s=None)

    async def _wait_free(self, seconds: float, abandoned: _AbandonedLease) -> bool:
        """Wait until the lease of another client has ended. Return False if it has not in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, seconds)), abandoned.watched():
                await self._ends()
                return True
        return False

    async def _describe(self) -> lease_pb2.DescribeLeaseResponse:
        read = lease_pb2.DescribeLeaseRequest(
            agent=self._ref, options=self._calls.session.read_options(Consistency.LINEARIZABLE)
        )
        return await self._calls.read(
            lambda node: node.leases.DescribeLease, read, consistency=Consistency.LINEARIZABLE, timeout_s=None
        )

    async def _ends(self) -> None:
        found = await self._describe()
        if not convert.lease_info(found.lease).is_held:
            return
        owner = self._ref.owner if self._ref.HasField("owner") else None
        request = state_pb2.WatchRequest(namespace=self._ref.namespace, agent=self._ref.agent, owner=owner)
        after = convert.revision(found.header.revision)
        with suppress(Compacted):  # check the lease again
            async with aclosing(watch(self._calls, request, after, None)) as events:
                async for event in events:
                    if isinstance(event, LeaseEvent) and self._is_end(event):
                        return

    def _is_end(self, event: LeaseEvent) -> bool:
        return event.branch == (self._ref.branch or _MAIN) and event.change is not LeaseChange.ACQUIRED

    def _until_renewal_s(self) -> float:
        due_s = self._leases.renewals.next_time_s(self._confirmed_s, self._ttl_s / RENEWALS)
        return max(0.0, due_s - self._calls.runtime.clock())

    async def _renew_until_lost(self) -> None:
        """Renew until the lease is lost, together with the client's other leases."""
        renewals = self._leases.renewals
        while True:
            try:
                await self._renew(renewals.renew, self.remaining_s or None)
            except Refused:
                return
            except TallystickError:  # no majority: retry while time is left
                await renewals.sleep(min(RETRY_PAUSE_S, self.remaining_s))
            except Exception:
                self.lose()
                raise
            await renewals.sleep(self._until_renewal_s())


class _Watched(NamedTuple):
    """A lease as the watchdog sees it. Two of one lease are equal."""

    lease: Lease
    ref: common_pb2.AgentRef
    confirm: Callable[[float, Sequence[int]], None]

    def __hash__(self) -> int:
        return hash(self.lease)

    @property
    def agent(self) -> str:
        return self.ref.agent

    @property
    def renewer(self) -> _Watched:
        return self

    def is_due(self, periods: float) -> bool:
        return 0 < self.lease.remaining_s < self.lease.ttl_s * (1 - periods / RENEWALS)

    def blocked_renewals(self, _leases: Sequence[_Watched]) -> list[BlockedRenewal]:
        request = lease_pb2.RenewLeaseRequest(agent=self.ref, epoch=self.lease.epoch)
        return [BlockedRenewal(request, self.lease.ttl_s / RENEWALS, self.confirm)]


async def release_lease(
    calls: Calls, ref: common_pb2.AgentRef, epoch: int, actor: str, timeout_s: float | None
) -> LeaseInfo:
    """End a lease by its epoch, whoever holds it."""
    request = lease_pb2.ReleaseLeaseRequest(agent=ref, epoch=epoch, actor=actor)
    answer = await calls.write(lambda node: node.leases.ReleaseLease, request, key="", timeout_s=timeout_s)
    calls.session.saw(answer.lease.revision)
    return convert.lease_info(answer.lease)


class _AbandonedLease:
    """A lease that another program holds, or held when it was killed.

    Only in the store of a folder can this machine know that the holder is dead, and release its lease at once.

    Args:
        held: the refusal that names its holder and its epoch.
    """

    def __init__(self, leases: ClientLeases, ref: common_pb2.AgentRef, held: Conflict, actor: str) -> None:
        self._leases, self._calls = leases, leases.calls
        self._holder = held.metadata["holder"]
        self._request = lease_pb2.ReleaseLeaseRequest(agent=ref, epoch=int(held.metadata["epoch"]), actor=actor)

    async def release(self) -> bool:
        """Release the lease if its holder is dead. Return whether it was released, or has ended meanwhile."""
        if self._leases.holders is None or not self._leases.holders.is_dead(self._holder):
            return False
        with suppress(TallystickError):  # the next attempt to acquire the lease shows whether it has ended
            await self._calls.write(lambda node: node.leases.ReleaseLease, self._request, key="", timeout_s=None)
        return True

    @asynccontextmanager
    async def watched(self) -> AsyncGenerator[None]:
        """Release the lease within the block as soon as its holder is dead."""
        watching = asyncio.create_task(self._watch())
        try:
            yield
        finally:
            watching.cancel()
            await asyncio.wait((watching,))

    async def _watch(self) -> None:
        while self._leases.holders is not None:
            if await self.release():
                return
            await asyncio.sleep(_LOOK_EVERY_S)


class ManagedLease(Lease):
    """A lease that the client holds for a run or a pause. Programs never get one."""

    async def enter_for_run(self, prefix: str) -> lease_pb2.RunStart | None:
        """Enter the block. Return what the run with this prefix must know, or None if the node is an older one."""
        self._run_prefix = prefix
        await self.__aenter__()
        start, self._run_start, self._run_prefix = self._run_start, None, ""
        return start

    def was_released(self) -> None:
        """Stop using and renewing the lease, since another request has released it."""
        self._over.set()
        self._fence.leave(self)
        keeping, self._keeping = self._keeping, None
        if keeping is not None:
            keeping.cancel()
        self._unlock_holder()

    def abandon(self) -> None:
        """Let the lease run out instead of releasing it, as if this program had died."""
        keeping, self._keeping = self._keeping, None
        if keeping is not None:
            keeping.cancel()
        self.lose()

    async def newest_epoch(self) -> int:
        """Return the epoch of the log's newest lease, whoever holds it or has held it."""
        return (await self._describe()).lease.epoch
