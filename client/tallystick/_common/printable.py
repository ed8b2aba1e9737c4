"""Stored text and sizes for terminals and the console. Printing an error loads this, but no code for tables."""

from __future__ import annotations

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def printable(text: str) -> str:
    """Return the text with control characters as escapes. Newlines stay."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else c.encode("unicode_escape").decode() for c in text)


def one_line(text: str) -> str:
    """Return the text with control characters and newlines as escapes."""
    return printable(text).replace("\n", "\\n")


def size(size_bytes: int) -> str:
    """Return a size with its unit, such as "1.5 KiB" for 1536."""
    number = float(size_bytes)
    for unit in _UNITS[:-1]:
        if number < 1024:
            return f"{number:.0f} {unit}" if unit == "B" else f"{number:.1f} {unit}"
        number /= 1024
    return f"{number:.1f} {_UNITS[-1]}"
