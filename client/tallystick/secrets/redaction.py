"""Replace secrets in values: resolved ones by their references, and those of known kinds by the name of the kind.

- The same value gives the same result, and a second pass changes nothing, so retries and differences stay right.
- The time is linear in the size of a value: one search for each remembered value, and patterns that never backtrack.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import orjson
from msgspec import Struct

from tallystick._model.binary import START_UTF8
from tallystick._model.json import decode, dumps
from tallystick._model.secret import SECRET, Secret
from tallystick.errors import Corrupt, Invalid, Reason
from tallystick.secrets.limits import MIN_CHARS, REMEMBERED
from tallystick.secrets.references import (
    ESCAPES,
    MARK,
    MARK_START,
    REDACTED,
    REDACTED_START,
    REFERENCE,
    mark,
    reference_in,
    text_in,
)

_PEM_LABEL: Final = r"[A-Z0-9 ]{0,20}PRIVATE KEY(?: BLOCK)?-----"
_PEM_BODY: Final = r"(?>(?:[A-Za-z0-9+/=:,.\s]++|\\++[nrt/]|-(?!----))*)"  # ends at the next header, if not before
_PEM_LINES: Final = r"(?>(?:(?>(?:\s|\\++[nr])*)[A-Za-z0-9+/=]{16,}+)+)"  # of a key whose end was cut off
_KINDS: Final = {
    "tallystick-token": re.compile(r"tly_[0-9a-f]{8}_[A-Za-z0-9_-]{43}"),
    "private-key": re.compile(f"-----BEGIN {_PEM_LABEL}(?:{_PEM_BODY}-----END {_PEM_LABEL}|{_PEM_LINES})", re.ASCII),
    "aws-key-id": re.compile(r"A[KS]IA[A-Z0-9]{16}(?![A-Z0-9])"),
}
_KIND_SIGNS: Final = (b"tly_", b"PRIVATE KEY", b"AKIA", b"ASIA")
_OPAQUE: Final = (START_UTF8, b"\\u", b"\\/")
"""JSON text with one of these has bytes or optional escapes, so a search in the text may miss a value."""
_KEPT: Final = re.compile(MARK.pattern.replace("secret:", "secret!*+:") + r"|\{\{redacted:[a-z0-9:-]{1,40}+ *+\}\}")


@dataclass(frozen=True, slots=True, repr=False)
class _Needle:
    """One spelling of a resolved value: in a string, in binary data that is read as Latin-1, and in JSON text."""

    reference: str
    escape: str
    text: str
    binary: str
    in_json: bytes


class _Found(NamedTuple):
    """A part of a text, with its replacement within the text, and as a whole value if it has one."""

    start: int
    end: int
    mark: str
    whole: dict[str, str] | None = None


class Redaction:
    """The values that one client has resolved, and their removal from other values.

    Args:
        kinds: also remove tokens, private keys and AWS key ids.

    Attributes:
        learned: how many values it has been given. What was redacted at a lower count may still have a secret.
    """

    def __init__(self, *, kinds: bool) -> None:
        self._kinds, self.learned = kinds, 0
        self._remembered: dict[str, tuple[_Needle, ...]] = {}
        self._needles: tuple[_Needle, ...] = ()

    def remember(self, reference: str, value: str) -> None:
        """Redact a value from now on. One that has several references keeps the first."""
        if len(value) < MIN_CHARS:
            return
        known = self._remembered.pop(value, None)
        self._remembered[value] = known or _needles_of(reference, value)
        if known is None:
            if len(self._remembered) > REMEMBERED:
                del self._remembered[next(iter(self._remembered))]
            self._needles = tuple(needle for each in self._remembered.values() for needle in each)
            self.learned += 1

    def text(self, text: str) -> str:
        """Return a text without secrets."""
        return _Pass(self._needles, self._kinds).text(text)

    def spans(self, text: str) -> list[tuple[int, int]]:
        """Return where each resolved value in a text starts and ends."""
        return [(each.start, each.end) for each in _Pass(self._needles, kinds=False).find(text)]

    def unfinished_at(self, text: str, least_chars: int) -> int:
        """Return where a text ends in at least so many first characters of a resolved value, or else its length."""
        found = len(text)
        for value in (each.text for each in self._needles):
            start = text.find(head := value[:least_chars], max(0, len(text) - len(value) + 1))
            while start >= 0 and not value.startswith(text[start:]):
                start = text.find(head, start + 1)
            found = found if start < 0 else min(found, start)
        return found

    def key(self, key: str) -> str:
        """Return the key of an object without secrets."""
        return _Pass(self._needles, self._kinds).key(key)

    def value(self, value: Any, *, keep_types: bool = False) -> Any:
        """Return a copy of a value without secrets. With `keep_types`, each string stays a string."""
        try:
            return _Pass(self._needles, self._kinds, keep_types).value(value)
        except RecursionError:
            raise Invalid("the value contains itself, or is nested too deeply", reason=Reason.TOO_DEEP) from None

    def json(self, text: bytes, *, keep_types: bool = False) -> bytes:
        """Do the same as `value` for JSON text. It is decoded only if it may have a secret."""
        needles, kinds = self._sought_in(text)
        if not (needles or kinds):
            return text
        try:
            value = decode(text)
        except Corrupt:
            raise Invalid("not JSON: a value that was given as JSON text", reason=Reason.INVALID_JSON) from None
        redacted = _Pass(needles, kinds, keep_types).value(value)
        return text if redacted == value else dumps(redacted)

    def may_change(self, text: bytes) -> bool:
        """Return False if `json` would return this JSON text without decoding it."""
        return any(self._sought_in(text))

    def _sought_in(self, text: bytes) -> tuple[Sequence[_Needle], bool]:
        is_opaque = any(each in text for each in _OPAQUE)
        needles = self._needles if is_opaque else [each for each in self._needles if each.in_json in text]
        return needles, self._kinds and (is_opaque or any(each in text for each in _KIND_SIGNS))


def _needles_of(reference: str, value: str) -> tuple[_Needle, ...]:
    spellings: dict[str, str] = {}
    for escape, spell in ESCAPES.items():
        spellings.setdefault(spell(value), escape)
    return tuple(
        _Needle(reference, escape, text, text.encode().decode("latin-1"), orjson.dumps(text)[1:-1])
        for text, escape in spellings.items()
        if len(text) >= MIN_CHARS
    )


class _Pass(Struct):
    """The redaction of one value."""

    needles: Sequence[_Needle]
    kinds: bool
    keep_types: bool = False

    def value(self, value: Any) -> Any:
        if isinstance(value, Secret):
            value = value.to_json()
        if isinstance(value, str):
            return self._string(value)
        if isinstance(value, bytes):
            text = text_in(value)
            return self._binary(value) if text is None else self.text(text).encode()
        if isinstance(value, list | tuple):
            return [self.value(item) for item in value]
        if not isinstance(value, Mapping):
            return value
        if REFERENCE.fullmatch(reference_in(value) or ""):
            return value
        return {self.key(key) if isinstance(key, str) else key: self.value(item) for key, item in value.items()}

    def text(self, text: str) -> str:
        return _replaced(text, self.find(text))

    def key(self, key: str) -> str:
        """Add a digest to the name of a kind, so that different keys stay different."""
        found = self.find(key)
        for index, each in enumerate(found):
            if each.mark.startswith(REDACTED_START):
                digest = hashlib.sha256(key[each.start : each.end].encode()).hexdigest()[:8]
                found[index] = each._replace(mark=f"{each.mark[:-2]}:{digest}}}}}")
        return _replaced(key, found)

    def _string(self, text: str) -> object:
        found = self.find(text)
        if len(found) == 1 and found[0].whole is not None and not self.keep_types:
            rest = text[: found[0].start] + text[found[0].end :]
            if not rest or (rest.isspace() and REDACTED in found[0].whole):
                return found[0].whole
        return _replaced(text, found)

    def _binary(self, data: bytes) -> bytes:
        """Keep the length, which formats such as MessagePack store before each string."""
        text = data.decode("latin-1")
        found = self.find(text, is_binary=True)
        fitted = [each._replace(mark=_fitted(each.mark, each.end - each.start)) for each in found]
        return _replaced(text, fitted).encode("latin-1")

    def find(self, text: str, *, is_binary: bool = False) -> list[_Found]:
        """Return the secrets of a text in order. Of overlapping ones, the first and then the longest counts."""
        found = list(self._candidates(text, is_binary)) if len(text) >= MIN_CHARS else []
        if found and (MARK_START in text or REDACTED_START in text):
            found += [_Found(*each.span(), "") for each in _KEPT.finditer(text)]
        chosen, end = [], 0
        for each in sorted(found, key=lambda each: (each.start, -each.end)):
            if each.start >= end:
                end = each.end
                if each.mark:
                    chosen.append(each)
        return chosen

    def _candidates(self, text: str, is_binary: bool) -> Iterator[_Found]:
        for needle in self.needles:
            sought = needle.binary if is_binary else needle.text
            start = text.find(sought)
            while start >= 0:
                whole = None if needle.escape else {SECRET: needle.reference}
                yield _Found(start, start + len(sought), mark(needle.reference, needle.escape), whole)
                start = text.find(sought, start + len(sought))
        if self.kinds:
            for kind, pattern in _KINDS.items():
                for match in pattern.finditer(text):
                    yield _Found(*match.span(), f"{REDACTED_START}{kind}}}}}", {REDACTED: kind})


def _fitted(text: str, length: int) -> str:
    return "*" * length if len(text) > length else f"{text[:-2]:<{length - 2}}}}}}"


def _replaced(text: str, found: Sequence[_Found]) -> str:
    if not found:
        return text
    parts, end = [], 0
    for each in found:
        parts += [text[end : each.start], each.mark]
        end = each.end
    return "".join([*parts, text[end:]])
