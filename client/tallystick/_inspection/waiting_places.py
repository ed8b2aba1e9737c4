"""Says at which lines the tasks and threads of a test wait. Frames of libraries are left out."""

from __future__ import annotations

import asyncio
import re
import sysconfig
import threading
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Final

from tallystick._inspection.stacks import innermost_frames, module_of, outward

PLACES_SHOWN: Final = 20
"""A report has this many places."""
FRAMES_SHOWN: Final = 5
"""A place has this many frames, the innermost."""

_AWAITS_FOLLOWED: Final = 200
_LIBRARIES: Final = ("<", sysconfig.get_path("stdlib"), sysconfig.get_path("scripts"))
_INSTALLED: Final = re.compile(r"[/\\](site|dist)-packages[/\\]|\.(pxi|pyx)$")
_PACKAGES: Final = ("tallystick", "tallystick_node")


def waiting_places(loops: Iterable[asyncio.AbstractEventLoop]) -> list[str]:
    """Return a line for each place at which tasks of these loops, or other threads, are in the program's code."""
    tasks = (task for loop in loops if not loop.is_closed() for task in asyncio.all_tasks(loop))
    places = Counter(("task", _place(_awaiting(task))) for task in tasks)
    for ident, frame in innermost_frames().items():
        if ident != threading.get_ident():
            places["thread", _place(reversed(list(outward(frame))))] += 1
    lines = (f"{count} {kind}{'s' * (count > 1)}: {place}" for (kind, place), count in places.items() if place)
    return sorted(lines)[:PLACES_SHOWN]


def place_of(error: BaseException) -> str:
    """Return the innermost line of the program's code in the traceback of an error; empty if there is none."""
    own = [(frame, line) for frame, line in traceback.walk_tb(error.__traceback__) if _is_of_program(frame)]
    return "".join(f"{frame.f_code.co_name} ({frame.f_code.co_filename}:{line})" for frame, line in own[-1:])


def _awaiting(task: asyncio.Task[object]) -> Iterator[FrameType]:
    """Yield the frames of a suspended task, the outermost first."""
    awaited: object = task.get_coro()
    if getattr(awaited, "cr_running", False):
        return
    for _ in range(_AWAITS_FOLLOWED):
        frame = getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None)
        if frame is None:
            return
        yield frame
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)


def _place(frames: Iterable[FrameType]) -> str:
    own = [frame for frame in frames if _is_of_program(frame)][-FRAMES_SHOWN:]
    return " > ".join(f"{frame.f_code.co_name} ({frame.f_code.co_filename}:{frame.f_lineno})" for frame in own)


def _is_of_program(frame: FrameType) -> bool:
    package = module_of(frame).partition(".")[0]
    path = frame.f_code.co_filename
    is_library = package in _PACKAGES or path.startswith(_LIBRARIES) or _INSTALLED.search(path)
    return path in ("<string>", "<stdin>") or not is_library
