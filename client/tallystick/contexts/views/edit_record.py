"""Records what the function of `Agent.edit_context` reads and writes, to notice edits that have no effect."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextvars import ContextVar
from copy import deepcopy
from typing import Final, TypeVar

_T = TypeVar("_T")


class EditRecord:
    """The record of one call of such a function.

    Attributes:
        opened: by the name of a board, the tasks that have got the status `open`.
    """

    def __init__(self) -> None:
        self.opened: Final[dict[str, set[str]]] = defaultdict(set)
        self.copies: Final[list[tuple[str, object, object]]] = []
        """For each list or dict that the function has got, its root, the value itself, and its earlier content."""
        self.written: Final[list[object]] = []

    def roots_with_lost_changes(self, result: object) -> list[str]:
        """Return the roots whose copies have got something that the function has neither written nor returned."""
        if not (changed := [each for each in self.copies if each[1] != each[2]]):
            return []
        if not self.written and result is None:
            return sorted({root for root, _, _ in changed})
        used = set(_scalars([self.written, result]))
        gained = ((root, Counter(_scalars(now)) - Counter(_scalars(before))) for root, now, before in changed)
        return sorted({root for root, new in gained if not used.issuperset(new)})


RECORD: Final[ContextVar[EditRecord | None]] = ContextVar("tallystick_edit_record", default=None)


def handed_out(root: str, value: _T) -> _T:
    """Record that the program gets a copy of a value in a root, and return that copy."""
    if (record := RECORD.get()) and isinstance(value, list | dict):
        record.copies.append((root, value, deepcopy(value)))
    return value


def _scalars(value: object) -> Iterator[object]:
    left, seen = [value], set()
    for each in left:
        if isinstance(each, str | int | float | bytes):
            yield each
        elif isinstance(each, dict | list | tuple) and id(each) not in seen:  # A changed copy may contain itself.
            seen.add(id(each))
            left += each.values() if isinstance(each, dict) else each
