"""Finds the edits that turn one text into another, so that they merge well with those of others.

- Lines that each text has once stay. What is between them is compared by words, at any length.
- A word is replaced as a whole. By characters, "100" changed to "150" and to "200" would merge to "250".
- Changed words that follow each other are one edit, so that two new phrases stand side by side and don't mix.
- In scripts that are written without spaces, each character counts as a word. So does each punctuation mark.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from tallystick.contexts.views.matching import common_items, unique_items

_UNSPACED: Final = (
    r"\u0e00-\u0fff\u1000-\u109f\u1780-\u17ff"  # Thai, Lao, Tibetan, Myanmar, Khmer
    r"\u2e80-\u312f\u31a0-\u9fff\ua000-\ua4cf\uf900-\ufaff\uff5b-\uff9f\U00020000-\U0003ffff"  # Chinese, Japanese, Yi
)
_PUNCTUATION: Final = r"!-/:-@\[-^`{-~\u00a1\u00ab\u00bb\u00bf\u2010-\u2027\uff01-\uff0f\uff1a-\uff20"
_LETTER: Final = rf"[^\s{_PUNCTUATION}{_UNSPACED}]"  # `\w` lacks combining marks and emoji
_MARK: Final = r"[\u0300-\u036f\u0e31\u0e34-\u0e3a\u0e47-\u0e4e\u20e3\u3099\u309a\ufe00-\ufe0f]"
_SIGN: Final = r"(?:(?<![^\s(])-(?=\d))?"
_NUMBER: Final = r"(?<!\d,)\d+(?:[.,]\d+){1,4}(?![.,]?\d)"  # more commas are taken for a list of numbers
_WORD: Final = re.compile(rf"{_SIGN}(?:{_NUMBER}{_LETTER}*|{_LETTER}+(?:[-.:'\u2019]{_LETTER}+)*)|\S{_MARK}*")


@dataclass(frozen=True, slots=True)
class TextEdit:
    """Replaces `before[start:stop]` with `text`."""

    start: int
    stop: int
    text: str

    def narrowed(self, before: str) -> TextEdit:
        """Return the edit without the characters that stay at its start and its end."""
        old = before[self.start : self.stop]
        front = _common(old, self.text)
        behind = _common(old[front:][::-1], self.text[front:][::-1])
        return TextEdit(self.start + front, self.stop - behind, self.text[front : len(self.text) - behind])


def text_edits(before: str, after: str) -> list[TextEdit]:
    """Return the edits, last one first, so that applying one does not shift the others."""
    front = before.rfind("\n", 0, _common(before, after)) + 1
    equal_end = before[len(before) - _common(before[front:][::-1], after[front:][::-1]) :]
    behind = len(equal_end.partition("\n")[2])
    old, new = before[front : len(before) - behind], after[front : len(after) - behind]
    edits = [
        TextEdit(front + start + edit.start, front + start + edit.stop, edit.text)
        for start, old_part, new_part in _changed_lines(old, new)
        for edit in _changed_words(old_part, new_part)
    ]
    return edits[::-1]


def _changed_lines(old: str, new: str) -> Iterator[tuple[int, str, str]]:
    """Yield the parts between lines that stay: where each begins in the old text, and its old and new content."""
    old_lines, new_lines = old.splitlines(keepends=True), new.splitlines(keepends=True)
    starts = [0, *accumulate(map(len, old_lines))]
    # A blank line or a lone bracket says nothing about which paragraphs belong together.
    kept = [pair for pair in unique_items(old_lines, new_lines) if any(map(str.isalnum, old_lines[pair[0]]))]
    x = y = 0
    for end_x, end_y in (*kept, (len(old_lines), len(new_lines))):
        if old_lines[x:end_x] != new_lines[y:end_y]:
            yield starts[x], "".join(old_lines[x:end_x]), "".join(new_lines[y:end_y])
        x, y = end_x + 1, end_y + 1


def _changed_words(old: str, new: str) -> Iterator[TextEdit]:
    old_words, new_words = list(_WORD.finditer(old)), list(_WORD.finditer(new))
    kept = common_items([word[0] for word in old_words], [word[0] for word in new_words])
    x = y = 0
    for a, b in kept:
        (old_start, old_end), (new_start, new_end) = old_words[a].span(), new_words[b].span()
        if old[x:old_start] != new[y:new_start]:
            yield _replacement(x, old[x:old_start], new[y:new_start])
        x, y = old_end, new_end
    if old[x:] != new[y:]:
        yield _replacement(x, old[x:], new[y:])


def _replacement(start: int, old: str, new: str) -> TextEdit:
    """Return the edit that replaces what is between two words, except for the spaces that stay at both ends."""
    front = _common(old[: len(old) - len(old.lstrip())], new)
    old, new = old[front:], new[front:]
    behind = _common(old[len(old.rstrip()) :][::-1], new[::-1])
    return TextEdit(start + front, start + front + len(old) - behind, new[: len(new) - behind])


def _common(one: str, other: str) -> int:
    """Return the length of the common start of two texts."""
    low, high = 0, min(len(one), len(other))
    while low < high:  # binary search, since comparing slices is faster than comparing characters
        middle = (low + high + 1) // 2
        if one[low:middle] == other[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low
