"""Convert the arguments and results of steps to JSON, and results back to their annotated types.

- Equal values give the same JSON in every process: sets are sorted, since their order differs between processes.
- Pydantic, if it is installed, converts what JSON does not have, such as models and times.
- A result that does not fit its annotation is returned as JSON: the step has happened, so it must not fail.
"""

from __future__ import annotations

import dataclasses
import enum
import inspect
import types
import typing
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

import orjson

from tallystick._model.binary import START_UTF8
from tallystick._model.json import JSON, MAX_DEPTH, decode, dumps, encode
from tallystick._model.secret import Secret
from tallystick.errors import Invalid, Reason

if TYPE_CHECKING:
    from pydantic import TypeAdapter


_KEPT: Final = frozenset({str, bytes, int, bool, type(None)})
_JSON_TYPES: Final = frozenset({str, int, float, bool, None, type(None), dict, list, object, typing.Any})
"""Annotations whose values JSON returns unchanged."""


def to_json(value: object) -> JSON:
    """Return the JSON value for an argument or a result.

    Raises:
        Invalid: it cannot be converted; the message names the type.
    """
    converted = _convert(value, 0)
    encode(converted)  # raises for NaN, integers above 64 bits and invalid Unicode
    return converted


def argument_json(value: object) -> JSON:
    """Do the same as `to_json`, but with text for bytes in UTF-8: both name the same call."""
    return _with_text(to_json(value))


def _with_text(value: JSON) -> JSON:
    if isinstance(value, dict):
        return {key: _with_text(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_text(item) for item in value]
    if isinstance(value, bytes):
        with suppress(UnicodeDecodeError):
            return value.decode()
    return value


class Types:
    """The annotations of a function, to convert JSON back to its types. They are read when they are first needed."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self._hints: dict[str, object] | None = None
        self._adapters: dict[str, TypeAdapter[object] | None] = {}

    def convert(self, name: str, value: JSON) -> object:
        """Return the value of the parameter `name`, or of "return", as it is annotated."""
        try:
            return self.validate(name, value)
        except ValueError as error:
            place = "the result" if name == "return" else f"the argument {name!r}"
            shown = getattr(self._function, "__qualname__", "a step")
            warnings.warn(
                f"{shown}: {place} does not fit its annotation ({type(error).__name__}), and is returned as JSON",
                RuntimeWarning,
                stacklevel=2,
            )
            return value

    def validate(self, name: str, value: JSON) -> object:
        """Do the same as `convert`, but raise `ValueError` if the value does not fit."""
        if name not in self._adapters:
            self._adapters[name] = _adapter(self._annotation(name))
        adapter = self._adapters[name]
        if adapter is None:
            return value
        text = encode(value)
        return adapter.validate_python(value, strict=False) if START_UTF8 in text else adapter.validate_json(text)

    def _annotation(self, name: str) -> object:
        if self._hints is None:
            try:
                self._hints = typing.get_type_hints(self._function, include_extras=True)
            except (NameError, TypeError, AttributeError):  # imported for type checkers only
                self._hints = {}
        return self._hints.get(name, object)


def _adapter(annotation: object) -> TypeAdapter[object] | None:
    """Return what converts JSON to a type; None for JSON types, and without Pydantic."""
    if _is_json_type(annotation):
        return None
    try:
        from pydantic import TypeAdapter
        from pydantic.errors import PydanticUserError
    except ImportError:
        return None
    try:
        return TypeAdapter(cast("Any", annotation))
    except PydanticUserError:  # a class that Pydantic does not know
        return None


def _is_json_type(annotation: object) -> bool:
    """Return whether values of this type are the same after a conversion to JSON and back."""
    if isinstance(annotation, types.UnionType) or typing.get_origin(annotation) is typing.Union:
        return all(map(_is_json_type, typing.get_args(annotation)))
    if typing.get_origin(annotation) is list:
        return all(map(_is_json_type, typing.get_args(annotation)))
    if typing.get_origin(annotation) is dict:
        key, value = typing.get_args(annotation)
        return key is str and _is_json_type(value)
    try:
        return annotation in _JSON_TYPES
    except TypeError:  # not hashable
        return False


def _convert(value: object, depth: int) -> JSON:
    kind = type(value)
    if kind in _KEPT:
        return cast("JSON", value)
    if depth >= MAX_DEPTH:
        raise Invalid(f"the value is nested deeper than {MAX_DEPTH} levels", reason=Reason.TOO_DEEP)
    if isinstance(value, Secret):
        return _convert(value.to_json(), depth)
    if isinstance(value, enum.Enum):
        return _convert(value.value, depth)
    if isinstance(value, float):
        return float(value)
    if isinstance(value, int | str):  # a subclass
        return int(value) if isinstance(value, int) else str(value)
    if isinstance(value, Mapping):
        return _object(value, depth)
    if isinstance(value, list | tuple):
        return [_convert(item, depth + 1) for item in value]
    if isinstance(value, set | frozenset):
        return sorted((_convert(item, depth + 1) for item in value), key=_sort_key)
    return _convert_other(value, depth)


def _object(value: Mapping[Any, object], depth: int) -> dict[str, JSON]:
    converted = {_key(key): _convert(item, depth + 1) for key, item in value.items()}
    if len(converted) < len(value):
        raise _refused(value, "two of its keys have the same text")
    return converted


def _key(key: object) -> str:
    if type(key) is str:
        return key
    converted = _convert(key, 0)
    return converted if isinstance(converted, str) else encode(converted).decode()


def _sort_key(value: JSON) -> bytes:
    return dumps(_with_text(value), orjson.OPT_SORT_KEYS)


def _convert_other(value: object, depth: int) -> JSON:
    """Convert models, dataclasses, and what Pydantic can convert."""
    if isinstance(value, type):
        raise _refused(value)
    dump = getattr(value, "model_dump", None)
    if callable(dump):
        return _convert(dump(by_alias=True, round_trip=True), depth + 1)
    if dataclasses.is_dataclass(value):
        fields = [each.name for each in dataclasses.fields(value) if each.init]
        return {name: _convert(getattr(value, name), depth + 1) for name in fields}
    if isinstance(value, Iterator) or callable(value) or inspect.isawaitable(value):
        raise _refused(value)
    try:
        from pydantic_core import PydanticSerializationError, to_jsonable_python
    except ImportError:
        raise _refused(value, "Pydantic, which converts more types, is not installed") from None
    try:
        return decode(encode(to_jsonable_python(value)))
    except (PydanticSerializationError, UnicodeDecodeError):
        raise _refused(value) from None


def _refused(value: object, why: str = "") -> Invalid:
    named = value.__qualname__ if isinstance(value, type) else type(value).__qualname__
    why = f" ({why})" if why else ""
    return Invalid(f"a value of type {named} cannot be converted to JSON{why}", reason=Reason.INVALID_JSON)
