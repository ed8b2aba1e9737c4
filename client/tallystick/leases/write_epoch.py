"""When an `Agent` object may write: under the epoch of its lease, and not while its run is paused.

A write that a node refuses as `StaleOwner` ends the lease in this client, and a lost lease sends no more writes. The
lease of a run is acquired again instead, unless another client had it meanwhile (`runs/lease.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Final, NamedTuple, Protocol

import msgspec

from tallystick.errors import Invalid, Refused, StaleOwner, Unavailable

NO_LEASE: Final = 0
"""The epoch of writes without a lease."""


type AcquireAgain = Callable[[int], Awaitable[None]]
"""Acquires the lease again after a write with this epoch was refused, or raises `StaleOwner`."""


class FencedRequest(Protocol):
    """A write that carries an epoch."""

    epoch: int


class HeldLease(Protocol):
    """An acquired lease."""

    @property
    def epoch(self) -> int:
        """The epoch of the lease."""

    @property
    def is_held(self) -> bool:
        """Whether the lease is still held, as far as this program knows."""

    def lose(self) -> None:
        """Mark the lease as lost."""


class Upkeep(NamedTuple):
    """What can be done to keep a lease.

    Attributes:
        renew_while_blocked: returns a block in which the lease is renewed on another thread.
        renew_in_step: returns the block for the step with this name. The lease is renewed on another thread if
            the event loop turns out to be blocked.
        acquire_again: called after a refused write, which is then repeated. Only runs and pauses have it.
        raise_epoch: replaces the lease by one with the next epoch, or raises `StaleOwner`.
        deferring_s: returns for how many more seconds a step may run before its begin is stored. That is what is left
            of the lease, or 0 if its renewal is overdue.
        effect_seed: as in `AcquireLeaseResponse`.
    """

    renew_while_blocked: Callable[[], AbstractContextManager[None]] = nullcontext
    renew_in_step: Callable[[str], AbstractContextManager[object]] = nullcontext
    acquire_again: AcquireAgain | None = None
    raise_epoch: Callable[[], Awaitable[None]] | None = None
    deferring_s: Callable[[], float] = lambda: 0.0
    effect_seed: str = ""


_NO_UPKEEP: Final = Upkeep()


class PauseGate:
    """While it is closed, no step begins. Those that have begun finish, with their inner steps and writes.

    Attributes:
        steps, writes: how many have passed it and are still running.
    """

    is_open = True
    steps = writes = 0
    _opened: asyncio.Event | None = None

    @property
    def is_paused(self) -> bool:
        """Whether nothing runs, and nothing will until the gate is opened."""
        return not (self.is_open or self.steps > 0 or self.writes)

    def open(self) -> None:
        self.is_open, opened, self._opened = True, self._opened, None
        if opened is not None:
            opened.set()

    def close(self) -> None:
        self.is_open = False

    def step(self, *, may_join: bool) -> AbstractAsyncContextManager[None]:
        """Wait until an attempt at a step may begin, and count it within the block.

        Args:
            may_join: it also begins at a closed gate while another step runs.
        """
        return _Passage(self, may_join, steps=1)

    def write(self) -> AbstractAsyncContextManager[None]:
        """Do the same for a write."""
        return _Passage(self, may_join=True, writes=1)

    async def rest(self) -> None:
        """Let a long step wait here while the gate is closed. It doesn't count as running meanwhile."""
        self.steps -= 1
        try:
            await self.wait(may_join=False)
        finally:
            self.steps += 1

    async def wait(self, *, may_join: bool) -> None:
        """Return when the gate may be passed."""
        while not (self.is_open or (may_join and self.steps > 0)):
            self._opened = self._opened or asyncio.Event()
            await self._opened.wait()


class _Passage(msgspec.Struct):
    gate: PauseGate
    may_join: bool
    steps: int = 0
    writes: int = 0

    async def __aenter__(self) -> None:
        if not (gate := self.gate).is_open:
            await gate.wait(may_join=self.may_join)
        gate.steps += self.steps
        gate.writes += self.writes

    async def __aexit__(self, *_: object) -> None:
        self.gate.steps -= self.steps
        self.gate.writes -= self.writes


