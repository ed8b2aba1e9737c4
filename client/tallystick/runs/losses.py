"""Find the part of a value that comes back from the store as something else."""

from __future__ import annotations

import dataclasses
from collections import defaultdict, deque
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple

from tallystick._model.conversion import is_model
from tallystick._model.secret import Secret

SCALARS: Final = frozenset({str, bytes, int, float, bool, type(None)})
_MASKED: Final = ("SecretStr", "SecretBytes")


class Loss(NamedTuple):
    """A part that comes back changed. Only the names of the types are kept, since values must not be logged."""

    given: str
    restored: str
    lacks_keys: bool = False
    is_unreadable: bool = False
    is_cut: bool = False
    lacks_fields: bool = False
    is_ambiguous: bool = False
    is_text_in_union: bool = False
    lacks_maxlen: bool = False
    lacks_factory: bool = False

    def described(self, remedy: str) -> str:
        """Return what happens, and what to do about it. `remedy` says how to keep a type."""
        if self.is_unreadable:
            return (
                f"a value of type {self.given} whose JSON doesn't fit its annotation, so the next step that takes it "
                "will fail. Assign only valid values, and give each field the same alias for reading and writing"
            )
        if self.is_ambiguous:
            return (
                f"a dict that a run gets as {self.restored}, although it fits another class of its union as well. If a "
                "deploy reorders or widens that union, open runs get another class. Give each class a `Literal` field "
                "that names its kind"
            )
        if self.is_text_in_union:
            return (
                f"a string that a run gets as {self.restored}, since its union allows both and JSON doesn't say which "
                "it was. Annotate it with only one of them"
            )
        if self.lacks_maxlen:
            return "a deque that a run gets without its maxlen, so it grows without limit. Cut a list to length instead"
        if self.lacks_factory:
            return (
                "a defaultdict that a run gets with the default of its annotation, in place of its own factory. Use a "
                "plain dict, and pass the default to its method get"
            )
        if self.lacks_keys:
            return (
                "a dict with keys that its annotation doesn't list, and a run gets it without them. "
                "To keep them, annotate it as dict[str, Any]"
            )
        if self.lacks_fields and self.given == "dict":
            return (
                f"a dict that a run gets as {self.restored}, without the keys that this class lacks. To get the dict "
                'instead, give that model extra="forbid" or a required field that distinguishes it'
            )
        if self.lacks_fields:
            return (
                f"a value with keys that are no fields of {self.restored}, and a run gets it without them. If you have "
                "renamed a field, let the class also accept its earlier name"
            )
        if self.is_cut:
            return (
                f"a value of type {self.given}, which a run gets as {self.restored}, since Pydantic sends only the "
                f"fields of the class that a model declares. Annotate that field with SerializeAsAny[{self.restored}]"
            )
        if self.given == self.restored and self.given in _MASKED:
            return (
                f"a value of type {self.given}, which a run gets as asterisks. Use a tallystick.Secret, which names "
                "the secret, or read the secret in the step that needs it"
            )
        if self.given == self.restored:
            return (
                f"a value of type {self.given} that is different once it is stored as JSON. "
                "A run gets the stored value, so use only what JSON can hold, in fields that the constructor takes, "
                "and let validators leave a valid value unchanged"
            )
        return (
            f"a value of type {self.given}, which a run gets as {self.restored}, since it is stored as JSON. {remedy}"
        )


def first_loss(given: Any, restored: Any) -> Loss | None:
    """Return the first part of a value that has another type or value after it was restored; None if there is none."""
    kind, other = type(given), type(restored)
    if given is restored or kind is Secret:  # A secret is meant to come back as its reference.
        return None
    if kind is not other and {kind, other} != {int, float}:  # A field of type float takes an int.
        return Loss(kind.__qualname__, other.__qualname__)
    if kind is datetime and _has_zone_rules(given) != _has_zone_rules(restored):
        return first_loss(given.tzinfo, restored.tzinfo)
    if kind is deque and given.maxlen not in (None, restored.maxlen):
        return Loss("deque", "deque", lacks_maxlen=True)
    if kind is defaultdict and given.default_factory != restored.default_factory:
        return Loss("defaultdict", "defaultdict", lacks_factory=True)
    if kind in SCALARS or (both := _parts(given, restored)) is None:
        return None if given == restored else Loss(kind.__qualname__, kind.__qualname__)
    if len(both[0]) != len(both[1]):
        return Loss(kind.__qualname__, kind.__qualname__)
    return next(filter(None, map(first_loss, *both, strict=False)), None)


def first_lost_key(plain: object, restored: object) -> Loss | None:
    """Do the same for JSON, from which Pydantic removes the keys that a `TypedDict` doesn't have."""
    if isinstance(plain, dict) and isinstance(restored, dict):
        if len(restored) < len(plain):
            return Loss("dict", "dict", lacks_keys=True)
        plain, restored = list(plain.values()), list(map(restored.get, plain))
    if isinstance(plain, list) and isinstance(restored, list):
        return next(filter(None, map(first_lost_key, plain, restored, strict=False)), None)
    return None


def _has_zone_rules(time: datetime) -> bool:
    return time.tzinfo is not None and time.tzinfo.utcoffset(None) is None


def _parts(given: Any, restored: Any) -> list[Any] | None:
    """Return the items or fields of two values of one type; None if they are compared as a whole."""
    both = [given, restored]
    if isinstance(given, list | tuple | deque):
        return both
    if is_model(given):
        fields = type(given).model_fields
        return [[*map(vars(each).get, fields), each.model_extra] for each in both]
    if isinstance(given, Mapping):
        return [[*each, *each.values()] for each in both]
    if not dataclasses.is_dataclass(given):
        return None
    names = [each.name for each in dataclasses.fields(given) if each.compare or not each.name.startswith("_")]
    # An attribute that the class has too is a cached property.
    added = [name for name in getattr(given, "__dict__", ()) if not hasattr(type(given), name)]
    others = dict.fromkeys([*getattr(restored, "__dict__", ()), *added])
    names += [name for name in others if not (name in names or name.startswith("_"))]
    return [[getattr(each, name) for name in names if hasattr(each, name)] for each in both]
