"""Pauses: a run hands its lease over between two steps, and takes it back.

Both sides signal by leases of reserved names, which need no agent and end with a program that dies:

    tallystick.pauses/LOG/asked     held throughout a pause, so there is one at a time
    tallystick.pauses/LOG/granted   acquired and released by the run once it has stopped; the holder's name has the
                                    epochs of the request and of the agent's lease

The run keeps renewing the agent's lease, and the pause writes with its epoch. If the lease were released, a waiting
run could acquire it first, and the paused run could not continue.

Only if a pause runs out does the run take a new epoch, since a write of the pause may still be on its way. For the same
reason, a pause with a write that got no answer is left to run out.

A plain run watches for the request for a pause, and a worker learns of it for all its runs at once. During the pause
both sides poll, since no node sees the end of a step or the death of a program.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager, suppress
from types import TracebackType
from typing import Final, Self

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.watch import follow, watch
from tallystick._model import convert
from tallystick._model.events import LeaseEvent
from tallystick._model.listings import LeaseChange, LeaseInfo
from tallystick._model.log import Consistency
from tallystick._model.owned_names import pause_request, prefix_of_pauses
from tallystick._util.late_task import LateTask
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Compacted, Conflict, Reason, Refused, StaleOwner, TallystickError
from tallystick.leases.lease import DEFAULT_TTL_S, ManagedLease
from tallystick.leases.write_epoch import PauseGate, Upkeep, WriteEpoch
from tallystick.runs.lease import holder_name, place_of
from tallystick.v1 import common_pb2, lease_pb2, state_pb2, workflow_pb2

POLL_S: Final = 1.0
"""Time after which a run begins to watch for a pause, so short runs never do."""

_WAITING_POLL_S: Final = 0.1
"""The interval while one side waits for the other."""

log = logging.getLogger(__name__)


class PauseLeases:
    """The lease of a log, and the two that its pauses signal by."""

    def __init__(self, calls: ClientCalls, ref: common_pb2.AgentRef, actor: str) -> None:
        asked, granted = pause_request(ref.agent, ref.branch), f"{prefix_of_pauses(ref.agent, ref.branch)}granted"
        owner = common_pb2.Owner(agent=ref.agent, branch=ref.branch)
        self.calls: Final = calls
        self.log: Final = ref
        self.asked: Final = common_pb2.AgentRef(namespace=ref.namespace, agent=asked, owner=owner)
        self.granted: Final = common_pb2.AgentRef(namespace=ref.namespace, agent=granted, owner=owner)
        self._actor = actor

    def lease(
        self, ref: common_pb2.AgentRef, fence: WriteEpoch, *, holder: str = "", wait_s: float = 0.0
    ) -> ManagedLease:
        """Return one of them, to be acquired."""
        holder = holder or holder_name(self._actor or "pause", self.calls.runtime)
        return ManagedLease(
            self.calls.leases, ref, fence, actor=self._actor, holder=holder, ttl_s=DEFAULT_TTL_S, wait_s=wait_s
        )

    async def describe(self, ref: common_pb2.AgentRef) -> LeaseInfo:
        """Read one of them. Later session reads see all that the other side wrote before."""
        level = Consistency.LINEARIZABLE
        request = lease_pb2.DescribeLeaseRequest(agent=ref, options=self.calls.session.read_options(level))
        found = await self.calls.read(
            lambda node: node.leases.DescribeLease, request, consistency=level, timeout_s=None
        )
        self.calls.session.saw(found.header.revision)
        return convert.lease_info(found.lease)

    async def wait_until_asked(self) -> None:
        """Return once a pause is asked for."""
        request = workflow_pb2.WatchPauseRequest(agent=self.asked)
        stream = follow(self.calls, lambda node: node.workflows.WatchPause, request, workflow_pb2.WatchPauseResponse)
        async with aclosing(stream) as news:
            while not (await anext(news)).is_asked:
                pass

    async def was_released(self, request: LeaseInfo, now: LeaseInfo) -> bool:
        """Return whether the request for a pause that is over was released by its holder, and did not run out."""
        if now.epoch == request.epoch:
            return now.change is LeaseChange.RELEASED
        asked = state_pb2.WatchRequest(namespace=self.asked.namespace, agent=self.asked.agent, owner=self.asked.owner)
        with suppress(Compacted):  # the next pause has begun, so only the events tell
            async with aclosing(watch(self.calls, asked, request.revision, None)) as events:
                async for event in events:
                    if isinstance(event, LeaseEvent) and event.change is not LeaseChange.ACQUIRED:
                        return event.change is LeaseChange.RELEASED
        return False

    def is_in_use(self, lease: LeaseInfo) -> bool:
        """Return whether a lease is held, by a program that is not known to be dead."""
        return lease.is_held and not (
            self.calls.leases.holders is not None and self.calls.leases.holders.is_dead(lease.holder)
        )


class Pause:
    """A pause of an agent: `async with agent.pause(): ...`. Within the block, that `Agent` object can write."""

    def __init__(self, leases: PauseLeases, fence: WriteEpoch, wait_s: float) -> None:
        self._leases = leases
        self._fence = fence
        self._wait_s = wait_s
        self._held = _PauseEpoch()
        self._stack = AsyncExitStack()
        self._own = AsyncExitStack()
        self._asking_again = asyncio.Lock()

    async def __aenter__(self) -> Self:
        self._fence.check_free()
        leases = self._leases
        deadline_s = leases.calls.runtime.clock() + self._wait_s
        async with AsyncExitStack() as stack:
            request = leases.lease(leases.asked, self._held.request, wait_s=self._wait_s)
            try:
                await stack.enter_async_context(request)
            except Conflict as held:
                raise self._refusal("is already paused by {}", held.metadata.get("holder", "")) from None
            stack.push_async_callback(self._own.aclose)
            await self._wait_for_lease(deadline_s)
            self._fence.take(self._held, Upkeep(self.renewed_while_blocked, self._renewed_in_step, self._ask_again))
            stack.callback(self._abandon_if_undecided, request, self._fence.undecided_writes)
            stack.callback(self._fence.leave, self._held)
            stack.push_async_callback(leases.calls.background.settle, leases.log.agent)  # while writes have the epoch
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stack.aclose()

    @contextmanager
    def renewed_while_blocked(self) -> Iterator[None]:
        """Keep the pause within a block that blocks the event loop, as `input()` does."""
        with self._held.request.renewed_while_blocked(), self._held.lease.renewed_while_blocked():
            yield

    @contextmanager
    def _renewed_in_step(self, name: str) -> Iterator[None]:
        with self._held.request.renewed_in_step(name), self._held.lease.renewed_in_step(name):
            yield

    def _abandon_if_undecided(self, request: ManagedLease, undecided_before: int) -> None:
        if self._fence.undecided_writes > undecided_before and not self._held.lease.is_held:
            request.abandon()

    async def _wait_for_lease(self, deadline_s: float) -> None:
        """Acquire the agent's lease if it is free, or wait until its run hands it over."""
        leases, held = self._leases, self._held
        while True:
            lease = await leases.describe(leases.log)
            if not leases.is_in_use(lease):
                with suppress(Conflict):  # a run was faster
                    held.epoch = (await self._own.enter_async_context(leases.lease(leases.log, held.lease))).epoch
                    return
            elif (await leases.describe(leases.granted)).holder == _grant(held.request.epoch, lease.epoch):
                held.epoch = lease.epoch
                return
            if leases.calls.runtime.clock() >= deadline_s:
                raise self._refusal(
                    "has not paused in time: {} is still in a step, or holds the lease outside a run", lease.holder
                )
            await asyncio.sleep(_WAITING_POLL_S)

    async def _ask_again(self, epoch: int) -> None:
        """Continue the pause after the lease with this epoch has ended, as that of a killed run does."""
        async with self._asking_again:
            if epoch == self._fence.epoch:
                await self._own.aclose()
                await self._wait_for_lease(self._leases.calls.runtime.clock() + self._wait_s)

    def _refusal(self, problem: str, holder: str) -> Conflict:
        message = f"agent {self._leases.log.agent!r} {problem.format(place_of(holder))}"
        return Conflict(message, reason=Reason.LEASE_HELD, metadata={"holder": holder})


