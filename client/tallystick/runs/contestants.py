"""One coroutine of a race. It keeps track of its calls, so that a replay cancels a loser at the same place.

A loser is replayed like all other code, since it may have collected results or have a cleanup left to do. The calls
that it had not finished are held back until the cancel comes, whatever is stored for them.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine
from contextvars import ContextVar, copy_context
from typing import Any, Final, NamedTuple

from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall

_LONGEST_S: Final = 60.0
"""A replayed loser that makes no call for this long is cancelled where it is."""

_CHANGED_S: Final = 1.0
"""A stored call counts as removed from the code if no contestant is on its way to it after this long."""
_LOOK_AGAIN_S: Final = 0.01

_CONTESTANTS: Final[ContextVar[tuple[Contestant, ...]]] = ContextVar("tallystick_contestants", default=())


class MadeCall(NamedTuple):
    """A call that a contestant has made before its race had a winner. An open one had not returned by then."""

    digest: str
    number: int
    name: str
    is_question: bool
    is_open: bool = True


class Received(NamedTuple):
    """A message that a contestant has got. `put_back` leaves it for the next `receive`."""

    message: object
    put_back: Callable[[], None]


def record_received(scope: Scope, received: Received | None) -> None:
    """Record that the calling code has got a message, or with None that it has none to work on."""
    for each in contestants_in(scope):
        if received is None or not each.is_stopped:
            each.received = received


def contestants_in(scope: Scope) -> tuple[Contestant, ...]:
    """Return the contestants that the calling code belongs to in this scope, from the innermost race outwards."""
    found = _CONTESTANTS.get()
    return found if found and found[0].scope is scope else ()


class Contestant:
    """Runs one coroutine as a task.

    Args:
        rivals: the contestants of its race, to which it adds itself.
        to_replay: if the race is open, the calls that were stored since it began, the newest first. All share it.
        earlier: its `calls` as they were stored with the winner; None if the race is open.

    Attributes:
        calls: by their keys.
        is_past_replay: set when it has ended, or makes a call that has no stored outcome.
        waiting_calls: the number of its calls that wait for the rivals to catch up.
        received: its last message, until it asks for the next one.
    """

    def __init__(
        self,
        scope: Scope,
        coroutine: Coroutine[Any, Any, Any],
        rivals: list[Contestant],
        to_replay: list[StoredCall],
        earlier: dict[str, list[Any]] | None,
        *,
        has_lost: bool,
    ) -> None:
        self.scope: Final = scope
        self.calls: Final[dict[str, MadeCall]] = {}
        self.is_past_replay: Final = asyncio.Event()
        self.is_stopped = False
        self.waiting_calls = 0
        self.received: Received | None = None
        self._rivals, self._to_replay, self._has_lost = rivals, to_replay, has_lost
        self._earlier = {key: MadeCall(*call) for key, call in (earlier or {}).items()}
        self._to_reach = set(self._earlier)
        self._counts: dict[str, deque[int]] = defaultdict(deque)
        for call in sorted(self._earlier.values()):
            self._counts[call.digest].append(call.number)
        self._news, self._released = asyncio.Event(), asyncio.Event()
        context = copy_context()
        context.run(_CONTESTANTS.set, (self, *contestants_in(scope)))
        self.task: Final = asyncio.create_task(coroutine, context=context)
        self.task.add_done_callback(lambda _: self._goes_no_further())
        rivals.append(self)

    # The path of a call

    async def call_begins(self) -> None:
        """Hold back a call that the loser had not come to, before it takes the count of a later equal call."""
        if len(self.calls) >= len(self._earlier):
            await self._hold("")

    def own_count(self, digest: str) -> int:
        """Take the count that this contestant's call had before, even if a rival is faster now. Return it, or 0."""
        counts = self._counts.get(digest)
        while counts:
            if self.scope.counts.take_if_free(digest, count := counts.popleft()):
                return count
        return 0

    def call_is_identified(self, key: str, call: MadeCall) -> None:
        """Record a call as open."""
        if not self.is_stopped:
            self.calls[key] = call

    async def admit(self, key: str, *, has_outcome: bool) -> None:
        """Hold back a call of a loser that the cancel has interrupted, or that changed code has added."""
        earlier = self._earlier.get(key)
        if earlier is None and not has_outcome:
            self._goes_no_further()
        if earlier.is_open if earlier else not has_outcome:
            await self._hold(key)
        if not has_outcome:  # as when a winner that has failed is tried again
            self.is_past_replay.set()

    async def before_outcome(self, key: str, seq: float) -> None:
        """Keep the outcome of a call from a loser, which would drop it. It may be a message."""
        if self._to_replay and not self.is_stopped:
            await self._let_rivals_catch_up(seq)
        if not self.is_stopped and any(each.task.done() for each in self._rivals):
            await asyncio.sleep(0)  # That task's callback decides the race.
        if self.is_stopped and key in self.calls:
            await self.scope.order.wait(math.inf)  # A `TaskGroup` takes some iterations to pass the cancel on.
            if (task := asyncio.current_task()) and task.cancelling():
                raise asyncio.CancelledError  # The step has caught it, which a replay could not repeat.

    async def _let_rivals_catch_up(self, seq: float) -> None:
        """Wait for the calls that were stored before an outcome, or a loser could miss its cleanup or its messages."""
        calls, waited_s, stuck_s = self._to_replay, 0.0, 0.0
        self.waiting_calls += 1
        try:
            while calls and calls[-1].seq < seq:
                if calls[-1].id in self.scope.asked or stuck_s >= _CHANGED_S or waited_s >= _LONGEST_S:
                    calls.pop()
                    continue
                left = len(calls)
                await asyncio.sleep(_LOOK_AGAIN_S)
                is_stuck = all(each.waiting_calls or each.is_past_replay.is_set() for each in self._rivals)
                waited_s = waited_s + _LOOK_AGAIN_S if left == len(calls) else 0.0
                stuck_s = min(waited_s, stuck_s + _LOOK_AGAIN_S) if is_stuck else 0.0
        finally:
            self.waiting_calls -= 1
        await self.scope.order.wait(seq)

    def call_ends(self, key: str) -> None:
        """Record that the code gets the outcome of a call."""
        if key in self.calls:
            self.calls[key] = self.calls[key]._replace(is_open=False)
            self._reach(key)

    # The end

    def stop(self) -> None:
        """Cancel it, only once, so that its cleanup can finish."""
        if not self.is_stopped:
            self.is_stopped = True
            self.task.cancel()

    def put_back_result(self) -> None:
        """Put back a message that it has only received and returned, since nobody will get its result."""
        task, received = self.task, self.received
        has_returned = task.done() and not task.cancelled() and task.exception() is None
        if received and has_returned and len(self.calls) == 1 and task.result() is received.message:
            received.put_back()
            record_received(self.scope, None)

    async def stop_as_before(self, winner: Contestant) -> None:
        """Cancel a replayed loser once it is where it was. The winner comes first, since it may need the loser."""
        try:
            await winner.is_past_replay.wait()
            await self._at_earlier_place()
            await self.scope.order.wait(math.inf)
            self._skip_the_rest()
            self.stop()
            await self.scope.order.wait(math.inf)
        finally:
            self._released.set()  # Calls that are still held were shielded, or run in the background.

    async def _at_earlier_place(self) -> None:
        try:
            while self._to_reach:
                self._news.clear()
                async with asyncio.timeout(_LONGEST_S):
                    await self._news.wait()
        except TimeoutError:
            warn_once(
                "a loser of agent.first was replayed and did not come back to the place where it had been cancelled. "
                "Either its code has changed, or it waits for something outside steps: put slow work into steps"
            )

    def _skip_the_rest(self) -> None:
        """Calls that changed code has not come to stay the loser's. Only its messages and answers go to others."""
        for key, call in self._earlier.items():
            if key not in self.calls and not call.is_question:
                self.scope.counts.take_if_free(call.digest, call.number)
                self.scope.record_call(call.name)

    async def _hold(self, key: str) -> None:
        if self._has_lost and not self.is_stopped:
            self._reach(key)
            if asyncio.current_task() is self.task:
                self._goes_no_further()
            await self._released.wait()

    def _reach(self, key: str) -> None:
        self._to_reach.discard(key)
        self._news.set()

    def _goes_no_further(self) -> None:
        self._to_reach.clear()
        self._news.set()
        self.is_past_replay.set()
