"""One coroutine of a race. It keeps track of its calls, so that a replay cancels a loser at the same place.

A loser is replayed like all other code, since it may have collected results or have a cleanup left to do. The calls
that it had not finished are held back until the cancel comes, whatever is stored for them.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from tallystick._util.task_cancels import cancels_of
from tallystick._warnings import WarningCode
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.loose_ends import LooseEnds
from tallystick.runs.scope import Scope

_LONGEST_S: Final = 60.0
"""A replayed loser that makes no call for this long is cancelled where it is."""

_RIVALS_S: Final = 1.0
"""A wait that is over lets its rivals come back to their own waits for at most this long."""

_TURN_S: Final = 10.0
"""A wait that is over lets an earlier one go first for at most this long. Another task may have taken its message."""

_CONTESTANTS: Final[ContextVar[tuple[Contestant, ...]]] = ContextVar("tallystick_contestants", default=())


class MadeCall(NamedTuple):
    """A call that a contestant has made before its race had a winner. An open one had not returned by then."""

    digest: str
    number: int
    name: str
    is_question: bool
    is_open: bool = True


@dataclass(slots=True)
class Received:
    """A message that a contestant has got. `put_back` leaves it for the next `receive`, and is None once it has."""

    put_back: Callable[[], None] | None
    has_had_effect: bool = False


def record_received(scope: Scope, received: Received | None) -> None:
    """Record that the calling code has got a message, or with None that it has none to work on."""
    for each in contestants_in(scope):
        if not each.is_stopped:
            each.received = received


def record_effect(scope: Scope) -> None:
    """Record that the calling code makes an effect, perhaps inside a step, so its message must not be handled again."""
    for each in contestants_around(scope):
        if each.received and not each.is_stopped:
            each.received.has_had_effect = True


def record_new_call(scope: Scope) -> None:
    """Record that the step around the calling code is back where an earlier execution has left it."""
    for each in _CONTESTANTS.get():
        for around in scope.chain:
            each.loose_ends.interrupted.pop(around.inside, None)


async def take_turn(own: Sequence[Contestant], key: str, ended: Callable[[], Awaitable[float]]) -> None:
    """Let the waits of a race that are already over return in the order of their stored times.

    Args:
        ended: returns the cluster time at which this wait was over, or infinity if it isn't.
    """
    for each in own:
        each.set_turn(key, 0)
    unix_ms = await ended()
    for each in own:
        each.set_turn(key, unix_ms)
    for each in own if unix_ms < math.inf else ():
        await each.after_earlier_waits(unix_ms)


def contestants_in(scope: Scope) -> tuple[Contestant, ...]:
    """Return the contestants that the calling code belongs to in this scope, from the innermost race outwards."""
    return tuple(each for each in _CONTESTANTS.get() if each.scope is scope)


def contestants_around(scope: Scope) -> tuple[Contestant, ...]:
    """Return those contestants, and also the ones that have called the steps around this scope."""
    return tuple(each for each in _CONTESTANTS.get() if each.scope in scope.chain)


def unbeaten_contestants() -> tuple[Contestant, ...]:
    """Return the contestants that the calling code belongs to, unless they have lost in any execution."""
    return tuple(each for each in _CONTESTANTS.get() if not (each.is_stopped or each.has_lost))


def contestants_of(scope: Scope, task: object) -> tuple[Contestant, ...]:
    """Return the contestant that this task runs, then the one that awaits its race, and so on."""
    found = []
    for each in contestants_in(scope):
        if each.task is task:
            found.append(each)
            task = each.caller
    return tuple(found)


class Contestant:
    """Runs one coroutine as a task.

    Args:
        race: the digest of the name of the call that has begun its race.
        rivals: the contestants of its race, to which it adds itself.
        earlier: its `calls` as they were stored with the winner; None if the race is open.
        is_continued: an earlier execution has begun the race and left it open.

    Attributes:
        caller: the task that awaits its race.
        has_lost: an earlier execution has stored another winner.
        has_stored_calls: an earlier execution has stored its calls together with the winner.
        calls: by their keys.
        loops: for each loop of a framework's agent that it has begun, the digest of the agent's name and the key.
        is_past_replay: set when it has ended, or makes a call that has no stored outcome.
        received: its last message, until it asks for the next one.
        turns: by their keys, the cluster times at which its waits were over; 0 while that isn't known.
    """

    def __init__(
        self,
        scope: Scope,
        race: str,
        coroutine: Coroutine[Any, Any, Any],
        rivals: list[Contestant],
        earlier: dict[str, list[Any]] | None,
        *,
        has_lost: bool,
        is_continued: bool,
    ) -> None:
        self.scope: Final = scope
        self.race: Final = race
        self.caller: Final = asyncio.current_task()
        self.has_lost: Final = has_lost
        self.has_stored_calls: Final = earlier is not None
        self.calls: Final[dict[str, MadeCall]] = {}
        self.loops: Final[set[str]] = set()
        self.is_past_replay: Final = asyncio.Event()
        self.loose_ends: Final = LooseEnds(scope.run.replay)
        self.is_stopped = False
        self.received: Received | None = None
        self._rivals = rivals
        self._earlier = {key: MadeCall(*call) for key, call in (earlier or {}).items()}
        self._to_reach = set(self._earlier)
        self._counts: dict[str, deque[int]] = defaultdict(deque)
        for call in sorted(self._earlier.values()):
            self._counts[call.digest].append(call.number)
        self.turns: Final[dict[str, float]] = {}
        self.turns_changed: Final[asyncio.Event] = rivals[0].turns_changed if rivals else asyncio.Event()
        self._has_met_rivals = not is_continued
        self._may_work = earlier is not None
        self._news, self._released = asyncio.Event(), asyncio.Event()
        context = copy_context()
        context.run(_CONTESTANTS.set, (self, *_CONTESTANTS.get()))
        # An eager task would make its first call before its rivals exist. Other factories may not know this option.
        is_eager = getattr(asyncio.get_running_loop().get_task_factory(), "__module__", "") == "asyncio.tasks"
        options: dict[str, Any] = {"eager_start": False} if is_eager else {}
        self.task: Final = asyncio.create_task(coroutine, context=context, **options)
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

    async def before_work(self) -> None:
        """Hold back its first new step or write until the rivals have got the outcomes that are already there."""
        if not (self._may_work or cancels_of(self.task)):
            await self.after_earlier_waits(math.inf)
            if self.is_stopped:
                await self.scope.order.wait(math.inf)  # The cancel may be on its way through other tasks.
            self._may_work = True

    @property
    def is_late(self) -> bool:
        """Whether a wait of a rival is known to be over, and has yet to return."""
        return any(any(each.turns.values()) for each in self._rivals if each is not self)

    async def before_outcome(self, key: str) -> None:
        """Keep the outcome of a call from a loser, which would drop it. It may be a message."""
        if not self.is_stopped and any(each.task.done() for each in self._rivals):
            await asyncio.sleep(0)  # That task's callback decides the race.
        if self.is_stopped and key in self.calls:
            await self.scope.order.wait(math.inf)  # A `TaskGroup` takes some iterations to pass the cancel on.
            if (task := asyncio.current_task()) and cancels_of(task):
                raise asyncio.CancelledError  # The step has caught it, which a replay could not repeat.

    def set_turn(self, key: str, unix_ms: float) -> None:
        """Record when a wait was over. With infinity, it holds back no rival."""
        self.turns[key] = unix_ms
        if unix_ms == math.inf:
            del self.turns[key]
        self.turns_changed.set()

    async def after_earlier_waits(self, unix_ms: float) -> None:
        """Wait until the rivals are back at their waits, and have got the outcomes that were there before a time."""
        rivals = [each for each in self._rivals if each is not self]
        if not self._has_met_rivals:
            with suppress(TimeoutError):  # A rival may make no calls at all.
                async with asyncio.timeout(_RIVALS_S):
                    for each in rivals:
                        await each.is_past_replay.wait()
            self._has_met_rivals = True
        with suppress(TimeoutError):
            while True:
                self.turns_changed.clear()
                await self.scope.order.wait(math.inf)  # A rival that has got its outcome ends, or waits again.
                if any(turn < unix_ms for each in rivals for turn in each.turns.values()):
                    async with asyncio.timeout(_TURN_S):
                        await self.turns_changed.wait()
                elif not self.turns_changed.is_set():
                    return

    def call_ends(self, key: str) -> None:
        """Record that the code gets the outcome of a call."""
        self.set_turn(key, math.inf)
        if key in self.calls:
            self.calls[key] = self.calls[key]._replace(is_open=False)
            self._reach(key)

    # The end

    def stop(self) -> None:
        """Cancel it, only once, so that its cleanup can finish."""
        if not self.is_stopped:
            self.is_stopped = True
            self.task.cancel()

    def put_back_message(self, *, had_effect: bool) -> None:
        """Leave the message that it was working on for the next `receive`, unless that could repeat an effect."""
        if (received := self.received) is None or received.put_back is None:
            return
        if not (had_effect or received.has_had_effect):
            received.put_back()
        elif not is_dry_run():
            warn_once(
                "a loser of agent.first was cancelled after it had received a message and begun an effect for "
                "it. No later receive gets that message, since the effect could happen twice. Let only agent.receive() "
                "take part in the race, and handle the message afterwards",
                code=WarningCode.MESSAGE_CONSUMED,
            )
        received.put_back = None

    async def stop_as_before(self, winner: Contestant) -> None:
        """Cancel a replayed loser once it is where it was. The winner comes first, since it may need the loser."""
        try:
            await winner.is_past_replay.wait()
            await self._at_earlier_place()
            await self.scope.order.wait(math.inf)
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
                "Either its code has changed, or it waits for something outside steps: put slow work into steps",
                code=WarningCode.REPLAY_STRAYED,
            )

    async def _hold(self, key: str) -> None:
        if self.has_lost and not self.is_stopped:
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
