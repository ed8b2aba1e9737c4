"""Read the attributes of the program's own objects, without entering those of libraries."""

from __future__ import annotations

import site
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final, cast
from uuid import UUID

from tallystick._model.conversion import is_model
from tallystick._model.outline import is_handle

_NAMED_VALUES: Final = 200
"""`names_in` looks at this many attributes, from the top down."""
_LIBRARIES: Final = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())


def names_in(root: object, own_package: str) -> list[str]:
    """Return the public texts and ids in nested objects. Other numbers may be counters, and other items a cache."""
    values, found = [("", root)], []
    for name, value in values:
        parts: Iterable[tuple[str, object]] = ()
        if isinstance(value, str | UUID) or (isinstance(value, int) and _is_id(name)):
            found.append(str(value))
        elif isinstance(value, dict):
            parts = ((key, each) for key, each in islice(value.items(), _NAMED_VALUES) if _is_id(key))
        elif isinstance(value, SimpleNamespace) or not (is_handle(value) or is_of_library(value, own_package)):
            parts = attributes(value, with_private=False)
        values += islice(parts, _NAMED_VALUES - len(values))
    return found


def attributes(value: object, *, with_private: bool) -> Iterator[tuple[str, object]]:
    """Yield the names and values of an object's own attributes, apart from its cached properties."""
    kind = type(value)
    slots = [name for each in kind.__mro__ for name in vars(each).get("__slots__", ()) if not name.startswith("__")]
    private = cast("Any", kind).__private_attributes__ if is_model(value) else ()
    own = dict(getattr(value, "__dict__", {}))
    for name in (*own, *slots, *private):
        if (with_private or not name.startswith("_")) and not isinstance(getattr(kind, name, None), cached_property):
            yield name, own[name] if name in own else getattr(value, name, None)


def is_same_object(one: object, other: object) -> bool:
    """Return whether two objects can stand for each other: they are equal, or have one class and equal attributes."""
    if one is other or type(one) is not type(other) or isinstance(one, type):
        return one is other
    with suppress(Exception):  # An array has no truth value, and a proxy may refuse to be read.
        own, others = (dict(attributes(each, with_private=True)) for each in (one, other))
        return bool((own == others and (own or not is_of_library(one, ""))) or one == other)
    return False


def is_of_library(value: object, own_package: str) -> bool:
    """Return whether a value's class comes from Python or from an installed package other than the program's own."""
    module = type(value).__module__
    if module.partition(".")[0] == own_package:
        return False
    path = getattr(sys.modules.get(module), "__file__", None)
    # An environment may be layered on others, as that of `uv run --with` is.
    return path.startswith(_LIBRARIES) or "site-packages" in path if path else module != "__main__"


def _is_id(name: object) -> bool:
    return isinstance(name, str) and name.rpartition("_")[2] == "id"
