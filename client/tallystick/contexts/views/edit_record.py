"""Records what the function of `Agent.edit_context` reads and writes, to notice edits that are lost."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass
from typing import Final

_REPLACEMENTS: Final = 1000
"""An edit records at most this many."""


@dataclass
class Replacement:
    """A value that an edit has set or removed. `key` is None for a whole root, and a missing value is None."""

    root: str
    key: str | None
    read: Callable[[], object]
    has_read_root: bool
    old: object
    new: object = None


class EditRecord:
    """The record of one call of such a function.

    Attributes:
        opened: by the name of a board, the tasks that have got the status `open`.
        rewritten_roots: those in which the function has replaced a value after it had read them.
        replacements: they are recorded only with `keeps_replacements`, since that reads the old values.
    """

    def __init__(self, *, keeps_replacements: bool = False) -> None:
        self.keeps_replacements = keeps_replacements
        self.replacements: Final[dict[tuple[str, str | None], Replacement]] = {}
        self.read_roots: Final[set[str]] = set()
        self.rewritten_roots: Final[set[str]] = set()
        self.opened: Final[dict[str, set[str]]] = defaultdict(set)
        self.copies: Final[list[tuple[str, object, object]]] = []
        """For each list or dict that the function has got, its root, the value itself, and its earlier content."""
        self.written: Final[list[object]] = []

    def read_new_values(self) -> None:
        """Complete the replacements once the function has returned, since it may clear a root and fill it again."""
        for each in self.replacements.values():
            each.new = each.read()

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


def handed_out[T](root: str, value: T) -> T:
    """Record that the program gets a copy of a value in a root, and return that copy."""
    if (record := RECORD.get()) and isinstance(value, list | dict):
        record.copies.append((root, value, deepcopy(value)))
    return was_read(root, value)


def was_read[T](root: str, value: T) -> T:
    """Record that the program gets some of a root's content, and return that value."""
    if record := RECORD.get():
        record.read_roots.add(root)
    return value


def overwriting(root: str) -> None:
    """Record that the program is about to set a value, which it may have computed from that root."""
    if (record := RECORD.get()) and root in record.read_roots:
        record.rewritten_roots.add(root)


def replacing(root: str, key: str | None, read: Callable[[], object]) -> None:
    """Record that the program is about to replace a value. `read` must not count as a read of the program."""
    overwriting(root)
    if (record := RECORD.get()) is None or not record.keeps_replacements:
        return
    if (root, key) not in record.replacements and len(record.replacements) < _REPLACEMENTS:
        record.replacements[root, key] = Replacement(root, key, read, root in record.read_roots, read())


def _scalars(value: object) -> Iterator[object]:
    left, seen = [value], set()
    for each in left:
        if isinstance(each, str | int | float | bytes):
            yield each
        elif isinstance(each, dict | list | tuple) and id(each) not in seen:  # A changed copy may contain itself.
            seen.add(id(each))
            left += each.values() if isinstance(each, dict) else each
