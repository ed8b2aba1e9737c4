"""Keep a secret out of a text that comes in pieces, such as the tokens of a model.

Pieces are held back while they end in the beginning of a secret. They stay unchanged unless that secret is completed.
"""

from __future__ import annotations

from typing import Final

from tallystick.secrets.redaction import Redaction
from tallystick.secrets.references import REDACTED_START

_HELD_FROM_CHARS: Final = 4
"""A shorter beginning isn't held back, since ordinary text often ends in one, and its reader would have to wait."""
_REST_OF_SECRET: Final = f"{REDACTED_START}secret}}}}"
"""A reference would stand for the whole secret, although its first characters have been released."""


class TextStream:
    """One such text. A secret that lies within one released piece is left to `Redaction`."""

    def __init__(self, redaction: Redaction) -> None:
        self._redaction = redaction
        self._released = ""
        """The last characters before the held pieces."""
        self._held: list[str] = []

    def add(self, piece: str) -> list[str]:
        """Take the next piece, and return those that can be released."""
        self._held.append(piece)
        return self._release(may_continue=True)

    def end(self) -> list[str]:
        """Return the pieces that are still held."""
        return self._release(may_continue=False) if self._held else []

    def _release(self, *, may_continue: bool) -> list[str]:
        text, first = "".join([self._released, *self._held]), len(self._released)
        spans = self._redaction.spans(text)
        unfinished = self._redaction.unfinished_at(text, _HELD_FROM_CHARS) if may_continue else len(text)
        pieces, start, end, count = list[str](), first, first, 0
        for number, piece in enumerate(self._held, 1):
            if (end := end + len(piece)) > unfinished:
                break
            if not any(begin < end < stop for begin, stop in spans):
                rest = max((stop for begin, stop in spans if begin < start < stop), default=0)
                pieces.append(_REST_OF_SECRET + text[rest:end] if rest else text[start:end])
                start, count = end, number
        self._released, self._held = text[:start][1 - _HELD_FROM_CHARS :], self._held[count:]
        return pieces
