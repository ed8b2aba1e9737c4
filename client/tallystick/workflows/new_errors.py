"""Notices an error that changed code raises in a replay, although a call in an `except` or `finally` block hides it.

An execution notes each call that it makes while handling an error of the code itself. So if a replay comes to such a
call and finds no trace of it, no earlier execution has gone that way. 0.3.0 left no such note, so a wait counts only if
the run has also noted its suspension.
"""

from __future__ import annotations

import concurrent.futures
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._util.library_files import is_of_library
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.identity import LIMIT, WAITS
from tallystick.runs.notes import CANCELLED
from tallystick.runs.scope import Scope
from tallystick.workflows.progress import Progress

_NOT_THE_WORKFLOWS: Final = (
    f"{Path(__file__).parents[1]}{os.sep}",
    f"{Path(concurrent.futures.__file__).parent}{os.sep}",
)
"""Folders that a traceback leaves out. The error of a blocking call passes through a future."""


class NewErrors:
    """Looks for such an error in one replay. `scope` is that of its code."""

    def __init__(self, scope: Scope, progress: Progress) -> None:
        self._scope, self._progress = scope, progress
        self._found: Exception | None = None
        self._has_new_call = False

    def at(self, call: Call) -> str:
        """Describe the error that has led to a new call, or return ""."""
        if not _is_new(call) or (call.label in WAITS and call.label != LIMIT and not self._progress.waits):
            return ""
        self._has_new_call |= not (call.label in WAITS or call.is_limited)  # Those may have waited before.
        found = _own_error(self._scope, call.caller.handling)
        if self._found is None:
            self._found = found
        return "" if found is None else described(found)

    def behind(self, stop: BaseException | None, *, explains: bool = False) -> str:
        """Describe the error, given the cancel or suspension that has ended the code; or return "".

        A call in another task, as under `gather`, doesn't see the error. It then shows as the context of the stop.
        """
        error = self._found
        if error is None and stop is not None and self._has_new_call:
            stops = [each for each in self._scope.failures.chain(stop) if not isinstance(each, Exception)]
            error = _own_error(self._scope, stops[-1].__context__) if stops else None
        return "" if error is None else described(error, explains=explains)


def note_if_in_handler(call: Call) -> None:
    """Remember a call that is made because of an error of the code itself."""
    scope = call.caller.scope
    if _own_error(scope, call.caller.handling) is not None and _is_new(call):
        scope.run.replay.notes.add(CANCELLED, _key(call), {})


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


def described(error: BaseException, *, explains: bool = False) -> str:
    """Return an error's class and place. `explains` adds the text of an `Invalid`; other texts may have secrets."""
    frames = own_frames(error)
    frames = [each for each in frames if not is_of_library(each.filename)] or frames
    place = "".join(f" at {each.filename}:{each.lineno}" for each in frames[-1:])
    why = f" ({error.message})" if explains and isinstance(error, Invalid) else ""
    return type(error).__name__ + place + why


def _own_error(scope: Scope, error: BaseException | None) -> Exception | None:
    # AnyIO's streams and locks do their ordinary waiting in an `except WouldBlock` block.
    if error is not None and type(error) is getattr(sys.modules.get("anyio"), "WouldBlock", None):
        error = error.__context__
    return error if isinstance(error, Exception) and not scope.failures.is_of_calls(error) else None


def _is_new(call: Call) -> bool:
    scope = call.caller.scope
    if call.has_outcome or scope.inside:
        return False
    return not (scope.run.replay.stored.get(call.name) or scope.run.replay.notes.get(CANCELLED, _key(call)))


def _key(call: Call) -> str:
    return digest_of(["in handler", call.key])
