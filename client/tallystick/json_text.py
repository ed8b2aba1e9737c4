"""JSON as text that a person edits. Bytes, long integers and invisible characters survive the way there and back."""

from __future__ import annotations

import json
import re
from typing import Final

import orjson

from tallystick._model.binary import START_UTF8, from_stored
from tallystick._model.json import JSON, dumps, encode
from tallystick.errors import Invalid, Reason

_NOT_ASCII: Final = re.compile(r"[^\n -~]")


def to_text(value: JSON) -> str:
    """Return indented JSON in which control, bidi and other invisible characters are escapes.

    Example:
        >>> to_text(2**63)
        '9223372036854775808'
    """
    text = dumps(value, orjson.OPT_INDENT_2).decode()
    return _NOT_ASCII.sub(lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text)


def from_text(text: str) -> JSON:
    """Return the value of JSON text, such as that of `to_text`.

    Raises:
        Invalid: it is not JSON, has a key twice, or has a number that cannot be stored as it is written.
    """
    try:
        value = json.loads(text, object_pairs_hook=_object)
    except (ValueError, RecursionError) as error:
        raise Invalid(f"not JSON: {error}", reason=Reason.INVALID_JSON) from error
    has_marks = START_UTF8 in encode(value)  # That refuses NaN, and integers beyond 64 bits.
    result: JSON = from_stored(value) if has_marks else value
    return result


def _object(pairs: list[tuple[str, JSON]]) -> dict[str, JSON]:
    members: dict[str, JSON] = {}
    for key, value in pairs:
        if key in members:
            raise ValueError(f"the key {key!r:.80} is in one object twice")
        members[key] = value
    return members
