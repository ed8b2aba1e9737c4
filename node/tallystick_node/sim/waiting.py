"""Finds where tasks wait, down their chains of awaits."""

from __future__ import annotations

import asyncio
import gc
import itertools
import linecache
from collections.abc import Sequence
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any, Final

TASKS_SHOWN: Final = 20
"""Maximum number of places in a report. Tasks that wait at the same place count once."""
_DEPTH: Final = 100
_OWN_PACKAGES: Final = ("tallystick", "tallystick_node", "asyncio", "contextlib")


def frames_of(task: asyncio.Task[Any]) -> list[FrameType]:
    """Return the frames in which a task waits, outermost first, without those of asyncio."""
    frames: list[FrameType | None] = []
    awaited: object = task.get_coro()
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


def describe_waiting(tasks: Sequence[asyncio.Task[Any]]) -> str:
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
