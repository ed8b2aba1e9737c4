"""Finds the edits that turn one text into another, so that they merge well with those of others.

- Lines that each text has once stay. What is between them is compared by words, at any length.
- A word is replaced as a whole. By characters, "100" changed to "150" and to "200" would merge to "250".
- Changed words that follow each other are one edit, so that two new phrases stand side by side and don't mix.
- In scripts that are written without spaces, each character counts as a word. So does each punctuation mark.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final

from msgspec import Struct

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

DIFFERENCES: Final = 48
"""Number of insertions and deletions that one exact search finds. Its time grows with the square."""
RUNS: Final = (4, 1, 16)
"""Lengths of the unique runs that are looked for, in this order. A single item is unique by chance more often."""
CUTS: Final = 8
"""Number of times that a part of the sequences is cut again."""

type _Pair = tuple[int, int]
"""The indexes of an item in the old and in the new sequence."""


class TextEdit(Struct, frozen=True):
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


def merged_text(base: str, ours: str, theirs: str) -> str | None:
    """Return a text with the changes that two others have made to `base`, or None if both changed the same words.

    What `theirs` has added inside a passage that `ours` replaces stays behind the new passage.
    """
    if base == theirs:
        return ours
    own = {(edit.start, edit.stop): edit for edit in text_edits(base, ours)}
    edits = [(edit, True) for edit in own.values()]
    for edit in text_edits(base, theirs):
        same = own.get((edit.start, edit.stop))
        if same is None or (same != edit and not _has_addition(same, edit)):
            edits.append((edit, False))
    parts, at, is_deletion = [], 0, False
    for edit, is_ours in sorted(edits, key=lambda each: (each[0].start, each[0].stop, each[1])):
        text = edit.text
        if edit.start < at and not is_ours and edit.start == edit.stop:
            if not is_deletion and text[-1].isspace():  # It must not stick to the last word of the new passage.
                text = text[-1] + text[:-1]
        elif edit.start < at and (text or not is_deletion):
            return None
        parts += [base[at : edit.start], text]
        if edit.stop > at:
            at, is_deletion = edit.stop, not text
    return "".join(parts) + base[at:]


def _has_addition(ours: TextEdit, theirs: TextEdit) -> bool:
    return theirs.start == theirs.stop and (ours.text.startswith(theirs.text) or ours.text.endswith(theirs.text))


def _changed_lines(old: str, new: str) -> Iterator[tuple[int, str, str]]:
    """Yield the parts between lines that stay: where each begins in the old text, and its old and new content."""
    old_lines, new_lines = old.splitlines(keepends=True), new.splitlines(keepends=True)
    starts = [0, *accumulate(map(len, old_lines))]
    # A blank line or a lone bracket says nothing about which paragraphs belong together.
    kept = [pair for pair in _unique_items(old_lines, new_lines) if any(map(str.isalnum, old_lines[pair[0]]))]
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


# Finds the items that two sequences have in common, in time that grows about as fast as their length.
# A few differences are found exactly, by Myers' algorithm. If there are more, the sequences are cut at runs of items
# that each has only once, as in a patience diff. Without such runs, the search continues from its furthest point.


def common_items(old: Sequence[str], new: Sequence[str], cuts: int = CUTS) -> list[_Pair]:
    """Return the items that stay, in order."""
    if set(old).isdisjoint(new):
        return []
    found, end = _search(old, new, (0, 0))
    if end != (len(old), len(new)) and cuts:
        for length in RUNS:
            if unique := _unique_items(_runs(old, length), _runs(new, length)):
                return _around(old, new, unique, cuts - 1)
    while end[0] < len(old) and end[1] < len(new):
        further, end = _search(old, new, end)
        found += further
    return found


def _unique_items(old: Iterable[Hashable], new: Iterable[Hashable]) -> list[_Pair]:
    """Return as many items as possible that each sequence has once, and that are in the same order in both."""
    there = _places(new)
    pairs = [(place, there[item]) for item, place in _places(old).items() if place >= 0 and there.get(item, -1) >= 0]
    ends: list[int] = []  # for each length of a rising chain, the lowest new index at which one ends
    lengths = []
    for _, place in pairs:
        length = bisect_left(ends, place)
        ends[length : length + 1] = [place]
        lengths.append(length)
    chain: list[_Pair] = []
    for pair, length in zip(reversed(pairs), reversed(lengths), strict=True):
        if length == len(ends) - 1 - len(chain):
            chain.append(pair)
    return chain[::-1]


def _places(items: Iterable[Hashable]) -> dict[Hashable, int]:
    """Return the index of each item; -1 for those that occur more than once."""
    places: dict[Hashable, int] = {}
    for place, item in enumerate(items):
        places[item] = -1 if item in places else place
    return places


def _runs(items: Sequence[str], length: int) -> Iterable[int]:
    """Return a number for the run that begins at each item. Two different runs may have the same, very rarely."""
    return map(hash, zip(*(items[start:] for start in range(length)), strict=False))


def _around(old: Sequence[str], new: Sequence[str], fixed: Sequence[_Pair], cuts: int) -> list[_Pair]:
    """Return these pairs, and the common items between them."""
    found: list[_Pair] = []
    x = y = 0
    for end_x, end_y in (*(pair for pair in fixed if old[pair[0]] == new[pair[1]]), (len(old), len(new))):
        if x < end_x and y < end_y:
            found += [(x + a, y + b) for a, b in common_items(old[x:end_x], new[y:end_y], cuts)]
        found.append((end_x, end_y))
        x, y = end_x + 1, end_y + 1
    return found[:-1]


type _Path = tuple[int, int, int, _Path | None]
"""Where a path ends in both sequences, the number of equal items before that point, and the path before those."""


def _search(old: Sequence[str], new: Sequence[str], start: _Pair) -> tuple[list[_Pair], _Pair]:
    """Return the common items on the path that gets furthest with `DIFFERENCES`, and the point at which it ends."""
    end = len(old), len(new)
    paths = [_follow(old, new, *start, None)]
    for _ in range(DIFFERENCES):
        if any(path[:2] == end for path in paths):
            break
        longer = [_follow(old, new, paths[0][0], paths[0][1] + 1, paths[0])]
        for left, right in zip(paths, [*paths[1:], None], strict=True):
            if right is None or right[0] <= left[0]:
                longer.append(_follow(old, new, left[0] + 1, left[1], left))
            else:
                longer.append(_follow(old, new, right[0], right[1] + 1, right))
        paths = longer
    best = max(paths, key=lambda path: min(path[0], end[0]) + min(path[1], end[1]))
    found: list[_Pair] = []
    step: _Path | None = best
    while step is not None:
        x, y, equal, step = step
        found += [(x - back, y - back) for back in range(1, equal + 1)]
    return found[::-1], (min(best[0], end[0]), min(best[1], end[1]))


def _follow(old: Sequence[str], new: Sequence[str], x: int, y: int, before: _Path | None) -> _Path:
    first = x
    while x < len(old) and y < len(new) and old[x] == new[y]:
        x += 1
        y += 1
    return x, y, x - first, before
