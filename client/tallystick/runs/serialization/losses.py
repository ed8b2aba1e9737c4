"""Find the part of a value that comes back from the store as something else."""

from __future__ import annotations

import dataclasses
from collections import defaultdict, deque
from collections.abc import Container, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, NamedTuple, cast

from tallystick._model.secret import Secret
from tallystick._model.serialize import is_model, stored_fields, to_json
from tallystick.runs.serialization.own_objects import is_of_library

SCALARS: Final = frozenset({str, bytes, int, float, bool, type(None)})
_JSON: Final = SCALARS | {list, dict}

_EXACT_TYPE: Final = "Annotate it with its exact type, imported outside `if TYPE_CHECKING`"
_CHANGED: Final = (
    "Use only what JSON can hold, in fields that the constructor takes and that aren't excluded, and let validators "
    "leave a valid value unchanged"
)
UNLISTED_KEYS: Final = "a dict with keys that its annotation doesn't list. List them, or annotate it as dict[str, Any]"


class Loss(NamedTuple):
    """A part that comes back changed. Only the names of the types are kept, since errors must not show values.

    Attributes:
        text: says what is lost and what to write, if the two names don't.
    """

    given: str
    restored: str
    text: str = ""

    def described(self, remedy: str = "") -> str:
        """Return what happens, and what to do about it. `remedy` says how to keep a type."""
        if self.text:
            return self.text
        if self.given == self.restored:
            return f"a value of type {self.given} that is different once it is stored as JSON. {_CHANGED}"
        return f"a value of type {self.given}, which would come back as {self.restored}. {remedy or _EXACT_TYPE}"


class Allowed(NamedTuple):
    """The differences that are no reason to refuse a value.

    The annotation may turn plain JSON into its own type. An object of a library, such as the reply of an SDK, may lose
    what it keeps beside its data, since the program can't change that class.

    Attributes:
        package: the program's own, which is no library even if it is installed.
        rivals: the names of the classes that share a union with `str`, so that a text must not become one of them.
        converts: false within an object, whose fields have their types already.
        in_library: this is a part of a library's object.
        drops_objects: a library's object may come back as a dict, as it does from any write.
    """

    package: str = ""
    rivals: Container[str] = ()
    converts: bool = True
    in_library: bool = False
    drops_objects: bool = False

    def other_type(self, given: object, restored: object) -> bool:
        """Return whether a part may come back with another type."""
        if type(given) in _JSON:
            # Text in place of a number is what JSON makes of a key, and nothing that an annotation has asked for.
            is_asked = self.converts and type(restored) is not str and type(restored).__qualname__ not in self.rivals
            return self.in_library or is_asked
        if type(given).__qualname__ == type(restored).__qualname__ and stored_fields(type(given)):
            own, other = to_json(given), to_json(restored)  # A notebook or a reload has defined the class again.
            return isinstance(own, dict) and isinstance(other, dict) and other | own == other
        if not is_of_library(given, self.package):
            return False
        if self.in_library or (self.drops_objects and stored_fields(type(given)) is not None):
            return True
        # Such as a subclass of dict or float. Python's own containers behave in other ways than their JSON.
        return type(given).__module__ not in ("builtins", "collections") and _is_equal(given, restored)

    def within(self, value: object) -> Allowed:
        """Return what is allowed in the fields of an object."""
        return self._replace(converts=False, in_library=is_of_library(value, self.package))


