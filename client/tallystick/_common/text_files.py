"""Reads text files in the forms in which editors and shells save them."""

from __future__ import annotations

import codecs

_WITH_MARK = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_MARKS = b"\x00\xef\xbb\xbf\xfe\xff"


def decode_text(data: bytes) -> str:
    """Decode a text file: UTF-8, or UTF-16 as Windows writes it, with or without a byte order mark.

    Raises:
        ValueError: it has another encoding.
    """
    encoding, start = "utf-8", 0
    for mark, name in _WITH_MARK:
        if data.startswith(mark):
            encoding, start = name, len(mark)
            break
    else:
        if data[1:2] == b"\0":  # in UTF-16 an ASCII character, with which JSON, TOML and PEM begin, has one zero byte
            encoding = "utf-16-le"
        elif data[:1] == b"\0":
            encoding = "utf-16-be"
    try:
        return data[start:].decode(encoding)
    except UnicodeDecodeError as error:
        raise ValueError(f"it is not UTF-8 text (byte {start + error.start}); save it as UTF-8") from error


def decode_token(data: bytes) -> str:
    """Decode a file that should be ASCII, by dropping the bytes of byte order marks and the zeros of UTF-16."""
    return data.translate(None, _MARKS).decode("latin-1")


def marked_encoding(start: bytes) -> str:
    """Return the encoding of a file with this start, by the mark that Windows programs write. It skips that mark."""
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    return "utf-8-sig" if start.startswith(codecs.BOM_UTF8) else "utf-8"
