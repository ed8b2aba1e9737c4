"""Distinguish values of different classes that have the same JSON, such as `Charge(7)` and `Refund(7)`.

Only the JSON of its arguments names a call, and that can't change. So the marks of their classes are stored beside it.
Other marks may also mean that a deploy has renamed a class. The values are known to differ only if the annotations
still allow the stored class.
"""

from __future__ import annotations

import dataclasses
import enum
import itertools
from collections.abc import Iterable, Mapping
from typing import Any, Final

from tallystick._model.digests import digest_of
from tallystick._model.serialize import stored_fields
from tallystick.errors import Conflict, Reason
from tallystick.runs.serialization.losses import SCALARS

ADD_FIELD: Final = 'give one of the classes a field that distinguishes it, such as kind: Literal["refund"] = "refund"'

_CLASSES: Final = 12
_MARK_CHARS: Final = 6


def class_mark(kind: type) -> str:
    """Return what stands for a class in `Origin.classes`."""
    return marks_of([kind.__name__])


def marks_of(names: Iterable[str]) -> str:
    """Return the marks of the classes with these names, with commas between them."""
    return ",".join(sorted(digest_of(name)[:_MARK_CHARS] for name in set(names)))


_DICT: Final = class_mark(dict)


def classes_in(values: Iterable[Any]) -> str:
    """Return the marks of enums, secrets and what becomes a JSON object, or "" if there are too many to store."""
    kinds, seen, left = set[type](), dict[int, object](), list(values)
    while level := {id(each): each for each in left if type(each) not in SCALARS and id(each) not in seen}:
        seen |= level
        left = []
        for kind, alike in itertools.groupby(level.values(), type):  # A list of messages needs one look at their class.
            if issubclass(kind, enum.Enum) or hasattr(kind, "get_secret_value"):
                kinds.add(kind)
            elif issubclass(kind, list | tuple):
                left += itertools.chain.from_iterable(alike)
            elif issubclass(kind, Mapping):
                kinds.add(dict)
                left += itertools.chain.from_iterable(map(kind.values, alike))
            elif dataclasses.is_dataclass(kind) or hasattr(kind, "model_fields"):
                kinds.add(kind)
                names = getattr(kind, "model_fields", None) or getattr(kind, "__dataclass_fields__", ())
                left += [getattr(each, name, None) for each in alike for name in names]
    return marks_of(kind.__name__ for kind in kinds) if len(kinds) <= _CLASSES else ""


def has_objects(classes: str) -> bool:
    """Return whether some marks stand for more than plain JSON."""
    return classes not in ("", _DICT)


def has_lookalikes(allowed: Iterable[type]) -> bool:
    """Return whether two of these classes have the same fields. All enums count as alike."""
    fields = [frozenset(stored_fields(kind) or ()) for kind in set(allowed)]
    return len(set(fields)) < len(fields)


def replaced_marks(stored: str, own: str) -> set[str]:
    """Return the stored marks that have given way to others. A class that was only added or removed doesn't count."""
    before, now = (set(each.split(",")) - {"", _DICT} for each in (stored, own))
    return before - now if now - before else set()


def other_class(stored: str, own: str, allowed: Iterable[type]) -> str:
    """Return the name of a class that shows stored values to be others than these, or "". `allowed` is read lazily."""
    replaced = replaced_marks(stored, own)
    return next((kind.__name__ for kind in allowed if class_mark(kind) in replaced), "") if replaced else ""


def lookalike_run(agent: str, function: str, other: str) -> Conflict:
    """Return the error for a call of `agent.run` that would continue the run of another value."""
    return Conflict(
        f"agent {agent!r} has an unfinished run of {function} for a value of type {other} that has the same JSON as "
        "this argument, so this call would get the result of that run",
        reason=Reason.RUN_CONFLICT,
        advice=f"Finish that run first, pass resume=False to begin a new one, or {ADD_FIELD}.",
    )