def first_loss(given: Any, restored: Any, allowed: Allowed | None = None) -> Loss | None:
    """Return the first part of a value that has another type or value after it was restored; None if there is none.

    Without `allowed`, every difference in what is stored counts. With it, private attributes count too.
    """
    kind, other = type(given), type(restored)
    if given is restored or kind is Secret:  # A secret is meant to come back as its reference.
        return None
    if kind is not other and {kind, other} != {int, float}:  # A field of type float takes an int.
        return None if allowed and allowed.other_type(given, restored) else Loss(kind.__qualname__, other.__qualname__)
    if kind in SCALARS:
        is_same = given == restored or (allowed and (allowed.converts or allowed.in_library))
        return None if is_same else Loss(kind.__qualname__, kind.__qualname__)
    if loss := _lost_detail(given, restored):
        return loss
    if allowed and stored_fields(kind) is not None:
        allowed = allowed.within(given)
        if not allowed.in_library and (name := _lost_attribute(given, restored)):
            text = f"a value of type {kind.__qualname__}, whose private attribute {name} isn't stored. Make it a field"
            return Loss(kind.__qualname__, kind.__qualname__, text)
    both = _parts(given, restored)
    if both and len(both[0]) == len(both[1]):
        return next(filter(None, (first_loss(own, new, allowed) for own, new in zip(*both, strict=True))), None)
    if (allowed and allowed.in_library) or (both is None and _is_equal(given, restored)):
        return None
    return Loss(kind.__qualname__, kind.__qualname__, UNLISTED_KEYS if kind is dict else "")


def _lost_detail(given: Any, restored: Any) -> Loss | None:
    """Return what two values of one type differ in although they may be equal, or what only one of them shows."""
    kind, text = type(given), ""
    if kind is datetime and _has_zone_rules(given) != _has_zone_rules(restored):
        return first_loss(given.tzinfo, restored.tzinfo)
    if kind is deque and given.maxlen not in (None, restored.maxlen):
        text = "a deque that would lose its maxlen. Cut a list to length instead"
    elif kind is defaultdict and given.default_factory != restored.default_factory:
        text = "a defaultdict that would lose its factory. Use a plain dict, and pass the default to its method get"
    elif hasattr(kind, "get_secret_value") and given != restored:
        text = (
            f"a value of type {kind.__qualname__}, which would be stored as asterisks. Use a tallystick.Secret, which "
            "names the secret, or read the secret in the step that needs it"
        )
    return Loss(kind.__qualname__, kind.__qualname__, text) if text else None


def _lost_attribute(given: Any, restored: Any) -> str:
    """Return the name of a model's private attribute that has changed. A lock or a client is made again."""
    for name in given.__private_attributes__ if is_model(given) else ():
        own, other = getattr(given, name, None), getattr(restored, name, None)
        is_remade = type(own) is type(other) and cast("Any", type(own)).__eq__ is object.__eq__
        if not (is_remade or _is_equal(own, other)):
            return str(name)
    return ""


def _is_equal(one: object, other: object) -> bool:
    with suppress(Exception):  # An array has no truth value.
        return bool(one == other)
    return False


def lacks_keys(plain: object, restored: object) -> bool:
    """Return whether a dict in some JSON has lost keys. Pydantic removes those that a `TypedDict` doesn't have."""
    if isinstance(plain, dict) and isinstance(restored, dict):
        if len(restored) < len(plain):
            return True
        plain, restored = list(plain.values()), list(map(restored.get, plain))
    return (
        isinstance(plain, list) and isinstance(restored, list) and any(map(lacks_keys, plain, restored, strict=False))
    )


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
        if given.keys() == restored.keys():  # A TypedDict has its own order of keys.
            keys = {key: key for key in restored}
            return [[*given, *given.values()], [*map(keys.get, given), *map(restored.get, given)]]
        return [[*each, *each.values()] for each in both]
    if not dataclasses.is_dataclass(given):
        return None
    names = [each.name for each in dataclasses.fields(given) if each.compare or not each.name.startswith("_")]
    # An attribute that the class has too is a cached property.
    added = [name for name in getattr(given, "__dict__", ()) if not hasattr(type(given), name)]
    others = dict.fromkeys([*getattr(restored, "__dict__", ()), *added])
    names += [name for name in others if not (name in names or name.startswith("_"))]
    return [[getattr(each, name) for name in names if hasattr(each, name)] for each in both]
