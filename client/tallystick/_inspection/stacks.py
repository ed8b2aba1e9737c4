"""What stacks and tracebacks say: who is calling, and where an error came from."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import inspect
import os
import sys
import threading
from collections.abc import Iterator
from itertools import dropwhile, islice, pairwise
from pathlib import Path
from types import FrameType, TracebackType
from typing import Final

_PACKAGE: Final = (str(Path(__file__).parents[1]) + os.sep, contextlib.__file__)
_SCHEDULERS: Final = tuple(str(Path(str(module.__file__)).parent) + os.sep for module in (asyncio, concurrent.futures))


def callers(skip: int) -> Iterator[tuple[str, str]]:
    """Yield the module and name of each function on the stack, from the one that is `skip` levels above the caller."""
    for frame in islice(outward(inspect.currentframe()), skip + 1, None):
        yield module_of(frame), frame.f_code.co_name


def is_in_pool_task(thread: threading.Thread) -> bool:
    """Return whether a thread is running a task of a `ThreadPoolExecutor`."""
    frames = outward(innermost_frames().get(thread.ident or 0))
    return any((module_of(each), each.f_code.co_name) == ("concurrent.futures.thread", "run") for each in frames)


def shortened[ErrorT: Exception](error: ErrorT) -> ErrorT:
    """Return the error of a step without the twenty frames between its call and its function."""
    kept = [part for part in _parts(error.__traceback__) if not _is_internal(part)]
    if not kept:
        return error
    for part, following in pairwise([*kept, None]):
        if part is not None:
            part.tb_next = following
    return error.with_traceback(kept[0])


def last_line_outside(error: BaseException, packages: tuple[str, ...]) -> str:
    """Return the innermost FILE:LINE of an error's traceback that is in none of these packages, or ""."""
    own = [each for each in _parts(error.__traceback__) if module_of(each.tb_frame).partition(".")[0] not in packages]
    return f"{own[-1].tb_frame.f_code.co_filename}:{own[-1].tb_lineno}" if own else ""


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether the handler of a signal raised an error. Python calls it with the frame that it interrupts."""
    for interrupted, frame in pairwise(part.tb_frame for part in _parts(error.__traceback__)):
        found = inspect.getargvalues(frame)
        arguments = [*map(found.locals.get, found.args), *found.locals.get(found.varargs or "", ())]
        if any(each is interrupted for each in arguments):
            return True
    return False


# The frames themselves, for the other modules of this package


def calling_frame(thread: threading.Thread | None) -> FrameType | None:
    """Return the frame of the program that has called into the client; None if a task or a pool made the call."""
    frames = outward(inspect.currentframe())
    if thread is not None and thread is not threading.current_thread():
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop()  # On its loop, the blocking client makes the call for a thread that waits.
            waiting = outward(innermost_frames().get(thread.ident or 0))
            frames = dropwhile(lambda each: not each.f_code.co_filename.startswith(_PACKAGE), waiting)
    frame = next((each for each in frames if not each.f_code.co_filename.startswith(_PACKAGE)), None)
    return None if frame is None or frame.f_code.co_filename.startswith(_SCHEDULERS) else frame


def innermost_frames() -> dict[int, FrameType]:
    """Return the frame that each thread is in, by the thread's id."""
    return sys._current_frames()  # noqa: SLF001 - documented, despite its name


def outward(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and those of its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def module_of(frame: FrameType | None) -> str:
    """Return the name of a frame's module."""
    return "" if frame is None else str(frame.f_globals.get("__name__"))


def is_of_client(frame: FrameType) -> bool:
    """Return whether a frame belongs to the client. The samples of `assumptions.py` stand for a program."""
    return (module := module_of(frame)).startswith("tallystick.") and module != f"{__package__}.assumptions"


def _parts(traceback: TracebackType | None) -> Iterator[TracebackType]:
    while traceback is not None:
        yield traceback
        traceback = traceback.tb_next


def _is_internal(part: TracebackType) -> bool:
    return part.tb_frame.f_code.co_filename.startswith(_PACKAGE + _SCHEDULERS)
