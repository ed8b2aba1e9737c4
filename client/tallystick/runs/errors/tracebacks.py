"""Says where in the code of a program an error was raised."""

from __future__ import annotations

import concurrent.futures
import itertools
import os
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from tallystick._util.library_files import is_of_library
from tallystick.errors import Invalid
from tallystick.runs.errors.stored_errors import stored_error_text

_NOT_THE_WORKFLOWS: Final = (
    f"{Path(__file__).parents[1]}{os.sep}",
    f"{Path(concurrent.futures.__file__).parent}{os.sep}",
)
"""Folders that a traceback leaves out. The error of a blocking call passes through a future."""

_LINKED: Final = 20
"""Causes and members of an error whose frames are stored."""
_LINKED_FRAMES: Final = 20
"""Frames that are stored of each of them: the innermost."""


def own_frames(error: BaseException) -> list[traceback.FrameSummary]:
    """Return the part of an error's traceback that is in the workflow's code."""
    frames = traceback.extract_tb(error.__traceback__)
    return [frame for frame in frames if not frame.filename.startswith(_NOT_THE_WORKFLOWS)]


def stored_traceback(error: BaseException, stored_path: Callable[[str], str]) -> str:
    """Return the same part as text, and then those of the error's causes and members. See `Environment.stored_path`.

    It has no messages, since only `stored_error` removes credentials from them.
    """

    def formatted(frames: list[traceback.FrameSummary]) -> str:
        for frame in frames:
            frame.filename = stored_path(frame.filename)  # Its line of code has been read already.
        return "".join(traceback.format_list(frames))

    text, linked = formatted(own_frames(error)), _linked(error, "", {id(error)})
    for relation, each in itertools.islice(linked, _LINKED):
        if frames := own_frames(each)[-_LINKED_FRAMES:]:
            text += f"{type(each).__name__}, {relation}, was raised here:\n{formatted(frames)}"
    return text + ("Further causes and members are left out.\n" if next(linked, None) else "")


def _linked(error: BaseException, of: str, seen: set[int]) -> Iterator[tuple[str, BaseException]]:
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    links = ((f"member {number}", each) for number, each in enumerate(members, 1))
    for relation, each in itertools.chain([("the cause", error.__cause__)], links):
        if each is not None and id(each) not in seen:
            seen.add(id(each))
            yield relation + of, each
            yield from _linked(each, f" of that {type(each).__name__}", seen)


def shown_traceback(failure: object) -> str:
    """Return the frames in the stored result of a failed run, and the messages of its error's causes; or ""."""
    if not isinstance(failure, dict):
        return ""
    lines, error = [str(failure.get("traceback") or "").rstrip()], failure.get("error")
    while isinstance(error, dict) and "cause" in error:
        error = error["cause"]
        lines.append(f"Caused by {stored_error_text(error)}")
    return "\n".join(filter(None, lines))


def described(error: BaseException, stored_path: Callable[[str], str] = str) -> str:
    """Return an error's class and place. Only the text of an `Invalid` is added, since others may have secrets."""
    frames = own_frames(error)
    frames = [each for each in frames if not is_of_library(each.filename)] or frames
    place = "".join(f" at {stored_path(each.filename)}:{each.lineno}" for each in frames[-1:])
    return type(error).__name__ + place + (f" ({error.message})" if isinstance(error, Invalid) else "")
