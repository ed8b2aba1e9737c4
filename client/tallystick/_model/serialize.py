"""Convert Python objects to JSON: for arguments, results, messages, answers and writes.

- The JSON of `to_json` identifies calls and runs, so it must stay the same in every version.
- Equal values give the same JSON in every process: sets are sorted, since their order differs between processes.
- Pydantic, if it is installed, converts what JSON does not have, such as models and addresses. Dataclasses, enums
  and Python's common types do not need it.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import inspect
import math
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Any, Final, TypeGuard, cast
from uuid import UUID
from zoneinfo import ZoneInfo

import orjson

from tallystick._model.binary import START_UTF8
from tallystick._model.json import JSON, MAX_DEPTH, decode, dumps, encode, plain_copy, with_place
from tallystick._model.secret import Secret
from tallystick.errors import Invalid, Reason

_KEPT: Final = frozenset({str, bytes, int, bool, type(None)})
_MASK: Final = b"**********"
"""What Pydantic writes for a secret."""

type _Dump = Callable[[Any], object]


def to_json(value: object, *, has_unset_nulls: bool = True) -> JSON:
    """Return the JSON value for an argument or a result.

    Raises:
        Invalid: it cannot be converted; the message names the type.
    """
    if _is_simple(value):
        return value
    converted, text = _checked(value, _dumped if has_unset_nulls else _without_unset_nulls)
    return _with_references(converted, text)


def _is_simple(value: Any) -> TypeGuard[JSON]:
    """Return whether a value is one of the most common scalars, which need neither a conversion nor a check."""
    if (kind := type(value)) is str:
        return bool(value.isascii())
    return value is None or kind is bool or (kind is int and -(2**63) <= value < 2**64)


def _checked(value: object, dump: _Dump) -> tuple[JSON, bytes]:
    """Return the converted value and its text. A value that was plain JSON gets none, as it has no secrets or bytes."""
    if (copy := plain_copy(value)) is not None:
        return copy, b""
    converted = _convert(value, 0, dump)
    return converted, encode(converted)  # raises for NaN, integers above 64 bits and invalid Unicode


def _with_references(converted: JSON, text: bytes) -> JSON:
    """Return the value with the reference of each `Secret` in its place."""
    return decode(text) if b"secret" in text else converted


def is_beyond_json(value: object) -> bool:
    """Return whether a value is a number that JSON can't hold: NaN, an infinity, or an integer beyond 64 bits."""
    if isinstance(value, float):
        return not math.isfinite(value)
    return isinstance(value, int) and not -(2**63) <= value < 2**64


def with_number_texts(value: object) -> JSON:
    """Do the same as `to_json`, but with the text of each number that JSON can't hold."""

    def replaced(part: JSON) -> JSON:
        if isinstance(part, dict):
            return {key: replaced(each) for key, each in part.items()}
        if isinstance(part, list):
            return [*map(replaced, part)]
        # Unlike `str`, `Decimal` takes integers of any length.
        return str(Decimal(cast("float", part))) if is_beyond_json(part) else part

    return to_json(replaced(_convert(value, 0)))


def sent_json(value: object) -> JSON:
    """Do the same as `to_json` for an argument of a workflow or a message, but leave each `Secret` in its place.

    `encode` takes those, and only they may be stored as references.
    """
    return _checked(value, _dumped)[0]


def argument_json(value: object) -> JSON:
    """Do the same as `to_json`, but with text for bytes in UTF-8: both name the same call."""
    if _is_simple(value):
        return value
    converted, text = _checked(value, _dumped)
    converted = _with_references(converted, text)
    return converted if text.isascii() or START_UTF8 not in text else _with_text(converted)


def is_argument(value: object, converted: JSON) -> bool:
    """Return whether `argument_json(value)` equals `converted`. A value that is JSON itself needs no conversion."""
    with suppress(TypeError):
        if orjson.dumps(value) == orjson.dumps(converted):
            return True
    return argument_json(value) == converted


