"""Find out whether two calls of a workflow come in the same order in every execution.

Stored results return in their first order, which orders the calls of tasks that wait for nothing else. Threads have no
such order, and neither have tasks that have also waited for something else, such as a timer.
"""

from __future__ import annotations

import itertools
import math
from contextvars import ContextVar
from typing import Final, NamedTuple

_ticks: Final = itertools.count(1)


class Lane:
    """A task, or a function in a pool of threads. It belongs to the lane whose code makes it.

    Attributes:
        calls: the number of the run's calls that it is in.
    """

    __slots__ = ("calls", "depth", "ended", "start", "waited")

    def __init__(self, *, is_thread: bool = False) -> None:
        self.start: Final = here()
        self.depth: Final[int] = self.start.lane.depth + 1 if self.start else 0
        self.calls = 0
        self.waited = next(_ticks) if is_thread else 0
        self.ended = math.inf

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


def here() -> Moment | None:
    """Return the present moment in the lane of the calling code."""
    return Moment(lane, next(_ticks), lane.waited) if (lane := LANE.get()) else None


def are_parallel(one: Moment, other: Moment) -> bool:
    """Return whether two moments belong to lanes that have run beside each other."""
    return _parallel_ways(one, other) is not None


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
