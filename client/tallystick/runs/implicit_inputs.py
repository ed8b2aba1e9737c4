"""What a step or a tool gets beside its arguments: the fields of its object, and the variables that it has captured.

A replay neither finds a call by them nor repeats a change to them, so it can only notice that they differ.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from tallystick._inspection.closures import captured
from tallystick._model.digests import digest_of
from tallystick._model.outline import SCALARS, outline
from tallystick.runs.own_objects import names_in
from tallystick.runs.pitfalls import attribute_names, warn_once

_WATCHED_VALUES: Final = 200
"""A change is noticed in this many values of a variable, and in the lengths of those that are containers."""
_COMPARED_CHARS: Final = 1000
"""A step may have captured a whole document, and each of its calls must not pay for that."""


def owner_digest(owner: object, function: Any) -> str:
    """Return a digest of the names and ids among these inputs, or "" if there are none.

    Private fields and all but the ids in dicts are left out, since they are mostly caches.
    """
    values = captured(inspect.unwrap(function))
    if owner is not None:
        values |= {f"self.{name}": getattr(owner, name, None) for name in attribute_names(owner) if name[0] != "_"}
    package = (getattr(function, "__module__", None) or "").partition(".")[0]
    with suppress(Exception):  # An integer can be too long to be written out, and a proxy may refuse to be read.
        if texts := {name: text for name, value in values.items() if (text := _text_of(value, package)) is not None}:
            return digest_of({name: [len(text), ascii(text[:_COMPARED_CHARS])] for name, text in texts.items()})
    return ""


def _text_of(value: object, package: str) -> str | None:
    if isinstance(value, SCALARS):
        return str(value)
    return "\n".join(each[:_COMPARED_CHARS] for each in names_in(value, package)) or None


class CapturedVariables:
    """Remembers what some functions have captured, so that `warn_if_changed` can compare it later."""

    def __init__(self, functions: Iterable[Any]) -> None:
        self._functions = [each for each in map(inspect.unwrap, functions) if captured(each)]
        self._before = list(map(_outlines, self._functions))

    def warn_if_changed(self, during: str) -> None:
        """Log the variables that differ now. `during` describes the work that has run in between."""
        for function, before in zip(self._functions, self._before, strict=True):
            if changed := [name for name, now in _outlines(function).items() if before.get(name, now) != now]:
                warn_once(
                    f"the captured variable {', '.join(changed)} has changed during {during}. A replay skips what has "
                    "finished, so that change is gone after a long wait or a restart. If the run relies on it, return "
                    "the value or write it to the state"
                )


def _outlines(function: object) -> dict[str, list[str]]:
    found = {}
    for name, value in captured(function).items():
        with suppress(RuntimeError, ValueError):  # Another thread is changing it, or an integer in it is too long.
            found[name] = outline([value], _WATCHED_VALUES)
    return found
