"""You can put `bytes` anywhere in a state, an event, the result of a step or the metadata of a checkpoint, and you read
them back as `bytes`.

JSON has no bytes, so they are stored as a string that begins with the character U+FDD0. Nodes, schemas, the command
line and exports see this string, and no operation can reach into it. Writing the string back with these
tools keeps the bytes.

Bytes of which at least two thirds are printable ASCII, such as JSON or msgpack, are stored as `\\ufdd0bytes:` and one
character for each byte. The characters are those of Latin-1, and the unprintable ones except tab, CR and LF are moved
up by 256. This takes one byte for each ASCII character and two for any other. Other bytes are stored as
`\\ufdd0base64:` and their Base64, which takes a third more space. Store large values with `Client.payloads` instead.

Your own strings stay strings. If one begins like these marks, it is stored with `\\ufdd0text:` in front.
"""

from __future__ import annotations

import binascii
import codecs
from typing import Any, Final

_START: Final = "\ufdd0"  # Unicode reserves it for internal use
START_UTF8: Final = _START.encode()
_BYTES: Final = f"{_START}bytes:"
_BASE64: Final = f"{_START}base64:"
_TEXT: Final = f"{_START}text:"

_CHARACTERS: Final = "".join(chr(n if chr(n).isprintable() or chr(n) in "\t\n\r" else n + 256) for n in range(256))
_CODES: Final = codecs.charmap_build(_CHARACTERS)
_ONE_BYTE: Final = bytes(n for n in range(0x20, 0x7F) if n not in b'"\\')
"""Bytes that take one byte in JSON text; all others take two."""


def marked_text(data: bytes) -> str:
    """Return the string that is stored for bytes. It has the mark's first character exactly once."""
    if 3 * len(data.translate(None, _ONE_BYTE)) <= len(data):
        return _BYTES + codecs.charmap_decode(data, "strict", _CHARACTERS)[0]
    return _BASE64 + binascii.b2a_base64(data, newline=False).decode()


def to_stored(value: Any) -> Any:
    """Return a copy of a value as plain JSON: with strings for its bytes, and with marked strings escaped."""
    if isinstance(value, dict):
        return {key: to_stored(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_stored(item) for item in value]
    if isinstance(value, bytes):
        return marked_text(value)
    if isinstance(value, str) and value.startswith((_BYTES, _BASE64, _TEXT)):
        return _TEXT + value
    return value


def from_stored(value: Any) -> Any:
    """Return the value for plain JSON, which is changed in place."""
    kind = type(value)
    if kind is str:
        return _unmarked(value) if value[:1] == _START else value
    if kind is dict or kind is list:
        for key, item in value.items() if kind is dict else enumerate(value):
            inner = type(item)
            if inner is str:
                if item[:1] == _START:
                    value[key] = _unmarked(item)
            elif inner is dict or inner is list:
                from_stored(item)
    return value


def _unmarked(text: str) -> str | bytes:
    try:
        if text.startswith(_BYTES):
            return codecs.charmap_encode(text[len(_BYTES) :], "strict", _CODES)[0]
        if text.startswith(_BASE64):
            return binascii.a2b_base64(text[len(_BASE64) :], strict_mode=True)
    except ValueError:  # an older client wrote it as a string
        return text
    return text.removeprefix(_TEXT)
