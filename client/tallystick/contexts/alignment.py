"""Which elements of a list or text, as an edit's author saw it, are which elements of another document.

An edit is made again only beside, and only on, elements that are known to be the same in both. The start and the end
of a sequence are known too. An index alone is never trusted: others may have inserted or deleted before it.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from tallystick.contexts.edit_changes import Delta, length_of


class _Side(enum.Enum):
    BOTH = enum.auto()
    AUTHOR = enum.auto()  # the author sees it; where it is in the target, if at all, is unknown
    REFUSED = enum.auto()  # the author inserted it by an edit that was refused
    TARGET = enum.auto()  # the author does not see it


class _Run(NamedTuple):
    side: _Side
    length: int


class Span(NamedTuple):
    """Consecutive elements of a sequence."""

    start: int
    length: int


class Alignment:
    """An alignment of one sequence. It is immutable; edits return the next one."""

    def __init__(self, runs: Iterable[_Run], *, is_text: bool) -> None:
        self._is_text = is_text
        self._runs: list[_Run] = []
        for run in runs:
            if self._runs and self._runs[-1].side is run.side:
                self._runs[-1] = _Run(run.side, self._runs[-1].length + run.length)
            elif run.length:
                self._runs.append(run)

    @classmethod
    def of(
        cls, seen: int, there: int, same_seen: Sequence[Span], same_there: Sequence[Span], *, is_text: bool
    ) -> Alignment:
        """Align sequences of these lengths, in which the elements of two lists of spans are the same, in order."""
        runs: list[_Run] = []
        seen_at = there_at = 0
        ours, theirs = list(reversed(same_seen)), list(reversed(same_there))
        while ours and theirs:
            one, other = ours.pop(), theirs.pop()
            length = min(one.length, other.length)
            runs += [_Run(_Side.AUTHOR, one.start - seen_at), _Run(_Side.TARGET, other.start - there_at)]
            runs.append(_Run(_Side.BOTH, length))
            seen_at, there_at = one.start + length, other.start + length
            for spans, span in ((ours, one), (theirs, other)):
                if span.length > length:
                    spans.append(Span(span.start + length, span.length - length))
        return cls([*runs, _Run(_Side.AUTHOR, seen - seen_at), _Run(_Side.TARGET, there - there_at)], is_text=is_text)

    def reapplied(self, delta: Delta) -> tuple[Alignment, list[tuple[int, Any]]] | None:
        """Return the alignment after an edit was made in both, and the edit for the target; None if it has no place.

        The edit for the target is a list of indexes, each with what to insert there, or with the length to delete.
        """
        runs, at, made = list(self._runs), 0, list[tuple[int, Any]]()
        for step in delta:
            if "retain" in step:
                at += step["retain"]
            elif "insert" in step:
                index = self._place(runs, _split(runs, at))
                if index is None:
                    return None
                made.append((_target_length(runs[:index]), step["insert"]))
                runs.insert(index, _Run(_Side.BOTH, length_of(step["insert"])))
                at += runs[index].length
            else:
                first, end = _split(runs, at), _split(runs, at + step["delete"])
                for index in reversed(range(first, end)):
                    if runs[index].side is _Side.BOTH:
                        made.append((_target_length(runs[:index]), runs.pop(index).length))
                    elif runs[index].side is not _Side.TARGET:
                        return None
        return Alignment(runs, is_text=self._is_text), made

    def refused(self, delta: Delta) -> Alignment:
        """Return the alignment after an edit that only its author has."""
        runs, at = list(self._runs), 0
        for step in delta:
            if "retain" in step:
                at += step["retain"]
            elif "insert" in step:
                runs.insert(_split(runs, at), _Run(_Side.REFUSED, length_of(step["insert"])))
                at += length_of(step["insert"])
            else:
                first, end = _split(runs, at), _split(runs, at + step["delete"])
                there = _target_length(runs[first:end])
                runs[first:end] = [_Run(_Side.TARGET, there)]
        return Alignment(runs, is_text=self._is_text)

    def _place(self, runs: list[_Run], index: int) -> int | None:
        """Return before which run to insert what the author inserted before this one, or None if that is unknown."""
        if self._is_text and index and runs[index - 1].side is _Side.REFUSED:
            return None  # it continues refused text
        known = (_Side.BOTH, _Side.AUTHOR)
        left = next((runs[other].side for other in reversed(range(index)) if runs[other].side in known), None)
        right = next((other for other in range(index, len(runs)) if runs[other].side in known), None)
        if left is _Side.BOTH:
            return index
        if right is None or runs[right].side is _Side.BOTH:
            # In the target it goes right before that neighbour; for the author it stays before refused elements.
            between = runs[index:right]
            unseen = [run for run in between if run.side is _Side.TARGET]
            runs[index:right] = [*unseen, *(run for run in between if run.side is _Side.REFUSED)]
            return index + len(unseen)
        return index if left is None else None


def _split(runs: list[_Run], at: int) -> int:
    """Return the index of the run that follows the author's first `at` elements; split a run if necessary."""
    for index, run in enumerate(runs):
        if at == 0:
            return index
        if run.side is _Side.TARGET:
            continue
        if at < run.length:
            runs[index : index + 1] = [_Run(run.side, at), _Run(run.side, run.length - at)]
            return index + 1
        at -= run.length
    return len(runs)


def _target_length(runs: Iterable[_Run]) -> int:
    return sum(run.length for run in runs if run.side in (_Side.BOTH, _Side.TARGET))
