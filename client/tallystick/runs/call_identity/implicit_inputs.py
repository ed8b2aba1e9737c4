"""What a step or a tool gets beside its arguments: the fields of its object, and the variables that it has captured.

A replay doesn't find a call by them, so it can only notice that they differ.
"""

from __future__ import annotations

import inspect
from contextlib import suppress
from typing import Any, Final

from tallystick._inspection.closures import captured
from tallystick._model.digests import digest_of
from tallystick._model.json import encode
from tallystick._model.outline import SCALARS
from tallystick.errors import Invalid
from tallystick.runs.serialization.own_objects import names_in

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


def attribute_names(owner: object) -> list[str]:
    """Return the names of an object's own attributes, including those in slots."""
    return [
        *getattr(owner, "__dict__", ()),
        *(name for kind in type(owner).__mro__ for name in vars(kind).get("__slots__", ())),
    ]


def plain_fields(owner: Any) -> dict[str, str]:
    """Return digests of those fields of an object that are JSON. Clients, locks and the like are left out."""
    if owner is None:
        return {}
    digests = {}
    for name in attribute_names(owner):
        value = getattr(owner, name, None)
        if not name.startswith("__") and (value is None or isinstance(value, str | int | float | list | tuple | dict)):
            try:
                encode(value)
                digests[name] = digest_of(value)  # type: ignore[arg-type]  # `encode` has checked it
            except Invalid, TypeError, RuntimeError:  # It is not JSON, or another thread is changing it.
                continue
    return digests


def differing(before: dict[str, str], after: dict[str, str]) -> list[str]:
    """Return the names of the fields that differ between two results of `plain_fields`."""
    return sorted(name for name in after if before.get(name) != after[name])
