"""JSON values, JSON Pointers, references to payloads, and times in messages.

Values that are not JSON are refused before anything is sent: NaN and infinities, keys that are not strings, dates,
dataclasses, sets. orjson would write NaN as null and dates as text, so values are checked first. They are encoded at
once, so later changes by the caller have no effect on what is sent. Bytes are stored as strings (`binary.py`).
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, TypeAlias, cast
from uuid import UUID

import orjson

from tallystick._model.binary import START_UTF8, from_stored, marked_text, to_stored
from tallystick._model.secret import Secret
from tallystick.errors import Corrupt, Invalid, Reason


def pointer(*tokens: str | int) -> str:
    """Build a JSON Pointer (RFC 6901) from its tokens.

    Example:
        >>> pointer("a/b", 0)
        '/a~1b/0'
    """
    return "".join("/" + str(token).replace("~", "~0").replace("/", "~1") for token in tokens)


def split_pointer(path: str) -> list[str]:
    """Return the tokens of a valid JSON Pointer.

    Example:
        >>> split_pointer("/a~1b/0")
        ['a/b', '0']
    """
    return [token.replace("~1", "/").replace("~0", "~") for token in path.split("/")[1:]]


PAYLOAD: Final = "$payload"
"""The key that marks an object as a reference to a payload. Nodes keep payloads that have references."""

_SIZE: Final = "size_bytes"
_ID: Final = re.compile("[0-9a-f]{64}")


@dataclass(frozen=True, slots=True, eq=False)
class PayloadRef(Mapping[str, "str | int"]):
    """A reference to a payload. It can be used wherever JSON is accepted: in operations, events, results and metadata.

    It is equal to the JSON object that is stored for it: `{"$payload": "<id in hex>", "size_bytes": n}`.

    Example:
        await agent.append(ops.set("/report", await client.payloads.put(pdf)))
        report = PayloadRef.of((await agent.read()).state["report"])

    Attributes:
        id: SHA-256 of the payload's manifest, as 64 hex digits.

    Raises:
        Invalid: the id is not valid, or the size is below 0.
    """

    id: str
    size_bytes: int

    def __post_init__(self) -> None:
        if _ID.fullmatch(self.id) is None:
            raise Invalid(f"not a payload id (64 hex digits): {self.id!r}", metadata={"field": "id"})
        if self.size_bytes < 0:
            raise Invalid("a size must be at least 0", metadata={"field": _SIZE})

    @classmethod
    def of(cls, value: object) -> PayloadRef:
        """Return the reference for a JSON value, for example one from a state. A `PayloadRef` is returned as it is.

        Raises:
            Invalid: the value is not a reference.
        """
        if isinstance(value, cls):
            return value
        if isinstance(value, Mapping):
            name, size_bytes = value.get(PAYLOAD), value.get(_SIZE)
            if isinstance(name, str) and type(size_bytes) is int:
                return cls(name, size_bytes)
        raise Invalid(f'not a reference to a payload ({{"{PAYLOAD}": ..., "{_SIZE}": ...}}): {value!r:.100}')

    def to_json(self) -> dict[str, str | int]:
        """Return the JSON object that is stored."""
        return {PAYLOAD: self.id, _SIZE: self.size_bytes}

    def __getitem__(self, key: str) -> str | int:
        return self.to_json()[key]

    def __iter__(self) -> Iterator[str]:
        return iter((PAYLOAD, _SIZE))

    def __len__(self) -> int:
        return 2

    def __hash__(self) -> int:
        return hash(self.id)


JSON: TypeAlias = "dict[str, JSON] | list[JSON] | str | bytes | int | float | bool | None"
"""A decoded JSON value, which may hold bytes."""

type ObjectLike = Mapping[str, Any]
"""A JSON object. Its values are checked at run time, since a TypedDict fits no narrower type of mapping."""

JSONLike: TypeAlias = "ObjectLike | Sequence[JSONLike] | Secret | str | bytes | int | float | bool | None"
"""Values that are accepted as JSON.

