"""Python's own common types, which come back from their JSON without an annotation.

`types_in` describes where a value has them, as a tree of dicts that is stored in its shape (`shapes.py`):

    type      the name of the type
    export    the name of one of Tallystick's own dataclasses or enums, such as what a write returns
    items     the trees of a container's items, in the order of `parts_of`
    keys      the trees of a dict's keys, in the same order. One with `json` is stored as its JSON text.
    fields    the trees of an object's fields, by name
    zone, maxlen, factory   what a datetime, a deque and a defaultdict have beside their JSON
"""

from __future__ import annotations

import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from tallystick._model.json import MAX_DEPTH, PayloadRef, decode
from tallystick._model.serialize import is_beyond_json, parts_of, sorted_keys, stored_fields
from tallystick._model.shaped import Shape
from tallystick.errors import Invalid
from tallystick.runs.serialization.losses import SCALARS

_DURATION: Final = re.compile(r"(-?)P(?:(\d+)Y)?(?:(\d+)D)?T?(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)(?:\.(\d+))?S)?")


def _duration(text: str) -> timedelta:
    if not (found := _DURATION.fullmatch(text)):
        raise ValueError("not a duration")
    years, days, hours, minutes, seconds = (int(each or 0) for each in found.groups()[1:6])
    microseconds = int((found[7] or "").ljust(6, "0"))
    length = timedelta(365 * years + days, seconds, microseconds, minutes=minutes, hours=hours)
    return -length if found[1] else length


_FROM_TEXT: Final[Mapping[str, Callable[[str], object]]] = {
    **{kind.__name__: kind for kind in (Decimal, UUID, PurePosixPath, PureWindowsPath, ZoneInfo)},
    **{kind.__name__: kind.fromisoformat for kind in (datetime, date, time)},
    "PosixPath": Path,
    "WindowsPath": Path,
    "timedelta": _duration,
    "float": float,
    "int": lambda text: int(Decimal(text)),
}
_OF_TEXT: Final = frozenset(
    {Decimal, UUID, PurePosixPath, PureWindowsPath, type(Path()), ZoneInfo, datetime, date, time, timedelta}
)
_CONTAINERS: Final[Mapping[str, Any]] = {
    kind.__name__: kind for kind in (tuple, set, frozenset, deque, OrderedDict, Counter, defaultdict, PayloadRef)
}
_FACTORIES: Final[Mapping[str, type]] = {kind.__name__: kind for kind in (list, dict, set, int, float, str, Decimal)}


def types_in(value: Any, *, enters_objects: bool, depth: int = 0) -> Shape:
    """Return the tree for a value. It is empty if the value has none of these types."""
    kind = type(value)
    if kind is not str and is_beyond_json(value):
        return {"type": "float" if isinstance(value, float) else "int"}
    if kind in SCALARS or depth >= MAX_DEPTH:
        return {}
    if kind in _OF_TEXT:
        zone = value.tzinfo.key if kind is datetime and isinstance(value.tzinfo, ZoneInfo) else None
        return {"type": kind.__name__} | ({"zone": zone} if zone else {})
    is_object = stored_fields(kind) is not None
    if (is_object or isinstance(value, Enum)) and kind.__module__.startswith("tallystick."):
        return {"export": kind.__name__}
    if is_object and not enters_objects:
        return {}
    parts = {at: types_in(it, enters_objects=enters_objects, depth=depth + 1) for at, it in parts_of(value).items()}
    if is_object:
        return {"fields": {name: it for name, it in parts.items() if it}} if any(parts.values()) else {}
    tree: Shape = {"items": [*parts.values()]} if any(parts.values()) else {}
    if _CONTAINERS.get(kind.__name__) is kind or isinstance(value, tuple):
        tree["type"] = "tuple" if isinstance(value, tuple) else kind.__name__
    if isinstance(value, Mapping) and not all(type(key) is str for key in value):
        tree["keys"] = [_key_tree(key) for key in sorted_keys(value)]
    if kind is deque and value.maxlen is not None:
        tree["maxlen"] = value.maxlen
    if kind is defaultdict and value.default_factory in _FACTORIES.values():
        tree["factory"] = value.default_factory.__name__
    return tree


def _key_tree(key: object) -> Shape:
    is_json_text = not isinstance(key, str) and (type(key) in SCALARS or isinstance(key, tuple | frozenset))
    return types_in(key, enters_objects=False) | ({"json": True} if is_json_text else {})


def with_types(value: Any, tree: Shape) -> Any:
    """Give the parts of a value that are still JSON their types. Objects are changed in place, but JSON isn't."""
    name = tree.get("type", "")
    with suppress(ValueError, ArithmeticError, LookupError, TypeError, Invalid):  # Redaction may have replaced a text.
        if name in _FROM_TEXT and type(value) is str:
            made: Any = _FROM_TEXT[name](value)
            return in_zone(made, tree["zone"]) if "zone" in tree else made
        if "export" in tree:
            return _exported(tree["export"], value)
        if "fields" in tree and stored_fields(type(value)) is not None:
            for field, part in parts_of(value).items():
                if field in tree["fields"]:
                    object.__setattr__(value, field, with_types(part, tree["fields"][field]))
        elif tree and "fields" not in tree and name not in _FROM_TEXT:
            return _container(value, tree, _CONTAINERS.get(name))
    return value


def _exported(name: str, value: Any) -> object:
    from tallystick.runs.serialization.arguments_and_results import from_json  # It imports this module.

    kind = getattr(sys.modules["tallystick"], name, None)
    is_data = isinstance(kind, type) and (issubclass(kind, Enum) or stored_fields(kind) is not None)
    return from_json(kind, value) if is_data and type(value) in (dict, str, int) else value


def _container(value: Any, tree: Shape, kind: Any) -> object:
    if type(value) not in (list, dict, kind):  # Its annotation has asked for another type.
        return value
    if kind is PayloadRef:
        return PayloadRef.of(value)
    items = [*parts_of(value).values()]
    if "items" in tree:
        items = [*map(with_types, items, tree["items"], strict=True)]
    if not isinstance(value, dict):
        return deque(items, tree.get("maxlen")) if kind is deque else (kind or list)(items)
    keys = sorted_keys(value)
    typed = map(_key, keys, tree["keys"], strict=True) if "keys" in tree else keys
    pairs = dict(zip(keys, zip(typed, items, strict=True), strict=True))
    in_order = dict(pairs[key] for key in value)
    if kind is defaultdict:
        return defaultdict(_FACTORIES.get(tree.get("factory", ""), getattr(value, "default_factory", None)), in_order)
    return (kind or dict)(in_order)


def _key(key: object, tree: Shape) -> object:
    return with_types(decode(key.encode()) if "json" in tree and type(key) is str else key, tree)


def in_zone(moment: datetime, name: str) -> datetime:
    """Return a time in its zone. It keeps its fixed offset if this machine has other rules for the zone, or none."""
    with suppress(LookupError, ValueError, OSError):
        for fold in (0, 1):
            if (zoned := moment.replace(tzinfo=ZoneInfo(name), fold=fold)).utcoffset() == moment.utcoffset():
                return zoned
    return moment
