"""Warn about a completed step that is called again with other arguments: its name should be different for each."""

from __future__ import annotations

import hashlib
import sys
import warnings
from collections.abc import Callable
from typing import Final, NamedTuple, cast

from tallystick._model.json import JSONLike, encode
from tallystick.errors import Invalid

REMEMBERED: Final = 10_000
"""Maximum number of steps whose arguments an `Agent` object remembers."""

_SHOWN_CHARS: Final = 80


class StepArguments:
    """The arguments with which one `Agent` object called its steps. A later run of the program may pass others."""

    def __init__(self, redact: Callable[[bytes], bytes] = bytes) -> None:
        self._redact = redact
        self._known: dict[str, _Arguments] = {}

    def record(self, name: str, args: tuple[object, ...]) -> None:
        """Record the arguments with which a step ran."""
        if len(self._known) < REMEMBERED or name in self._known:
            self._known[name] = _encode(args, self._redact)

    def check(self, name: str, args: tuple[object, ...], stacklevel: int) -> None:
        """Warn if a step that is completed had other arguments. Those that are not JSON are not compared."""
        before = self._known.get(name)
        if before is None:
            if len(self._known) < REMEMBERED:  # hot path when an agent resumes
                self._known[name] = _encode(args, self._redact) if args else _NONE
            return
        now = _encode(args, self._redact)
        if before != now and before.digest and now.digest:
            warnings.warn(
                f"step {name!r} was completed with the arguments {before.shown}, and a call with {now.shown} returns "
                "its result: to run both, give each a name of its own",
                RuntimeWarning,
                stacklevel=stacklevel + 1 + _recording_frames(stacklevel),
            )


def _recording_frames(stacklevel: int) -> int:
    """Return 1 if the frame that `check` would blame belongs to the test kit, which records the call; else 0."""
    try:
        frame = sys._getframe(stacklevel + 1)  # noqa: SLF001 - documented, despite its name
    except ValueError:
        return 0
    return int(frame.f_globals.get("__name__") == "tallystick.testing.recorded_client")


class _Arguments(NamedTuple):
    """Digest and first part of arguments as JSON text; both are empty if they are not JSON."""

    digest: bytes
    shown: str


_NONE: Final = _Arguments(hashlib.sha256(b"[]").digest(), "[]")


def _encode(args: tuple[object, ...], redact: Callable[[bytes], bytes]) -> _Arguments:
    if not args:
        return _NONE
    try:
        text = redact(encode(cast("JSONLike", args)))
    except Invalid:
        return _Arguments(b"", "")
    return _Arguments(hashlib.sha256(text).digest(), text[:_SHOWN_CHARS].decode(errors="ignore"))
