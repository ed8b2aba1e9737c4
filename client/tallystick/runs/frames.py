"""Separate the frames of the program from those of this package, in tracebacks and on the stack."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import inspect
import os
import sys
import threading
import zlib
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import FrameType, TracebackType
from typing import Final, TypeVar

import tallystick
from tallystick._blocking.caller_thread import running_loop
from tallystick.causality.read_tracker import caller_thread
from tallystick.errors import TallystickError

ErrorT = TypeVar("ErrorT", bound=Exception)

_PACKAGE: Final = (str(Path(tallystick.__file__).parent) + os.sep, contextlib.__file__)
_SCHEDULERS: Final = tuple(str(Path(str(module.__file__)).parent) + os.sep for module in (asyncio, concurrent.futures))


def calling_frame() -> FrameType | None:
    """Return the frame of the program that has called into this package; None if a task or a pool made the call."""
    frame, thread = inspect.currentframe(), caller_thread.get()
    if thread is not None and thread is not threading.current_thread() and running_loop() is not None:
        # The blocking client makes the call for a thread that waits for it.
        frame = sys._current_frames().get(thread.ident or 0)  # noqa: SLF001 - documented, in spite of its name
        while frame is not None and not frame.f_code.co_filename.startswith(_PACKAGE):
            frame = frame.f_back
    while frame is not None and frame.f_code.co_filename.startswith(_PACKAGE):
        frame = frame.f_back
    return None if frame is None or frame.f_code.co_filename.startswith(_SCHEDULERS) else frame


def site_of(frame: FrameType | None) -> str:
    """Return the place of a call as FUNCTION.CODE.LINE: checksums of its function's name and code, and its line."""
    if frame is None:
        return ""
    code = frame.f_code
    name, body = zlib.crc32(code.co_qualname.encode()), zlib.crc32(code.co_code + code.co_linetable)
    return f"{name:x}.{body:x}.{frame.f_lineno - code.co_firstlineno}"


def shortened(error: ErrorT) -> ErrorT:
    """Return the error of a step without the twenty frames between its call and its function.

    An error of Tallystick keeps all its frames.
    """
    if isinstance(error, TallystickError):
        return error
    kept = [part for part in _parts(error.__traceback__) if not _is_internal(part)]
    if not kept:
        return error
    for part, following in pairwise([*kept, None]):
        if part is not None:
            part.tb_next = following
    return error.with_traceback(kept[0])


def _parts(traceback: TracebackType | None) -> Iterator[TracebackType]:
    while traceback is not None:
        yield traceback
        traceback = traceback.tb_next


def _is_internal(part: TracebackType) -> bool:
    return part.tb_frame.f_code.co_filename.startswith(_PACKAGE + _SCHEDULERS)
