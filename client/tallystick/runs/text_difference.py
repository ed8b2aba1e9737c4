"""Describe a text by the parts that it shares with an earlier one, and the new text between them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

MATCH_CHARS: Final = 48
"""Length of the piece that is searched for in the earlier text. Shorter shared parts count as new."""

SEARCHES: Final = 200
"""Maximum number of such searches for one text. What is left after them counts as new, except for a shared end."""

Piece: TypeAlias = "str | list[int]"
"""New text, or the start and the end of a part of the earlier one."""


def difference(old: str, new: str) -> list[Piece]:
    """Return the pieces of which `rebuild` makes `new`.

    Example:
        >>> difference("a" * 100, "a" * 100 + "b")
        [[0, 100], 'b']
    """
    tail = _shared_before(old, len(old), new, len(new), min(len(old), len(new)))
    end = len(new) - tail if tail >= MATCH_CHARS else len(new)
    pieces: list[Piece] = []
    done = at = old_done = 0
    for _ in range(SEARCHES):
        if at + MATCH_CHARS > end:
            break
        sought = new[at : at + MATCH_CHARS]
        if (found := old.find(sought, old_done)) < 0 and (found := old.find(sought, 0, old_done + MATCH_CHARS)) < 0:
            at += MATCH_CHARS + (at - done) // 2  # growing strides, since a match is also extended backwards
            continue
        back = _shared_before(old, found, new, at, min(found, at - done))
        ahead = _shared_after(old, found, new, at, min(len(old) - found, end - at))
        pieces += [new[done : at - back], [found - back, found + ahead]]
        done = at = at + ahead
        old_done = found + ahead
    pieces.append(new[done:end])
    if end < len(new):
        pieces.append([len(old) - tail, len(old)])
    return [piece for piece in pieces if piece]


def rebuild(old: str, pieces: Sequence[Piece]) -> str:
    """Return the text for the pieces of `difference`."""
    return "".join(piece if isinstance(piece, str) else old[piece[0] : piece[1]] for piece in pieces)


def _shared_after(old: str, old_at: int, new: str, new_at: int, most: int) -> int:
    return _longest(lambda low, high: old[old_at + low : old_at + high] == new[new_at + low : new_at + high], most)


def _shared_before(old: str, old_at: int, new: str, new_at: int, most: int) -> int:
    return _longest(lambda low, high: old[old_at - high : old_at - low] == new[new_at - high : new_at - low], most)


def _longest(is_equal: Callable[[int, int], bool], most: int) -> int:
    """Return the length of a match, by comparing slices that double while they are equal, and halve otherwise."""
    length, stride = 0, MATCH_CHARS
    while stride and length < most:
        further = min(most, length + stride)
        length, stride = (further, stride * 2) if is_equal(length, further) else (length, (further - length) // 2)
    return length
