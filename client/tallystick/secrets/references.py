"""The stored forms of references.

    {"$secret": "env:KEY"}       in place of a string
    {{secret:env:KEY}}           within a string, a key or bytes
    {{secret:env:KEY|json}}      the same, where the value was escaped as in JSON text; `ESCAPES` has the others

A reference has no character that JSON escapes, so JSON text within a string stays valid. Within binary data, spaces
before `}}` keep the length.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import quote

from tallystick._model.secret import SECRET

REDACTED: Final = "$redacted"
MARK_START: Final = "{{secret"
REDACTED_START: Final = "{{redacted:"

REFERENCE: Final = re.compile(r"[a-z][a-z0-9-]{0,19}+:[A-Za-z0-9_/+=.@:#!-]{1,600}+")
MARK: Final = re.compile(r"\{\{secret:(" + REFERENCE.pattern + r")(?:\|(json|ascii|repr|url|stripped))? *+\}\}")

ESCAPES: Final[Mapping[str, Callable[[str], str]]] = {
    "": lambda value: value,
    "json": lambda value: json.dumps(value, ensure_ascii=False)[1:-1],
    "ascii": lambda value: json.dumps(value)[1:-1],
    "repr": lambda value: repr(value)[1:-1],
    "url": lambda value: quote(value, safe=""),
    "stripped": str.strip,
}

_CONTROL: Final = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f]")


def mark(reference: str, escape: str) -> str:
    """Return the form of a reference within a text."""
    return f"{MARK_START}:{reference}{'|' if escape else ''}{escape}}}}}"


def reference_in(value: Mapping[str, object]) -> str | None:
    """Return the text of the reference that an object is, valid or not; None for other objects."""
    text = value.get(SECRET) if len(value) == 1 else None
    return text if isinstance(text, str) else None


def text_in(data: bytes) -> str | None:
    """Return bytes as text, or None if they may be binary data, whose parts must keep their lengths."""
    if not data[:1].isascii() or _CONTROL.search(data):
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None
