"""Validates and converts values that are written to a document or read from it.

pycrdt returns integers as floats and bytes as bytearrays, and panics on large integers, lone surrogates and keys that
are not strings. So each value is checked before it is written.

- Allowed are None, bool, int, float, str, bytes, and lists, tuples and dicts of them. Subclasses are converted to the
  plain type. Other values are refused, with their path.
- Whole numbers within +-(2^53 - 1) are read as int, even if a float was written, since the document has only one type
  of number. Other finite numbers are read as float. Larger integers are refused: write them as str.
- NaN and infinities, written by other programs, are read as None.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final, NoReturn, TypeAlias

import pycrdt

from tallystick._model.json import PAYLOAD, PayloadRef
from tallystick.contexts.views.edit_record import refused
from tallystick.errors import Invalid, Reason

Value: TypeAlias = "dict[str, Value] | list[Value] | str | int | float | bool | bytes | None"
"""A value as it is read."""

ValueLike: TypeAlias = "Mapping[str, ValueLike] | Sequence[ValueLike] | str | int | float | bool | bytes | None"
"""A value that can be written: a dict, list, tuple or scalar."""

SAFE_INT: Final = 2**53 - 1
"""Largest integer that JavaScript represents exactly."""

VALUE_DEPTH: Final = 64
"""Maximum nesting of lists and dicts."""

VALUE_BYTES: Final = 512 * 1024
"""Maximum size of a value, or of one insertion into a text. An update may have twice that size."""

KEY_BYTES: Final = 1024
"""Maximum size of a key of a map."""

_OVERHEAD_BYTES: Final = 9
"""Maximum size of an encoded value, beside its text."""


def normalise(value: ValueLike, path: str, *, inside: int = 0) -> Value:
    """Return a validated copy of a value, as it will be read.

    Args:
        path: where the value is written, for error messages.
        inside: number of lists or dicts that the view wraps around it.

    Raises:
        Invalid: `INVALID_VALUE`, `PAYLOAD_NOT_KEPT`, `TOO_DEEP` or `TOO_LARGE`, with the `path`.
    """
    return _ValueNormalizer().plain(value, path, inside)


def check_key(key: str, path: str) -> str:
    """Return a valid key as a plain str.

    Raises:
        Invalid: `INVALID_VALUE`: not a str, or a lone surrogate; `TOO_LARGE`.
    """
    key, size_bytes = _text(key, path)
    if size_bytes > KEY_BYTES:
        _too_large(path, KEY_BYTES)
    return key


def check_text(text: str, path: str) -> str:
    """Return a valid text as a plain str.

    Raises:
        Invalid: `INVALID_VALUE`: not a str, or a lone surrogate; `TOO_LARGE`.
    """
    text, size_bytes = _text(text, path)
    if size_bytes > VALUE_BYTES:
        _too_large(path, VALUE_BYTES)
    return text


def child(path: str, step: str | int) -> str:
    """Return a JSON Pointer with another step."""
    return f"{path}/{str(step).replace('~', '~0').replace('/', '~1')}"


def read_value(raw: object) -> Value:
    """Convert a value of pycrdt to a plain one. Nested shared types are converted to their content."""
    if raw is None or isinstance(raw, bool | str | bytes):
        return raw
    if isinstance(raw, float):
        return _number(raw)
    if isinstance(raw, int):
        return raw
    if isinstance(raw, bytearray | memoryview):
        return bytes(raw)
    if isinstance(raw, dict | pycrdt.Map):  # not by `to_py`, which raises at XML inside
        return {str(key): read_value(item) for key, item in sorted(raw.items())}  # pycrdt's order is random
    if isinstance(raw, list | tuple | pycrdt.Array):
        return [read_value(item) for item in raw]
    if isinstance(raw, pycrdt.Doc):
        return {"guid": raw.guid}
    return str(raw)  # text or XML


def _number(number: float) -> int | float | None:
    if not math.isfinite(number):
        return None
    return int(number) if number.is_integer() and abs(number) <= SAFE_INT else number


class _ValueNormalizer:
    """Validates one value. `left_bytes` limits its size, and so the time for a value that repeats one object."""

    def __init__(self) -> None:
        self.left_bytes = VALUE_BYTES
        self.around: set[int] = set()

    def plain(self, value: object, path: str, depth: int) -> Value:
        self._take(_OVERHEAD_BYTES, path)
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, str):
            text, size_bytes = _text(value, path)
            self._take(size_bytes, path)
            return text
        if isinstance(value, int):
            return _integer(value, path)
        if isinstance(value, float):
            if not math.isfinite(value):
                _refuse(f"{value!r} is not a JSON value", path)
            return _number(value + 0.0)
        if isinstance(value, bytes | bytearray):
            self._take(len(value), path)
            return bytes(value)
        if isinstance(value, PayloadRef) or (isinstance(value, dict) and isinstance(value.get(PAYLOAD), str)):
            text = f"a context doesn't keep a payload from being removed, so it can't refer to one, at {path[:200]}"
            raise refused(Invalid(text, reason=Reason.PAYLOAD_NOT_KEPT, metadata={"path": path[:200]}))
        if not isinstance(value, dict | list | tuple):
            _refuse(f"a value of type {type(value).__qualname__} cannot be stored in a context", path)
        return self._inside(value, path, depth)

    def _inside(self, value: dict[object, object] | list[object] | tuple[object, ...], path: str, depth: int) -> Value:
        if id(value) in self.around:
            _refuse("the value contains itself", path)
        if depth >= VALUE_DEPTH:
            raise Invalid(
                f"the value is nested deeper than {VALUE_DEPTH} levels, at {path[:200]}",
                reason=Reason.TOO_DEEP,
                metadata={"path": path[:200], "limit": str(VALUE_DEPTH)},
            )
        self.around.add(id(value))
        try:
            if isinstance(value, dict):
                return {
                    self._key(key, path): self.plain(item, child(path, str(key)), depth + 1)
                    for key, item in value.items()
                }
            return [self.plain(item, child(path, index), depth + 1) for index, item in enumerate(value)]
        finally:
            self.around.discard(id(value))

    def _key(self, key: object, path: str) -> str:
        text, size_bytes = _text(key, path, "the key ")
        self._take(size_bytes, path)
        return text

    def _take(self, size_bytes: int, path: str) -> None:
        self.left_bytes -= size_bytes
        if self.left_bytes < 0:
            _too_large(path, VALUE_BYTES)


def _integer(value: int, path: str) -> int:
    if abs(value) > SAFE_INT:
        _refuse("an integer beyond 2^53 - 1; store it as a str", path)
    return int.__add__(value, 0)  # converts an enum to a plain int


def _text(text: object, path: str, what: str = "") -> tuple[str, int]:
    if not isinstance(text, str):
        _refuse(f"{what}{text!r:.50} is not a str", path)
    plain = str.__str__(text)  # converts an enum to a plain str
    if plain.isascii():
        return plain, len(plain)
    try:
        return plain, len(plain.encode())
    except UnicodeEncodeError:
        _refuse(f"{what}{plain!r:.50} contains a lone surrogate, which is not valid text", path)


def _refuse(message: str, path: str) -> NoReturn:
    raise Invalid(f"{message}, at {path[:200]}", reason=Reason.INVALID_VALUE, metadata={"path": path[:200]})


def _too_large(path: str, limit_bytes: int) -> NoReturn:
    raise Invalid(
        f"more than {limit_bytes} bytes, at {path[:200]}",
        reason=Reason.TOO_LARGE,
        metadata={"path": path[:200], "limit": str(limit_bytes), "unit": "bytes"},
    )
