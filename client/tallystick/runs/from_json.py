"""Convert JSON to the types of the standard library: dataclasses, enums, tuples, sets, and keys that are not strings.

This is the way back for `values.to_json` where Pydantic is not installed, or does not know a part of the annotation.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import types
import typing
from collections import abc
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import orjson

from tallystick._model.json import JSON, PayloadRef
from tallystick._util.signatures import field_annotations
from tallystick.errors import Invalid

_COLLECTIONS: Final[Mapping[object, type]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
}
_MAPPINGS: Final[Mapping[object, type]] = {
    **dict.fromkeys((dict, abc.Mapping, abc.MutableMapping), dict),
    collections.OrderedDict: collections.OrderedDict,
}
_WRAPPERS: Final = (typing.Annotated, typing.Required, typing.NotRequired, typing.Final)


class FromJson:
    """Converts JSON values to annotated types.

    Args:
        other: converts a value to a class that is not one of the standard library.
    """

    def __init__(self, other: Callable[[type, JSON], object]) -> None:
        self._other = other
        self._fields: dict[type, dict[str, object]] = {}

    def convert(self, annotation: Any, value: JSON) -> object:
        """Return the value as the type of the annotation. Raises `ValueError` if it does not fit."""
        kind, args = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
        if kind in _WRAPPERS and args:
            return self.convert(args[0], value)
        if kind is typing.Union or kind is types.UnionType:
            return self._first_fitting(args, value)
        if kind is typing.Literal:
            return _choice(args, value)
        if isinstance(kind, typing.NewType):
            return self.convert(kind.__supertype__, value)
        if type(kind).__name__ == "TypeAliasType":  # `type X = ...`, since Python 3.12
            return self.convert(kind.__value__, value)
        if kind is Any or kind is object or not isinstance(kind, type):
            return value
        return self._instance(kind, args, value)

    def _instance(self, kind: type, args: tuple[Any, ...], value: JSON) -> object:
        if kind in _COLLECTIONS:
            items = [self.convert(args[0] if args else Any, item) for item in _expect(list, value)]
            return _construct(_COLLECTIONS[kind], items)
        if kind in _MAPPINGS:
            keys, values = args if len(args) == 2 else (Any, Any)
            pairs = [(self._key(keys, key), self.convert(values, item)) for key, item in _expect(dict, value).items()]
            return _construct(_MAPPINGS[kind], pairs)
        if issubclass(kind, tuple):
            return self._tuple(kind, args, _expect(list, value))
        if kind is PayloadRef:
            return _construct(PayloadRef.of, value)
        if dataclasses.is_dataclass(kind):
            known = {each.name for each in dataclasses.fields(kind) if each.init}
            given = {name: item for name, item in _expect(dict, value).items() if name in known}
            return _construct(kind, **self._members(kind, given))
        if typing.is_typeddict(kind):
            return self._members(kind, _expect(dict, value))
        if issubclass(kind, enum.Enum):
            return _construct(kind, value)
        return _scalar(kind, value) if kind in (str, bytes, int, float, bool, type(None)) else self._other(kind, value)

    def _first_fitting(self, members: tuple[Any, ...], value: JSON) -> object:
        """Return the value as a member of a union. Of several dataclasses, one that has all its fields comes first."""
        if not isinstance(value, dict | list) and type(value) in members:
            return value
        for member in sorted(members, key=lambda member: _lacks_fields(member, value)):
            with suppress(ValueError):
                return self.convert(member, value)
        raise ValueError(f"a {type(value).__name__} fits no member of the union")

    def _key(self, annotation: object, key: str) -> object:
        """Return a key of an object. One that was not a string is stored as its JSON text."""
        try:
            return self.convert(annotation, key)
        except ValueError:
            return self.convert(annotation, orjson.loads(key))

    def _tuple(self, kind: type, args: tuple[Any, ...], items: list[JSON]) -> object:
        names = getattr(kind, "_fields", None)
        if names is not None:
            return _construct(kind, **self._members(kind, dict(zip(names, items, strict=False))))
        if not args or args[-1] is Ellipsis:
            args = (args[0] if args else Any,) * len(items)
        return _construct(kind, [self.convert(each, item) for each, item in zip(args, items, strict=True)])

    def _members(self, kind: type, given: Mapping[str, JSON]) -> dict[str, object]:
        if kind not in self._fields:
            self._fields[kind] = field_annotations(kind)
        return {name: self.convert(self._fields[kind].get(name, Any), item) for name, item in given.items()}


def _lacks_fields(member: object, value: JSON) -> bool:
    if not (isinstance(value, dict) and dataclasses.is_dataclass(member)):
        return True
    return value.keys() != {each.name for each in dataclasses.fields(member) if each.init}


def _choice(choices: tuple[object, ...], value: JSON) -> object:
    for choice in choices:
        plain = choice.value if isinstance(choice, enum.Enum) else choice
        if type(plain) is type(value) and plain == value:
            return choice
    raise ValueError("the value is none of those that the Literal lists")


def _scalar(kind: type, value: JSON) -> object:
    if kind is bytes and isinstance(value, str):  # arguments are stored as text if they are UTF-8
        return value.encode()
    if (kind, type(value)) in ((float, int), (int, bool)):
        return value
    return _expect(kind, value)


def _expect(kind: type, value: JSON) -> Any:
    if type(value) is not kind:
        raise ValueError(f"expected {kind.__name__}, but found {type(value).__name__}")
    return value


def _construct(make: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    try:
        return make(*args, **kwargs)
    except (TypeError, Invalid) as error:
        raise ValueError(str(error)) from error
