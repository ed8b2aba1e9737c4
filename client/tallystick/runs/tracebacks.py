"""Says where in the code of a program an error was raised."""

from __future__ import annotations

import concurrent.futures
import os
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallystick._util.library_files import is_of_library
from tallystick.errors import Invalid

_NOT_THE_WORKFLOWS: Final = (
    f"{Path(__file__).parents[1]}{os.sep}",
    f"{Path(concurrent.futures.__file__).parent}{os.sep}",
)
"""Folders that a traceback leaves out. The error of a blocking call passes through a future."""


def own_frames(error: BaseException) -> list[traceback.FrameSummary]:
    """Return the part of an error's traceback that is in the workflow's code."""
    frames = traceback.extract_tb(error.__traceback__)
    return [frame for frame in frames if not frame.filename.startswith(_NOT_THE_WORKFLOWS)]


def stored_traceback(error: BaseException, stored_path: Callable[[str], str]) -> str:
    """Return the same part as text. See `Environment.stored_path`."""
    frames = own_frames(error)
    for frame in frames:
        frame.filename = stored_path(frame.filename)  # Its line of code has been read already.
    return "".join(traceback.format_list(frames))


def described(error: BaseException, stored_path: Callable[[str], str] = str) -> str:
    """Return an error's class and place. Only the text of an `Invalid` is added, since others may have secrets."""
    frames = own_frames(error)
    frames = [each for each in frames if not is_of_library(each.filename)] or frames
    place = "".join(f" at {stored_path(each.filename)}:{each.lineno}" for each in frames[-1:])
    return type(error).__name__ + place + (f" ({error.message})" if isinstance(error, Invalid) else "")
