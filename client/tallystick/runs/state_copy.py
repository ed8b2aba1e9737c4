"""Copy a JSON state for a step, and find what the step has changed in the copy, without a Python loop over all of it.

- Each step gets new objects and lists, except for the items of a long list or object. The copy of such an item is
  handed to the next step too, if the stored item is still the same object and the copy still equals it.
- Long lists are compared by `==`, which runs in C. Since `True == 1 == 1.0`, those with numbers are also compared as
  JSON text.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import compress, count
from operator import is_not, ne
from typing import Any, Final, TypeAlias, cast

import orjson

from tallystick._model.json import JSON
from tallystick.runs.values import to_json

LONG: Final = 32
"""Number of items or members from which a list or an object counts as long."""

_NUMBERS: Final = frozenset({bool, int, float})
_NO_COMPARISON: Final = (TypeError, ValueError)
"""Raised for bytes in JSON text, and by objects such as arrays, whose `!=` gives no truth value."""

_Path: TypeAlias = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class CopiedItems:
    """The items of a long list, or the values of a long object, and a copy of each."""

    stored: list[JSON]
    copies: list[JSON]
    has_numbers: bool


SpareCopies: TypeAlias = dict[_Path, CopiedItems]
"""The copies that the last step of a run has left, by the path of their list or object."""


class StateCopy:
    """A copy of a state, in `value`. The stored state is never changed.

    Args:
        spare: copies to use again. They are taken out, and put back only by `finish`, since the function of an attempt
            that was given up may still be changing them.
    """

    def __init__(self, stored: JSON, spare: SpareCopies) -> None:
        self._stored = stored
        self._spare = spare
        self._copied: SpareCopies = {}
        self._without_numbers: set[int] = set()
        self._saw_number = False
        self.value: Final = self._copy(stored, ())
        spare.clear()

    def finish(self) -> JSON:
        """Do the same as `to_json(self.value)`, but return the stored objects for the parts that are unchanged."""
        after = self._to_json(self.value, self._stored)
        self._spare.update(self._copied)
        return after

    def _copy(self, stored: JSON, path: _Path) -> JSON:
        if isinstance(stored, dict):
            if len(stored) < LONG:
                return {key: self._copy(item, (*path, key)) for key, item in stored.items()}
            return dict(zip(stored, self._copy_items([*stored.values()], path, id(stored)), strict=True))
        if isinstance(stored, list):
            if len(stored) < LONG:
                return [self._copy(item, (*path, index)) for index, item in enumerate(stored)]
            return self._copy_items(stored, path, id(stored)).copy()
        return stored

    def _copy_items(self, stored: list[JSON], path: _Path, owner: int) -> list[JSON]:
        last = self._spare.get(path) or CopiedItems([], [], has_numbers=False)
        self._saw_number = last.has_numbers
        kept = next(compress(count(), map(is_not, stored, last.stored)), min(len(stored), len(last.stored)))
        moved = dict(zip(map(id, last.stored[kept:]), last.copies[kept:], strict=True))
        copies = last.copies[:kept]
        copies += [moved.pop(id(item)) if id(item) in moved else self._new_copy(item) for item in stored[kept:]]
        try:
            spoiled: Sequence[int] = () if copies == stored else _differing(copies, stored)
        except _NO_COMPARISON:
            spoiled = range(len(stored))
        for index in spoiled:  # by a step whose change was not stored, or by code that has kept a reference
            copies[index] = self._new_copy(stored[index])
        self._copied[path] = CopiedItems(stored, copies, self._saw_number)
        if not self._saw_number:
            self._without_numbers.add(owner)
        return copies

    def _new_copy(self, stored: Any) -> Any:
        kind = type(stored)
        if kind is dict:
            return {key: item if type(item) is str else self._new_copy(item) for key, item in stored.items()}
        if kind is list:
            return [*map(self._new_copy, stored)]
        if kind in _NUMBERS:
            self._saw_number = True
        return stored

    def _to_json(self, value: Any, stored: JSON) -> JSON:
        if value is stored:
            return cast("JSON", stored)
        if type(value) is list and type(stored) is list:
            return self._items_to_json(value, stored, id(stored))
        if type(value) is not dict or type(stored) is not dict or not set(map(type, value)) <= {str}:
            return to_json(value)
        if len(value) < LONG:
            return {key: self._to_json(item, stored.get(key)) for key, item in value.items()}
        items = self._items_to_json([*value.values()], [*map(stored.get, value)], id(stored))
        return dict(zip(value, items, strict=True))

    def _items_to_json(self, items: list[Any], stored: list[JSON], owner: int) -> list[JSON]:
        compared = None
        if len(stored) >= LONG:
            with suppress(*_NO_COMPARISON):
                compared = _compared(items, stored, has_numbers=owner not in self._without_numbers)
        after, changed = compared or (stored[: len(items)], range(min(len(items), len(stored))))
        for index in changed:
            after[index] = self._to_json(items[index], after[index])
        after += cast("list[JSON]", to_json(items[len(after) :]))
        return after


def _compared(items: list[Any], stored: list[JSON], *, has_numbers: bool) -> tuple[list[JSON], Sequence[int]]:
    """Return the stored items that stand where the first `items` are now, and the indexes at which they may differ."""
    changed = [] if items[: len(stored)] == stored else _differing(items, stored)
    if len(changed) > 1:
        with suppress(ValueError):  # if the first changed item was further back, those before it have been dropped
            stored = stored[: changed[0]] + stored[stored.index(items[changed[0]], changed[0]) :]
            changed = _differing(items, stored)
    stored = stored[: len(items)]
    if has_numbers:
        unchanged = items[: len(stored)]
        for index in changed:
            unchanged[index] = stored[index]
        if orjson.dumps(unchanged) != orjson.dumps(stored):
            return stored, range(len(stored))
    return stored, changed


def _differing(one: Sequence[object], other: Sequence[object]) -> list[int]:
    return [*compress(count(), map(ne, one, other))]
