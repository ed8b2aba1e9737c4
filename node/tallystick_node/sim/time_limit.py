"""Limits the virtual time of a scenario, and reports where its tasks wait when the time is over."""

from __future__ import annotations

import asyncio
import gc
import itertools
import linecache
from collections.abc import Awaitable, Callable, Sequence
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any, Final, cast

from tallystick_node.sim.loop import Deadlock, ScheduledCall, SimLoop

TASKS_SHOWN: Final = 20
"""Maximum number of places in a report. Tasks that wait at the same place count once."""
_DEPTH: Final = 100
_OWN_PACKAGES: Final = ("tallystick", "tallystick_node", "asyncio", "contextlib")


class DefaultSeconds(float):
    """Time limit that the caller did not choose. Skipped time may extend it."""


class TimeLimit:
    """Time limit of the scenario that is running.

    Attributes:
        timer: ends the scenario; None between scenarios.
        is_default: whether the caller gave no limit.
    """

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop
        self._waiting = ""
        self.timer: ScheduledCall | None = None
        self.is_default = True

    def run[T](self, scenario: Callable[[], Awaitable[T]], within_s: float) -> T:
        """Run the loop until the scenario has ended.

        Raises:
            TimeoutError, Deadlock: with the places at which the tasks wait.
        """
        self._waiting, self.is_default = "", isinstance(within_s, DefaultSeconds)
        limited = self._limited(scenario, within_s)
        try:
            return self._loop.run_until_complete(self._loop.create_task(limited, name="the scenario"))
        except Deadlock as error:
            error.add_note(_describe_waiting(self._loop.tasks_outside_nodes()))
            raise

    async def _limited[T](self, scenario: Callable[[], Awaitable[T]], within_s: float) -> T:
        began_s = self._loop.now_s
        try:
            async with asyncio.timeout(within_s) as timeout:
                ends_s = cast("float", timeout.when())
                timeout.reschedule(None)  # the tasks must be described before they are cancelled
                self.timer = cast("ScheduledCall", self._loop.call_at(ends_s, self._expire, timeout))
                return await scenario()
        except TimeoutError as error:
            if not self._waiting:
                raise
            raise TimeoutError(
                f"the scenario has not ended after {self._loop.now_s - began_s:.0f} s of virtual time. If it needs "
                f"longer, pass `within_s` to `run`.\n{self._waiting}"
            ) from error
        finally:
            if self.timer is not None:
                self.timer.cancel()
            self.timer = None

    def _expire(self, timeout: asyncio.Timeout) -> None:
        self.timer = None
        self._waiting = _describe_waiting(self._loop.tasks_outside_nodes())
        timeout.reschedule(self._loop.now_s)


def frames_of(task: asyncio.Task[Any]) -> list[FrameType]:
    """Return the frames in which a task waits, outermost first, without those of asyncio."""
    frames: list[FrameType | None] = []
    awaited: object = getattr(task.get_coro(), "__wrapped__", task.get_coro())
    for _ in range(_DEPTH):
        if isinstance(awaited, CoroutineType):
            frames.append(awaited.cr_frame)
            awaited = awaited.cr_await
        elif isinstance(awaited, AsyncGeneratorType):
            frames.append(awaited.ag_frame)
            awaited = awaited.ag_await
        elif isinstance(awaited, GeneratorType):
            frames.append(awaited.gi_frame)
            awaited = awaited.gi_yieldfrom
        elif awaited is None:
            break
        else:
            awaited = _wrapped_by(awaited)
    return [frame for frame in frames if frame is not None and _package(frame) != "asyncio"]


def _wrapped_by(awaitable: object) -> object:
    """Return the generator or coroutine behind `async for`, `anext` or `__await__`, which no attribute names."""
    for each in gc.get_referents(awaitable):
        if isinstance(each, CoroutineType | AsyncGeneratorType | GeneratorType):
            return each
        if type(each).__name__ == "async_generator_asend":
            return each
    return None


def is_in_simulation(frame: FrameType) -> bool:
    """Return whether it is a frame of this package."""
    return bool(frame.f_globals.get("__package__") == __package__)


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def _describe_waiting(tasks: Sequence[asyncio.Task[Any]]) -> str:
    """Return where these tasks wait, in the form of tracebacks. Tasks in the user's code come first."""
    waiting = [(task, _without_start(frames_of(task))) for task in tasks]
    waiting.sort(key=lambda each: all(_package(frame) in _OWN_PACKAGES for frame in each[1]))
    names_by_place: dict[str, list[str]] = {}
    for task, frames in waiting:
        place = "".join(map(_describe_frame, frames)) or f"\n  in {getattr(task.get_coro(), '__qualname__', '?')}"
        names_by_place.setdefault(place, []).append(task.get_name())
    lines = [
        f"{names[0]} waits at:{place}" if len(names) == 1 else f"{names[0]} and {len(names) - 1} more wait at:{place}"
        for place, names in names_by_place.items()
    ]
    if len(lines) > TASKS_SHOWN:
        lines[TASKS_SHOWN:] = [f"and tasks at {len(lines) - TASKS_SHOWN} more places"]
    return "\n".join(lines)


def _without_start(frames: list[FrameType]) -> list[FrameType]:
    """Leave out the frames that started the scenario."""
    return list(itertools.dropwhile(is_in_simulation, frames)) or frames


def _describe_frame(frame: FrameType) -> str:
    code = frame.f_code
    source = linecache.getline(code.co_filename, frame.f_lineno).strip()
    place = f'\n  File "{code.co_filename}", line {frame.f_lineno}, in {code.co_qualname}'
    return f"{place}\n    {source}" if source else place
