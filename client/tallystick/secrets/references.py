"""The stored forms of references, and how secrets are put in their places.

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
from typing import Any, Final
from urllib.parse import quote

from tallystick._model.json import MAX_DEPTH
from tallystick._model.secret import SECRET, Secret
from tallystick.errors import Invalid, Reason
from tallystick.secrets.limits import RESOLVED_CHARS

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


class Substitution:
    """One pass over a value. Without secrets it only lists the references.

    Args:
        reveal: put in plain values, also in keys and bytes. Otherwise `Secret` objects, which neither can hold.
    """

    def __init__(self, secrets: Mapping[str, Secret] | None = None, *, reveal: bool) -> None:
        self.references: dict[str, None] = {}
        self._secrets = secrets
        self._reveal = reveal
        self._chars = 0

    def value(self, value: Any, depth: int = 0) -> Any:
        """Return a copy of the value with the secrets."""
        if isinstance(value, Secret):  # it may have been rotated
            value = value.to_json()
        if isinstance(value, str):
            if self._reveal or not MARK.search(value):
                return self._text(value)
            return Secret(value, self._text(value), is_text=True)
        if isinstance(value, bytes) and self._reveal:
            return self._bytes(value)
        if not isinstance(value, dict | list | tuple):
            return value
        if depth >= MAX_DEPTH:
            raise Invalid(f"the value is nested deeper than {MAX_DEPTH} levels", reason=Reason.TOO_DEEP)
        if not isinstance(value, dict):
            return [self.value(item, depth + 1) for item in value]
        if (reference := reference_in(value)) is not None:
            secret = self._secret(reference)
            return secret.reveal() if self._reveal else secret
        return {self._text(key) if self._reveal else key: self.value(item, depth + 1) for key, item in value.items()}

    def _secret(self, reference: str) -> Secret:
        self.references[reference] = None
        return Secret(reference, "") if self._secrets is None else self._secrets[reference]

    def _text(self, text: str) -> str:
        return MARK.sub(self._spelled, text)

    def _bytes(self, data: bytes) -> bytes:
        if (text := text_in(data)) is not None:
            return self._text(text).encode()

        def same_length(match: re.Match[str]) -> str:
            value = self._spelled(match).encode().decode("latin-1")
            return value if len(value) == len(match.group()) else match.group()

        return MARK.sub(same_length, data.decode("latin-1")).encode("latin-1")

    def _spelled(self, match: re.Match[str]) -> str:
        secret = self._secret(match[1])
        self._chars += len(secret.reveal())
        if self._chars > RESOLVED_CHARS:
            raise Invalid(f"the secrets in the value exceed {RESOLVED_CHARS} characters", reason=Reason.TOO_LARGE)
        return ESCAPES[match[2] or ""](secret.reveal())


def with_texts(value: Any, text: Callable[[str], str], key: Callable[[str], str]) -> Any:
    """Return a copy of a JSON value whose strings, bytes and keys were changed by these functions."""
    if isinstance(value, str):
        return text(value)
    if isinstance(value, bytes):
        return text(value.decode("latin-1")).encode("latin-1")
    if isinstance(value, list | tuple):
        return [with_texts(item, text, key) for item in value]
    if isinstance(value, dict):
        return {key(text(name)): with_texts(item, text, key) for name, item in value.items()}
    return value
