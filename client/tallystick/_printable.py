"""Escapes stored text for terminals and the console. Printing an error loads this, but no code for tables."""

from __future__ import annotations


def printable(text: str) -> str:
    """Return the text with control characters as escapes. Newlines stay."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else c.encode("unicode_escape").decode() for c in text)


def one_line(text: str) -> str:
    """Return the text with control characters and newlines as escapes."""
    return printable(text).replace("\n", "\\n")
