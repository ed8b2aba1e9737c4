"""Read the attributes of the program's own objects, without entering those of libraries."""

from __future__ import annotations

import site
import sys
import sysconfig
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from itertools import count, islice
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, Final, cast
from uuid import UUID

from tallystick._model.outline import is_handle
from tallystick._model.serialize import is_model, stored_fields

_NAMED_VALUES: Final = 200
"""`names_in` looks at this many attributes, from the top down."""
_DATA_PARTS: Final = 10_000
"""`data_of` gives up on a value with more containers and objects than this."""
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


def data_of(root: object, own_package: str) -> object:
    """Return a copy of the public data in a value, to compare it later. Return None unless the value has only data.

    The program's own objects count as data. One that holds a socket, a lock or another library's object is a client,
    whose counters and sessions no replay needs.
    """
    parts = count()

    def copied(value: Any, outer: tuple[int, ...]) -> object:
        if value is None or isinstance(value, str | bytes | int | Enum):
            return value
        if isinstance(value, float):
            return repr(value)  # NaN differs from itself.
        if is_handle(value) or isinstance(value, type) or next(parts) > _DATA_PARTS:
            raise ValueError
        is_object = isinstance(value, SimpleNamespace) or stored_fields(type(value)) is not None
        is_object = is_object or not is_of_library(value, own_package)
        if not (is_object or isinstance(value, dict | list | tuple | set | frozenset | deque)):
            if not isinstance(value, date | time | timedelta | Decimal | UUID | PurePath):
                raise ValueError
            return repr(value)
        if id(value) in outer:  # Objects may refer to each other.
            return outer.index(id(value))
        outer = (*outer, id(value))
        own = {name: copied(each, outer) for name, each in attributes(value, with_private=True)} if is_object else {}
        found: dict[object, object] = {name: each for name, each in own.items() if not name.startswith("_")}
        if isinstance(value, dict):
            found[0] = {key: copied(each, outer) for key, each in value.items()}
        elif isinstance(value, list | tuple | set | frozenset | deque):
            found[0] = [copied(each, outer) for each in value]
        return found

    with suppress(Exception):  # Also if it is too deep, a proxy refuses to be read, or another thread is changing it.
        return copied(root, ())
    return None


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