class WriteEpoch:
    """Gives writes their epoch, and refuses them after the lease was lost. Without a lease the epoch is 0."""

    def __init__(self) -> None:
        self._held: HeldLease | None = None
        self._upkeep = _NO_UPKEEP
        self.undecided_writes = 0
        """The number of writes that were sent and got no answer, so that they may still be applied."""
        self.sent_writes = 0
        """The number of all writes that were sent."""
        self.gate: PauseGate | None = None
        """Set during a run: its writes wait while it is paused."""

    @property
    def lease(self) -> HeldLease | None:
        """The lease that writes use, even if it was lost."""
        return self._held

    @property
    def is_held(self) -> bool:
        """Whether there is a lease, and it is not known to be lost."""
        return self._held is not None and self._held.is_held

    @property
    def epoch(self) -> int:
        """The epoch for the next write.

        Raises:
            StaleOwner: the lease was lost.
        """
        held = self._held
        if held is None:
            return NO_LEASE
        if not held.is_held:
            raise StaleOwner(f"this client lost the lease with epoch {held.epoch}", metadata={"asked": str(held.epoch)})
        return held.epoch

    def check_free(self) -> None:
        """Raise `Invalid` if this object already has a lease."""
        if self._held is not None:
            raise Invalid(
                "this Agent object already writes under a lease: get another from `client.agent`",
                metadata={"field": "lease"},
            )

    def take(self, held: HeldLease, upkeep: Upkeep = _NO_UPKEEP) -> None:
        """Use this lease for later writes."""
        self.check_free()
        self._held, self._upkeep = held, upkeep

    def leave(self, held: HeldLease) -> None:
        """Stop using this lease. Does nothing if another one is in use."""
        if self._held is held:
            self._held, self._upkeep = None, _NO_UPKEEP

    def renewed_while_blocked(self) -> AbstractContextManager[None]:
        """Return a block that may block the event loop: the lease, if there is one, is renewed meanwhile."""
        return self._upkeep.renew_while_blocked()

    def renewed_in_step(self, name: str) -> AbstractContextManager[object]:
        """Return the block for a step: the lease, if there is one, is renewed even if the step blocks."""
        return self._upkeep.renew_in_step(name)

    @property
    def effect_seed(self) -> str:
        """The seed that came with the lease, or ""."""
        return self._upkeep.effect_seed

    def deferring_s(self) -> float:
        """Return for how many more seconds a step may run before its begin is stored. See `Upkeep`."""
        return self._upkeep.deferring_s() if self._held is not None and self._held.is_held else 0.0

    async def raise_epoch(self) -> None:
        """Continue under the next epoch, so that the nodes refuse all writes that are still on their way.

        Raises:
            StaleOwner: the lease was lost, or another client acquired it in between.
        """
        if self._upkeep.raise_epoch is not None:
            await self._upkeep.raise_epoch()

    async def send[T](self, request: FencedRequest, send: Callable[[], Awaitable[T]]) -> T:
        """Send a write that has its epoch. After a refusal the lease is lost, or it is acquired again.

        Raises:
            StaleOwner: the lease was lost.
        """
        if (gate := self.gate) is not None:
            if not gate.is_open:
                await self._wait_at(gate, request)
            gate.writes += 1
        try:
            try:
                return await self._counted(send)
            except StaleOwner:
                self.refused(request.epoch)
                if self._upkeep.acquire_again is None or request.epoch == NO_LEASE:
                    raise
            await self._upkeep.acquire_again(request.epoch)
            request.epoch = self.epoch
            return await self._counted(send)
        finally:
            if gate is not None:
                gate.writes -= 1

    async def _wait_at(self, gate: PauseGate, request: FencedRequest) -> None:
        held = self._held
        before = NO_LEASE if held is None else held.epoch
        await gate.wait(may_join=True)
        if held is not None and request.epoch == before:  # the epoch may have been raised after a pause
            request.epoch = held.epoch

    async def _counted[T](self, send: Callable[[], Awaitable[T]]) -> T:
        self.undecided_writes += 1
        self.sent_writes += 1
        try:
            answer = await send()
        except Refused, Unavailable:
            self.undecided_writes -= 1
            raise
        self.undecided_writes -= 1
        return answer

    def refused(self, epoch: int) -> None:
        """Mark the lease as lost after a node refused a write with its epoch."""
        if self._held is not None and self._held.epoch == epoch:
            self._held.lose()


class BorrowedEpoch:
    """The epoch of a lease that another client holds, for a forced edit, which does not wait for a pause.

    Writes with it are accepted until that lease ends.
    """

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.is_held = True

    def lose(self) -> None:
        """Mark the lease as ended, after a node refused a write."""
        self.is_held = False
