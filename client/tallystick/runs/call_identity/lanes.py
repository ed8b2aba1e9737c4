"""Find out whether two calls of a run come in the same order in every execution.

Stored results return in their first order, which orders the calls of tasks that wait for nothing else. Threads have no
such order, and neither have tasks that have also waited for something else, such as a timer.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import math
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from tallystick.runs.current import CURRENT

_ticks: Final = itertools.count(1)
_watched: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()


class Lane:
    """A task, or a function in a pool of threads. It belongs to the lane whose code makes it.

    Attributes:
        calls: the number of the run's calls that it is in.
        handling: the error that was being handled when it was started, or when a lane above it was.
    """

    __slots__ = ("calls", "depth", "ended", "handling", "start", "waited")

    def __init__(self, *, is_thread: bool = False) -> None:
        self.start: Final = here()
        self.depth: Final[int] = self.start.lane.depth + 1 if self.start else 0
        self.calls = 0
        self.waited = next(_ticks) if is_thread else 0
        self.ended = math.inf
        error, inherited = sys.exception(), self.start.lane.handling if self.start else None
        self.handling: Final[Exception | None] = error if isinstance(error, Exception) else inherited

    def waits(self) -> None:
        """Record that its task waits."""
        if not self.calls:
            self.waited = next(_ticks)

    def end(self) -> None:
        """Record that it has ended."""
        self.ended = next(_ticks)


class Moment(NamedTuple):
    """A point in a lane. `waited` is the tick at which that lane had last waited outside calls, or 0."""

    lane: Lane
    tick: int
    waited: int


LANE: Final[ContextVar[Lane | None]] = ContextVar("tallystick_lane", default=None)


class InLane(Coroutine[Any, Any, Any]):
    """Runs a coroutine in a lane of its own. An `async def` would miss a cancel before its first line."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.__wrapped__, self._lane, self._has_begun = coroutine, Lane(), False

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __await__(self) -> Any:
        return self  # A task factory may await this in a coroutine of its own.

    def send(self, value: Any = None) -> Any:
        return self._resume(self.__wrapped__.send, value)

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self._resume(self.__wrapped__.throw, *error)

    def close(self) -> None:
        self.__wrapped__.close()

    def _resume(self, method: Callable[..., Any], *args: Any) -> Any:
        if not self._has_begun:
            self._has_begun = True
            LANE.set(self._lane)
        try:
            awaited = method(*args)
        except BaseException as error:  # A result comes as `StopIteration`.
            self._lane.end()
            self._ends_with(error)
            raise
        if awaited is not None:  # `asyncio.sleep(0)` yields None, and keeps the order of tasks.
            self._lane.waits()
        return awaited

    def _ends_with(self, error: BaseException) -> None:
        """A subclass may raise another error."""


def watch_continued_runs(loop: asyncio.AbstractEventLoop) -> None:
    """Give lanes to the tasks that plain runs start in a replay. All other tasks of the loop stay as they are."""
    if loop in _watched:
        return
    plain_task = loop.create_task

    def create_task(coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        scope = CURRENT.get() or (options.get("context") or {}).get(CURRENT.variable)
        is_watched = scope and scope.run.replay.is_replay and not scope.run.workflow and asyncio.iscoroutine(coro)
        return plain_task(InLane(coro) if is_watched else coro, **options)

    vars(loop).update(create_task=create_task)
    _watched.add(loop)


@functools.cache
def start_in_given_order() -> None:
    """Let `asyncio.as_completed` start the coroutines of a run in their order, and not in that of a set.

    Otherwise other tasks than before would get a semaphore in a replay, and would keep it while they wait.
    """
    as_completed = asyncio.as_completed

    @functools.wraps(as_completed)
    def in_order(fs: Any, *, timeout: float | None = None) -> Any:
        if (scope := CURRENT.get()) and timeout is not None:
            scope.timeout_at_s = max(scope.timeout_at_s, scope.run.loop.time() + timeout)
        if scope and isinstance(fs, Iterable) and not asyncio.isfuture(fs):
            fs = [asyncio.ensure_future(each) for each in dict.fromkeys(fs)]
        return as_completed(fs, timeout=timeout)

    vars(asyncio).update(as_completed=in_order)


@contextmanager
def own_lane() -> Iterator[None]:
    """Run the block in a new lane, and let the calling code continue in its former one."""
    former = LANE.set(lane := Lane())
    try:
        yield
    finally:
        lane.end()
        LANE.reset(former)


def count_call(change: int) -> None:
    """Record that the calling code begins one of the run's calls (1) or ends one (-1)."""
    if lane := LANE.get():
        lane.calls += change


def here() -> Moment | None:
    """Return the present moment in the lane of the calling code."""
    return Moment(lane, next(_ticks), lane.waited) if (lane := LANE.get()) else None


def may_swap(one: Moment, other: Moment) -> bool:
    """Return whether two moments could come in the other order in another execution."""
    if (ways := _parallel_ways(one, other)) is None:
        return False
    (*first_branch, first), (*second_branch, second) = ways
    return second.waited > first.tick or any(each.waited for each in (*first_branch, *second_branch))


def _parallel_ways(one: Moment, other: Moment) -> list[list[Moment]] | None:
    """Return the ways from both moments up to the lane that they share, if they overlap. The older one is first."""
    ways = [[one], [other]]
    while ways[0][-1].lane is not ways[1][-1].lane:
        deeper = max(ways, key=lambda way: way[-1].lane.depth)
        if (start := deeper[-1].lane.start) is None:
            return None
        deeper.append(start)
    ways.sort(key=lambda way: way[-1].tick)
    return ways if any(each.lane.ended > ways[1][-1].tick for each in ways[0][:-1]) else None
