"""The arguments and errors of a step in short, for people: `ticket=7, text="Where is my par…`."""

from __future__ import annotations

import os
import re
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tallystick._common.printable import one_line
from tallystick._model.json import JSON, encode
from tallystick._util.library_files import is_of_library
from tallystick.runs.errors.error_credentials import KNOWN_KINDS, text_without_credentials

if TYPE_CHECKING:
    from tallystick.secrets.guard import Guard

PREVIEW_CHARS: Final = 200
"""Maximum length of the preview of a step's arguments, and of an error's message in a log line."""

_LEAST_CHARS: Final = 40
"""A long argument keeps at least this much. It is cut so that it doesn't hide those after it."""

_SEARCHED_CHARS: Final = 20 * PREVIEW_CHARS
_PLACE: Final = re.compile(r"^(\w+ at )(.+?)(?=:\d)")
_PACKAGE: Final = str(Path(__file__).parents[1]) + os.sep


def preview_of(arguments: Mapping[str, JSON], guard: Guard | None) -> str:
    """Return the preview, without the client's secrets and without those of known kinds, whatever `redact` says."""
    each_chars = max(_LEAST_CHARS, PREVIEW_CHARS // max(1, len(arguments)))
    shown = []
    for name, value in arguments.items():
        # The whole value is redacted, since the first part of a secret would not be recognized.
        text = encode(value) if guard is None else guard.redaction.json(encode(value), keep_types=True)
        shown.append(_cut(f"{name}={KNOWN_KINDS.json(text, keep_types=True).decode()}", each_chars))
    return _cut(", ".join(shown), PREVIEW_CHARS)


def error_line(
    error: BaseException, guard: Guard | None, raised: BaseException | None = None, *, has_place: bool = True
) -> str:
    """Return an error's class, its last place outside libraries, and its message without secrets and credentials.

    Args:
        raised: has the traceback, if the error itself was only wrapped in it.
    """
    stack = traceback.extract_tb((raised or error).__traceback__)
    frames = [each for each in stack if not each.filename.startswith(_PACKAGE)]
    own = [each for each in frames if not is_of_library(each.filename)] or frames
    place = f" at {own[-1].filename}:{own[-1].lineno}" if own and has_place else ""
    try:
        text = str(error).encode(errors="replace").decode()
    except Exception:  # noqa: BLE001 - the error's own `__str__` has failed
        text = ""
    text = KNOWN_KINDS.text(text if guard is None else guard.redaction.text(text))
    text = text_without_credentials(text[:_SEARCHED_CHARS])
    return one_line(f"{type(error).__name__}{place}: {_cut(text, PREVIEW_CHARS)}".removesuffix(": "))


def with_stored_path(line: str, stored_path: Callable[[str], str]) -> str:
    """Return a line that begins with `CLASS at FILE:LINE` as it is stored. See `Environment.stored_path`."""
    return _PLACE.sub(lambda found: found[1] + stored_path(found[2]), line)


def _cut(text: str, chars: int) -> str:
    return text if len(text) <= chars else text[: chars - 1] + "…"
