"""Decode the MessagePack of LangGraph's serializer to plain data. An object becomes its fields or arguments.

The command line works without LangGraph, and so without its library for MessagePack.
"""

from __future__ import annotations

import struct
import uuid
from typing import Any, Final

_CONSTANTS: Final = {0xC0: None, 0xC2: False, 0xC3: True}
_NUMBERS: Final = dict(zip(range(0xCA, 0xD4), "fdBHIQbhiq", strict=True))
_SIZED: Final = {
    code: (kind, form)
    for kind, first, forms in (
        ("bytes", 0xC4, "BHI"),
        ("extension", 0xC7, "BHI"),
        ("text", 0xD9, "BHI"),
        ("list", 0xDC, "HI"),
        ("map", 0xDE, "HI"),
    )
    for code, form in enumerate(forms, first)
}
_SHORT: Final = (("map", range(0x80, 0x90)), ("list", range(0x90, 0xA0)), ("text", range(0xA0, 0xC0)))
_FIXED_EXTENSIONS: Final = range(0xD4, 0xD9)
_WITH_CLASS: Final = range(6)  # the extensions that hold a module, a name, and the fields or arguments
_DELTA_SNAPSHOT: Final = 7


def unpack_plain(data: bytes) -> Any:
    """Return the value of MessagePack data.

    Raises:
        ValueError, RecursionError: the data is not valid, or is nested too deeply.
    """
    return _Reader(data).value()


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data, self._at = data, 0

    def value(self) -> Any:
        code = self._take(1)[0]
        if code < 0x80 or code >= 0xE0:
            return int.from_bytes([code], signed=True)
        if code in _CONSTANTS:
            return _CONSTANTS[code]
        if code in _NUMBERS:
            return self._number(_NUMBERS[code])
        if code in _SIZED:
            kind, form = _SIZED[code]
            return self._sized(kind, self._number(form))
        if code in _FIXED_EXTENSIONS:
            return self._sized("extension", 1 << (code - _FIXED_EXTENSIONS.start))
        for kind, codes in _SHORT:
            if code in codes:
                return self._sized(kind, code - codes.start)
        raise ValueError("not MessagePack")

    def _sized(self, kind: str, count: int) -> Any:
        if kind == "list":
            return [self.value() for _ in range(count)]
        if kind == "map":
            pairs = [(self.value(), self.value()) for _ in range(count)]
            return {str(key) if isinstance(key, list | dict) else key: each for key, each in pairs}
        if kind == "extension":
            return _extension(self._number("b"), self._take(count))
        return self._take(count).decode(errors="replace") if kind == "text" else self._take(count)

    def _number(self, form: str) -> Any:
        return struct.unpack(">" + form, self._take(struct.calcsize(">" + form)))[0]

    def _take(self, count: int) -> bytes:
        self._at += count
        if self._at > len(self._data):
            raise ValueError("the MessagePack data ends too early")
        return self._data[self._at - count : self._at]


def _extension(code: int, data: bytes) -> Any:
    if code == _DELTA_SNAPSHOT:
        return unpack_plain(data)
    if code not in _WITH_CLASS:
        return data
    module, name, content, *_ = unpack_plain(data)
    if name in ("SecretStr", "SecretBytes"):
        return "**********"
    if (module, name) == ("uuid", "UUID"):
        return str(uuid.UUID(content))
    if (module, name) == ("datetime", "date"):
        return "{:04}-{:02}-{:02}".format(*content)
    if name == "Overwrite":  # LangGraph also accepts this form of it
        return {"__overwrite__": content["value"]}
    return content
