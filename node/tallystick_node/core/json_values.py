"""JSON values and JSON Pointers (RFC 6901).

- Text is UTF-8 without surrogates. Numbers are finite. Integers are in [-2**63, 2**64) and never become floats.
- Canonical JSON is compact with sorted keys, so that equal values have equal bytes on every replica.
- In a pointer, a list index has no leading zeros. "-" (after the last item) is only valid for some operations.
"""

from __future__ import annotations

import hashlib
import json
import re
from typing import Final, NoReturn

import orjson

from tallystick.errors import Invalid, Reason
from tallystick_node.core import limits

type JsonValue = dict[str, JsonValue] | list[JsonValue] | str | int | float | bool | None
type JsonObject = dict[str, JsonValue]
type JsonList = list[JsonValue]

# orjson reads longer integers as floats. Only text with this many digits in a row needs `_check_integers`.
_MANY_DIGITS: Final = re.compile(rb"[0-9]{19}")
_INT_CHARS: Final = 20
_CONTAINERS: Final = frozenset({dict, list})
_MAY_HOLD_NUMBERS: Final = frozenset({dict, list, float})  # not text, which is often long


def parse_json(text: bytes, field: str = "value", *, depth_limit: int = limits.JSON_DEPTH) -> JsonValue:
    """Parse JSON text from a client.

    Raises:
        Invalid: `INVALID_JSON` or `TOO_DEEP`; `metadata["field"]` names the field.
    """
    try:
        value: JsonValue = orjson.loads(text)
    except orjson.JSONDecodeError as error:
        raise _invalid(field, f"not JSON: {error}") from error
    if type(value) in _CONTAINERS:
        check_depth(value, field, depth_limit)
    if type(value) in _MAY_HOLD_NUMBERS and _MANY_DIGITS.search(text):
        _check_integers(text, field)
    return value


def check_depth(value: JsonValue, field: str, depth_limit: int = limits.JSON_DEPTH) -> None:
    """Raise `Invalid` with `TOO_DEEP` if a value is nested deeper than the limit."""
    if json_depth(value, depth_limit) > depth_limit:
        raise Invalid(
            f"{field}: nested deeper than {depth_limit} levels",
            reason=Reason.TOO_DEEP,
            metadata={"field": field, "limit": str(depth_limit)},
        )


def load_json(text: bytes) -> JsonValue:
    """Parse JSON text that `parse_json` has accepted before. Each call returns a new value.

    Raises:
        Invalid: `INVALID_JSON`.
    """
    try:
        value: JsonValue = orjson.loads(text)
    except orjson.JSONDecodeError as error:
        raise _invalid("value", f"not JSON: {error}") from error
    return value


def json_size(value: JsonValue) -> int:
    """Return the size of a value as compact JSON, in bytes."""
    return len(orjson.dumps(value))


def canonical_json(value: JsonValue) -> bytes:
    """Return a value as compact JSON with sorted keys."""
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS)


def digest_json(value: JsonValue) -> bytes:
    """Return the SHA-256 of a value's canonical JSON."""
    return hashlib.sha256(canonical_json(value)).digest()


def json_depth(value: JsonValue, limit: int) -> int:
    """Return the nesting of a value: 0 for a scalar, 1 for a flat list or object, and at most `limit` + 1."""
    depth = 0
    level = [value]
    while True:
        containers = [item for item in level if isinstance(item, (dict, list))]
        if not containers or depth > limit:
            return depth
        depth += 1
        level = []
        for item in containers:
            level.extend(item.values() if isinstance(item, dict) else item)


def _check_integers(text: bytes, field: str) -> None:
    """Raise `Invalid` for integers beyond 64 bits, which orjson reads as floats."""

    def check(literal: str) -> int:
        number = int(literal) if len(literal) <= _INT_CHARS else limits.INT_MAX + 1
        if not limits.INT_MIN <= number <= limits.INT_MAX:
            raise _invalid(field, f"the integer {literal[:24]} does not fit into 64 bits")
        return number

    json.loads(text, parse_int=check, parse_constant=_no_constant)


def _no_constant(name: str) -> NoReturn:
    raise AssertionError(f"the strict parser accepted {name}")


def _invalid(field: str, why: str) -> Invalid:
    return Invalid(f"{field}: {why}", reason=Reason.INVALID_JSON, metadata={"field": field})


type Tokens = tuple[str, ...]

END: Final = "-"
"""The token for the position after the last item of a list."""

_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,9}")


def parse_pointer(text: str) -> Tokens:
    """Parse a JSON Pointer into its tokens.

    Raises:
        Invalid: `INVALID_POINTER`.

    Example:
        >>> parse_pointer("/a~1b/0")
        ('a/b', '0')
    """
    if not text:
        return ()
    if text[0] != "/":
        raise _refused(text, "a JSON Pointer must be empty or start with '/'")
    tokens = text[1:].split("/")
    if "~" not in text:
        return tuple(tokens)
    return tuple(_unescape(token, text) for token in tokens)


def format_pointer(tokens: Tokens) -> str:
    """Return the text of a pointer."""
    return "".join("/" + token.replace("~", "~0").replace("/", "~1") for token in tokens)


def check_pointer(text: str) -> Tokens:
    """Parse a pointer from a client.

    Raises:
        Invalid: `INVALID_POINTER` or `TOO_LARGE`.
    """
    if len(text.encode()) > limits.POINTER_BYTES:
        raise _too_large(limits.POINTER_BYTES, "bytes")
    tokens = parse_pointer(text)
    if len(tokens) > limits.POINTER_TOKENS:
        raise _too_large(limits.POINTER_TOKENS, "tokens")
    return tokens


def is_index(token: str) -> bool:
    """Return whether a token can be a list index: digits without leading zeros."""
    return _INDEX.fullmatch(token) is not None


def _unescape(token: str, text: str) -> str:
    parts = token.split("~")
    for part in parts[1:]:
        if part[:1] not in {"0", "1"}:
            raise _refused(text, "in a JSON Pointer, '~' must be written '~0', and '/' inside a token '~1'")
    return token.replace("~1", "/").replace("~0", "~")


def _refused(text: str, why: str) -> Invalid:
    return Invalid(f"{why}: {text[:100]!r}", reason=Reason.INVALID_POINTER, metadata={"field": "path"})


def _too_large(limit: int, unit: str) -> Invalid:
    return Invalid(
        f"the pointer has more than {limit} {unit}",
        reason=Reason.TOO_LARGE,
        metadata={"field": "path", "limit": str(limit), "unit": unit},
    )