def _with_text(value: JSON) -> JSON:
    if isinstance(value, dict):
        return {key: _with_text(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_text(item) for item in value]
    if isinstance(value, bytes):
        with suppress(UnicodeDecodeError):
            return value.decode()
    return value


def encode_object(value: object) -> bytes:
    """Return the JSON text for a write, which takes the objects that a step takes.

    It is read back as JSON, so the fields of a model that were never set and are None are left out. As nulls, they
    would delete keys in a merge, and would be sent to a model's provider with each message.

    Raises:
        Invalid: it cannot be converted, or has a secret that would be stored as asterisks.
    """
    try:
        return encode(cast("JSON", value))
    except Invalid as error:
        if error.reason is Reason.TOO_DEEP:
            raise
    try:
        converted = _convert(value, 0, _without_unset_nulls)
    except Invalid as error:
        raise with_place(error, value, to_json) from None
    text = encode(converted)
    check_no_masked_secret(value, converted)
    return text


def check_no_masked_secret(value: object, converted: JSON) -> None:
    """Raise `Invalid` if a value has a secret of Pydantic, for which its JSON has only asterisks."""
    left, seen = [value] if _MASK in dumps(converted) else [], dict[int, object]()
    while left:
        if hasattr(each := left.pop(), "get_secret_value"):
            raise Invalid(
                f"a value of type {type(each).__name__} would be stored as asterisks. Pass a tallystick.Secret, which "
                "names the secret, or read the secret in the step that needs it",
                reason=Reason.INVALID_JSON,
            )
        if id(each) not in seen:
            seen[id(each)] = each
            left += [*parts_of(each).values(), getattr(each, "model_extra", None)]


def is_model(value: object) -> bool:
    """Return whether a value is a Pydantic model."""
    return hasattr(type(value), "model_fields_set")


def _stored_fields(kind: Any) -> tuple[str, ...] | None:
    """Return the names of the fields that are stored for a model or a dataclass, and None for other classes."""
    if hasattr(kind, "model_fields_set"):
        return tuple(name for name, field in kind.model_fields.items() if not field.exclude)
    if issubclass(kind, Mapping | Secret | enum.Enum) or not dataclasses.is_dataclass(kind):
        return None
    return tuple(each.name for each in dataclasses.fields(kind) if each.init)


stored_fields: Callable[[type], tuple[str, ...] | None] = functools.lru_cache(maxsize=1000)(_stored_fields)


def parts_of(value: Any) -> dict[Any, Any]:
    """Return the fields of a value by name, or its items by position. Sets and the keys of dicts are sorted."""
    if (names := stored_fields(type(value))) is not None:
        known = getattr(value, "__dict__", {})  # Reading a deprecated field as an attribute would warn.
        return {name: known[name] if name in known else getattr(value, name, None) for name in names}
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted_keys(value)]
    elif isinstance(value, set | frozenset):
        with suppress(Invalid):  # Only the serializer of its model can convert it.
            value = sorted(value, key=lambda item: _sort_key(_convert(item, 0)))
    return dict(enumerate(value)) if isinstance(value, list | tuple | deque) else {}


def sorted_keys(value: Mapping[Any, object]) -> list[Any]:
    """Return the keys in the order of their JSON text, which is the same wherever the value has been stored."""
    with suppress(Invalid):
        return sorted(value, key=_key)
    return list(value)


def _dumped(model: Any, **options: bool) -> object:
    if getattr(model.model_dump, "__module__", "") == "pydantic.main":  # A class's own method may lack this option.
        options["warnings"] = False  # They would print the parts of a reply that are newer than its SDK.
    try:
        return model.model_dump(by_alias=True, round_trip=True, **options)
    except TypeError as error:
        if "unhashable" not in str(error):
            raise
        raise _refused(model, "it has a set of models or dataclasses; use a list or a tuple for that field") from None


def _without_unset_nulls(model: Any) -> object:
    def pruned(whole: object, given: object) -> object:
        if isinstance(whole, dict) and isinstance(given, dict):
            return {
                key: pruned(item, given.get(key)) for key, item in whole.items() if item is not None or key in given
            }
        if isinstance(whole, list | tuple) and isinstance(given, list | tuple) and len(whole) == len(given):
            return list(map(pruned, whole, given, strict=False))
        return whole

    return pruned(_dumped(model), _dumped(model, exclude_unset=True))