These are dicts, lists, tuples, scalars and bytes, but no subclasses of dict or list, `PayloadRef` and `Secret`.
"""

type Key = str | int | UUID
"""An idempotency key or an id. A number or a UUID stands for its text."""

MAX_DEPTH: Final = 200
"""Maximum nesting of a value; the nodes allow less. It also ends the check of a value that contains itself."""

_OPTIONS: Final = orjson.OPT_PASSTHROUGH_SUBCLASS | orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_PASSTHROUGH_DATETIME
_COPIED_BYTES: Final = 1024 * 1024
"""A text of this size is copied. orjson's own keeps about 16 times its size reserved, and orjson crashes the process if
a limit on the address space leaves too little for the next one."""
_ORJSON_DEPTH: Final = 255
"""The nesting at which orjson refuses to encode a value."""
_PLAIN: Final = frozenset({str, bytes, int, bool, type(None)})


def encode(value: JSONLike) -> bytes:
    """Encode a value as JSON text in UTF-8.

    Raises:
        Invalid: the value is not JSON (`INVALID_JSON`), or nested deeper than `MAX_DEPTH` (`TOO_DEEP`).
    """
    try:
        return _encode(value)
    except Invalid as error:
        raise with_place(error, value, _encode) from None


def with_place(error: Invalid, value: Any, check: Callable[[Any], object]) -> Invalid:
    """Return the error that `check` has raised for a value, with the path of the part that it refuses."""
    if error.reason is Reason.INVALID_JSON and (place := _find_invalid(value, check)):
        return Invalid(f"{error.message}, at {place}", reason=error.reason, metadata={"path": place})
    return error


def _encode(value: JSONLike) -> bytes:
    if type(value) not in _PLAIN:
        _check(value, depth=0)
    try:
        return dumps(value, _OPTIONS)
    except TypeError as error:  # a JSONEncodeError: an integer beyond 64 bits, or a lone surrogate
        raise Invalid(f"not JSON: {error}", reason=Reason.INVALID_JSON) from error


def dumps(value: object, options: int = 0) -> bytes:
    """Do the same as `orjson.dumps`, for a value that may hold bytes."""
    marks = 0

    def encode_extra_type(other: object) -> object:
        nonlocal marks
        if type(other) is bytes:
            marks += 1
            return marked_text(other)
        if isinstance(other, PayloadRef | Secret):
            return other.to_json()
        raise TypeError(f"a value of type {type(other).__qualname__}")

    text = orjson.dumps(value, default=encode_extra_type, option=options)
    if not text.isascii() and text.count(START_UTF8) > marks:  # A string of the value may look like stored bytes.
        del text
        text = orjson.dumps(to_stored(value), default=encode_extra_type, option=options)
    return _without_reserve(text)


def _without_reserve(text: bytes) -> bytes:
    return text if len(text) < _COPIED_BYTES else bytes(memoryview(text))


def plain_copy(value: object) -> JSON:
    """Return a copy of a dict or a list that is JSON already and has no bytes, and None for any other value.

    It takes no step of Python for each item. Whatever orjson converts, such as a tuple or NaN, differs from its copy.
    """
    if type(value) not in (dict, list):
        return None
    try:
        text = _without_reserve(orjson.dumps(value, option=_OPTIONS))
        if len(text) > 2 * MAX_DEPTH:
            nested = value  # The lists around it lower orjson's limit to ours.
            for _ in range(_ORJSON_DEPTH - MAX_DEPTH + 1):
                nested = [nested]
            orjson.dumps(nested, option=_OPTIONS)
        copy: JSON = orjson.loads(text)
    except orjson.JSONEncodeError, orjson.JSONDecodeError:
        return None
    return copy if copy == value else None


def _find_invalid(value: JSONLike, check: Callable[[Any], object], depth: int = 0) -> str | None:
    """Return the JSON Pointer of the first value that is not JSON, or None. Each value is looked at once."""
    items: Iterable[tuple[str | int, JSONLike]]
    if depth < MAX_DEPTH and isinstance(value, dict | list | tuple):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in items:
            if (place := _find_invalid(item, check, depth + 1)) is not None:
                return _printable(pointer(key)) + place
        if type(value) in (list, tuple):
            return None
        value = dict.fromkeys(value) if type(value) is dict else value  # Its keys are left to check.
    try:
        check(value)
    except Invalid:
        return ""
    return None


def check_text(**texts: str | None) -> None:
    """Check that texts can be sent, before anything is done. Each is named as the caller knows it.

    Raises:
        Invalid: a text has half a surrogate pair, for example of an emoji that was cut.
    """
    for name, text in texts.items():
        try:
            if text and not text.isascii():
                text.encode()
        except AttributeError:
            raise Invalid(f"{name} must be text, not {type(text).__name__}", metadata={"field": name}) from None
        except UnicodeEncodeError as error:
            raise Invalid(
                f"{name} is not valid text: half an emoji or another cut character at position {error.start} of"
                f" '{_printable(error.object):.100}'",
                metadata={"field": name, "position": str(error.start)},
            ) from None


def key_text(key: Key | None) -> str | None:
    """Return an idempotency key or an id as text, so that `812` and `"812"` are the same key."""
    return str(key) if isinstance(key, int | UUID) and not isinstance(key, bool) else cast("str | None", key)


def _printable(text: str) -> str:
    """Return the text with escapes for characters that UTF-8 cannot encode."""
    return text.encode(errors="backslashreplace").decode()


def decode(text: bytes) -> JSON:
    """Decode JSON text from a node. An empty text is None.

    Raises:
        Corrupt: the text is not JSON.
    """
    if not text:
        return None
    try:
        value: JSON = orjson.loads(text)
    except orjson.JSONDecodeError as error:
        raise Corrupt(f"the node sent invalid JSON: {error}") from error
    if not text.isascii() and START_UTF8 in text:  # the first test takes a tenth of the time of the second
        value = from_stored(value)
    return value


def _check(value: JSONLike, depth: int) -> None:
    """Refuse values that orjson would convert silently. The value is of no type in `_PLAIN`."""
    kind = type(value)
    if depth >= MAX_DEPTH:
        raise Invalid(
            f"the value is nested deeper than {MAX_DEPTH} levels",
            reason=Reason.TOO_DEEP,
            metadata={"limit": str(MAX_DEPTH)},
        )
    if isinstance(value, float):
        if kind is not float or not math.isfinite(value):
            raise Invalid(f"not JSON: {value!r}", reason=Reason.INVALID_JSON)
    elif isinstance(value, dict) and kind is dict:
        for key, item in value.items():
            if type(key) is not str:
                raise Invalid(f"not JSON: the key {key!r} is not a string", reason=Reason.INVALID_JSON)
            if type(item) not in _PLAIN:
                _check(item, depth + 1)
    elif isinstance(value, (list, tuple)) and kind in (list, tuple):
        for item in value:
            if type(item) not in _PLAIN:
                _check(item, depth + 1)
    elif kind not in (PayloadRef, Secret):
        raise Invalid(f"not JSON: a value of type {kind.__qualname__}", reason=Reason.INVALID_JSON)


def to_time(time_unix_ms: int) -> datetime:
    """Convert milliseconds since 1970 to a datetime in UTC."""
    return datetime.fromtimestamp(time_unix_ms / 1000, UTC)


def clock(time: datetime) -> str:
    """Return a time as ISO 8601 in UTC, with milliseconds."""
    return time.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def to_unix_ms(time: datetime) -> int:
    """Convert a datetime to milliseconds since 1970, rounded down.

    Raises:
        Invalid: the datetime has no time zone, or is before 1970.
    """
    if time.tzinfo is None:
        raise Invalid("a time must have a time zone", reason=Reason.INVALID_REQUEST, metadata={"field": "time"})
    since = time - datetime.fromtimestamp(0, UTC)
    if since.days < 0:
        raise Invalid("a time must not be before 1970", reason=Reason.INVALID_REQUEST, metadata={"field": "time"})
    return since.days * 86_400_000 + since.seconds * 1000 + since.microseconds // 1000