class _PauseEpoch:
    """The epoch for the writes of a pause. None is sent once the request has run out, since the run then continues.

    Attributes:
        request: has the lease that asks for the pause.
        lease: has the agent's lease, unless a run holds it.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.request = WriteEpoch()
        self.lease = WriteEpoch()

    @property
    def is_held(self) -> bool:
        return self.request.is_held

    def lose(self) -> None:
        """Do nothing: the pause asks for the lease again."""


class PauseGrants:
    """The side of a run: it stops while a pause is asked for."""

    def __init__(self, leases: PauseLeases, fence: WriteEpoch) -> None:
        self._leases = leases
        self._fence = fence
        self._granted = ""
        self._request: LeaseInfo | None = None
        """The request of the pause that may know the current epoch."""

    @asynccontextmanager
    async def granting(self, *, is_claimed: bool = False) -> AsyncGenerator[PauseGate]:
        """Grant pauses within the block. One that has begun before holds back the first step.

        Args:
            is_claimed: the run has just got the lease, and no pause was going on then, so the first look can wait.
        """
        gate = PauseGate()
        if not is_claimed or self._request is not None:
            await self._check(gate)
        polling = LateTask(POLL_S if gate.is_open else 0.0, lambda: self._poll(gate))
        self._fence.gate = gate
        try:
            yield gate
        finally:
            self._fence.gate = None
            polling.cancel()
            gate.open()
            await polling.ended()

    async def grant(self, gate: PauseGate, is_asked: Callable[[], bool]) -> None:
        """Grant the pause that may be asked for. Return once it is over, and `is_asked` knows of no other."""
        while True:
            try:
                await self._check(gate)
                if gate.is_open and not is_asked():
                    return
            except TallystickError:  # without an answer, a paused run stays paused
                if self._leases.calls.closed:
                    gate.open()  # so that its next step raises
                    return
            await asyncio.sleep(_WAITING_POLL_S)

    async def _poll(self, gate: PauseGate) -> None:
        can_watch = True
        while not self._leases.calls.closed:
            try:
                if can_watch and gate.is_open:
                    await self._leases.wait_until_asked()
            except TallystickError as error:
                can_watch = not isinstance(error, Refused)
            await self.grant(gate, lambda: False)
            await asyncio.sleep(POLL_S)
        gate.open()

    async def _check(self, gate: PauseGate) -> None:
        leases = self._leases
        asked = await leases.describe(leases.asked)
        is_asked = leases.is_in_use(asked)
        if self._request is not None and not (is_asked and asked.epoch == self._request.epoch):
            if not await leases.was_released(self._request, asked):
                with suppress(StaleOwner):  # the next write of the run raises it
                    await self._fence.raise_epoch()
            self._request = None
        if not is_asked:
            gate.open()
            return
        gate.close()
        grant = _grant(asked.epoch, self._fence.epoch)
        if gate.is_paused and grant != self._granted:
            self._request = asked
            with suppress(Conflict):  # a run was killed while it held this lease, which expires
                async with leases.lease(leases.granted, WriteEpoch(), holder=grant):
                    self._granted = grant
                warn(
                    log,
                    "agent %s is paused by %s",
                    leases.log.agent,
                    place_of(asked.holder),
                    code=WarningCode.AGENT_PAUSED,
                )


def _grant(request_epoch: int, lease_epoch: int) -> str:
    return f"pause {request_epoch} under epoch {lease_epoch}"