def _convert(value: object, depth: int, dump: _Dump = _dumped) -> JSON:
    kind = type(value)
    if kind in _KEPT:
        return cast("JSON", value)
    if depth >= MAX_DEPTH:
        raise Invalid(f"the value is nested deeper than {MAX_DEPTH} levels", reason=Reason.TOO_DEEP)
    if kind is dict:
        return _object(cast("dict[Any, object]", value), depth, dump)
    if kind is list or kind is tuple:
        return _array(cast("list[Any]", value), depth, dump)
    if isinstance(value, Secret):
        return cast("JSON", value)
    if isinstance(value, enum.Enum):
        return _convert(value.value, depth, dump)
    if isinstance(value, float):
        return float(value)
    if isinstance(value, int | str):  # a subclass
        return int(value) if isinstance(value, int) else str(value)
    if isinstance(value, Mapping):
        return _object(value, depth, dump)
    if isinstance(value, list | tuple):
        return _array(value, depth, dump)
    if isinstance(value, set | frozenset):
        return sorted((_convert(item, depth + 1, dump) for item in value), key=_sort_key)
    return _convert_other(value, depth, dump)


def _array(value: Iterable[Any], depth: int, dump: _Dump) -> list[JSON]:
    return [item if type(item) in _KEPT else _convert(item, depth + 1, dump) for item in value]


def _object(value: Mapping[Any, Any], depth: int, dump: _Dump = _dumped) -> dict[str, JSON]:
    converted = {
        key if type(key) is str else _key(key): item if type(item) in _KEPT else _convert(item, depth + 1, dump)
        for key, item in value.items()
    }
    if len(converted) < len(value):
        raise _refused(value, "two of its keys have the same text")
    return converted


def _key(key: object) -> str:
    if type(key) is str:
        return key
    converted = _convert(key.to_json() if isinstance(key, Secret) else key, 0)
    return converted if isinstance(converted, str) else encode(converted).decode()


def _sort_key(value: JSON) -> bytes:
    return dumps(_with_text(value), orjson.OPT_SORT_KEYS)


def _convert_other(value: object, depth: int, dump: _Dump = _dumped) -> JSON:
    """Convert models, dataclasses, and what Pydantic can convert."""
    if isinstance(value, type):
        raise _refused(value)
    if isinstance(value, ZoneInfo) and value.key:
        return value.key
    if callable(getattr(value, "model_dump", None)):
        return _convert(dump(value), depth + 1, dump)
    if dataclasses.is_dataclass(value):
        fields = [each.name for each in dataclasses.fields(value) if each.init]
        return {name: _convert(getattr(value, name), depth + 1, dump) for name in fields}
    if isinstance(value, Iterator) or callable(value) or inspect.isawaitable(value):
        raise _refused(value)
    try:
        from pydantic_core import PydanticSerializationError, to_jsonable_python
    except ImportError:
        return _without_pydantic(value, depth, dump)
    try:
        return decode(encode(to_jsonable_python(value)))
    except PydanticSerializationError, UnicodeDecodeError:
        raise _refused(value) from None


def _without_pydantic(value: object, depth: int, dump: _Dump) -> JSON:
    """Return the JSON that Pydantic makes for one of Python's common types."""
    if isinstance(value, deque):
        return _convert(list(value), depth, dump)
    if isinstance(value, Decimal | UUID | PurePath):
        return str(value)
    if isinstance(value, date | time):
        return value.isoformat().replace("+00:00", "Z")
    if not isinstance(value, timedelta):
        raise _refused(value, "Pydantic, which converts more types, is not installed")
    length = abs(value)
    seconds = f"{length.seconds % 60}.{length.microseconds:06}".rstrip("0").rstrip(".")
    days = zip(divmod(length.days, 365), "YD", strict=True)
    clock = zip((*divmod(length.seconds // 60, 60), seconds), "HMS", strict=True)
    long, short = ("".join(f"{count}{unit}" for count, unit in each if count not in (0, "0")) for each in (days, clock))
    return f"{'-' * (value.days < 0)}P{long}{short and 'T'}{short}" if value else "PT0S"


def _refused(value: object, why: str = "") -> Invalid:
    named = value.__qualname__ if isinstance(value, type) else type(value).__qualname__
    if isinstance(value, Coroutine):
        named, why = "coroutine", "write `await` in front of the call that made it, in an `async def` function"
    why = f" ({why})" if why else ""
    return Invalid(f"a value of type {named} cannot be converted to JSON{why}", reason=Reason.INVALID_JSON)
