"""Keeps a call that has the state from waiting for a permit whose holder is waiting for the state.

A limited step hasn't read the state yet, so it lets the holder go first. A call inside a step with the state can't do
that, so it is refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct, field

from tallystick.errors import Invalid
from tallystick.runs.limits.limit_block import AROUND

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.limits.permits import Look, Permit

type _Hold = Callable[[asyncio.Lock], AbstractAsyncContextManager[None]]


class MustGiveWayError(Exception):
    """Ends the wait of a step for its permit, so that it calls `StateTurns.give_way`."""


class _Turn(Struct):
    hold: _Hold
    state: asyncio.Lock
    around: tuple[Permit, ...] = field(default_factory=AROUND.get)
    held: AsyncExitStack = field(default_factory=AsyncExitStack)
    unfinished: asyncio.Lock = field(default_factory=asyncio.Lock)


class StateTurns:
    """The steps of one execution that have the state or are waiting for it."""

    def __init__(self) -> None:
        self._turns: dict[Call, _Turn] = {}
        self._under: dict[Permit, dict[Call, _Turn]] = {}
        self._waits: dict[asyncio.Future[None], Permit] = {}

    def __contains__(self, call: Call) -> bool:
        return call in self._turns

    @property
    def is_ending_wait(self) -> bool:
        """Whether a wait for a permit is about to end, so that the run must not be suspended for it."""
        return any(each.done() for each in self._waits)

    @asynccontextmanager
    async def holding(self, call: Call, hold: _Hold, state: asyncio.Lock) -> AsyncGenerator[None]:
        """Hold the lock of the state for a step, except while the step gives way."""
        turn = self._turns[call] = _Turn(hold, state)
        for permit in turn.around:
            self._under.setdefault(permit, {})[call] = turn
        try:
            for ended in self._waits:
                self._check(ended)
            async with turn.unfinished, turn.held:
                await turn.held.enter_async_context(hold(state))
                yield
        finally:
            del self._turns[call]
            for permit in turn.around:
                del self._under[permit][call]
                if not self._under[permit]:
                    del self._under[permit]

    def check_can_give_way(self, permit: Permit, call: Call) -> None:
        """Refuse a call that would have to keep the state while it waits for a holder of its limit."""
        if permit.limit.concurrency and (call.caller.scope.has_state or (call in self and permit.held_around())):
            raise Invalid(
                f"this call could wait forever for limit {permit.limit.name!r}, since its step has the state, which a "
                "holder of a permit may need. Use the limit only on the step that takes `state`, or only outside it"
            )

    @contextmanager
    def watching(self, permit: Permit, call: Call, look: Look) -> Iterator[Look]:
        """Give the block a version of `look` that raises an error once the wait holds up a holder of its limit."""
        if not (permit.limit.concurrency and call in self):
            yield look
            return
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waits[ended] = permit
        try:
            self._check(ended)
            yield partial(_look_until, look, ended)
        finally:
            del self._waits[ended]

    async def give_way(self, permit: Permit, call: Call) -> None:
        """Give up the state until the steps that need it under a permit of this limit have ended."""
        turn = self._turns[call]
        while holders := self._holders(permit):
            last = next(reversed(self._under[holders[-1]].values()))
            await turn.held.aclose()
            async with turn.hold(last.unfinished):
                pass
            await turn.held.enter_async_context(turn.hold(turn.state))

    def _holders(self, permit: Permit) -> list[Permit]:
        return [each for each in self._under if each.is_held and each.queue == permit.queue]

    def _check(self, ended: asyncio.Future[None]) -> None:
        if not ended.done() and self._holders(self._waits[ended]):
            ended.set_result(None)


async def _look_until(look: Look, ended: asyncio.Future[None]) -> object:
    looking: asyncio.Future[Any] = asyncio.create_task(look())
    try:
        await asyncio.wait([looking, ended], return_when=asyncio.FIRST_COMPLETED)
        if looking.done():
            return looking.result()
        raise MustGiveWayError
    finally:
        looking.cancel()
