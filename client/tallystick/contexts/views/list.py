"""A list whose concurrent insertions are all kept, in the same order on all replicas.

- Items that two replicas insert at the same index are both kept; those of one replica stay in their order.
- Assigning to an index and moving an item are a deletion and an insertion. If two replicas do that to one item at once,
  the list contains both results, and the nodes record an overlap.
  For items with an identity use a map or a board instead.
- Negative indexes and slices work as in Python.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableSequence
from copy import deepcopy
from typing import overload

from tallystick.contexts.views.edit_record import changing, was_read
from tallystick.contexts.views.kinds import Kind
from tallystick.contexts.views.read_only import read_only
from tallystick.contexts.views.root import DELETED, ListRoot, View, leave_mark, read_list
from tallystick.contexts.views.values import Value, ValueLike, child, normalise, read_value


class ListView(View[ListRoot], MutableSequence[Value]):
    """A root as a list, with the methods of a Python list.

    The lists and dicts that you read can't be changed in place. Assign the item again instead.

    Raises:
        Invalid: `INVALID_VALUE`, `TOO_DEEP` or `TOO_LARGE`: a value that can't be stored; `TYPE_CLASH`: the root has
            another kind.
        IndexError: as in a Python list.
    """

    kind = Kind.LIST

    @overload
    def __getitem__(self, index: int) -> Value: ...
    @overload
    def __getitem__(self, index: slice) -> list[Value]: ...
    def __getitem__(self, index: int | slice) -> Value | list[Value]:
        root = self._root()
        if isinstance(index, slice):
            return self.items()[index]
        return was_read(self._name, read_only(read_value(root[_place(index, len(root))])))

    @overload
    def __setitem__(self, index: int, value: ValueLike) -> None: ...
    @overload
    def __setitem__(self, index: slice, value: Iterable[ValueLike]) -> None: ...
    def __setitem__(self, index: int | slice, value: ValueLike | Iterable[ValueLike]) -> None:
        length = len(self)
        if isinstance(index, slice):
            start, stop = _range(index, length)
            self._splice(start, stop, list(value))  # type: ignore[arg-type]  # by the overloads an iterable
        else:
            place = _place(index, length)
            self._splice(place, place + 1, [value])  # type: ignore[list-item]  # by the overloads a value

    def __delitem__(self, index: int | slice) -> None:
        length = len(self)
        if isinstance(index, slice):
            self._splice(*_range(index, length), [])
        else:
            place = _place(index, length)
            self._splice(place, place + 1, [])

    def __len__(self) -> int:
        return len(self._root())

    def __iter__(self) -> Iterator[Value]:
        return iter(self.items())

    def __contains__(self, value: object) -> bool:
        return value in self.items()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name!r}, {self.items()!r:.200})"

    def items(self) -> list[Value]:
        """Return the content as a Python list."""
        return was_read(self._name, [read_only(each) for each in read_list(self._root())])

    def insert(self, index: int, value: ValueLike) -> None:
        """Insert a value before this index, or at the end if the index is larger than the list."""
        start, _ = _range(slice(index, None), len(self))
        self._splice(start, start, [value])

    def append(self, value: ValueLike) -> None:
        """Add a value at the end."""
        self.extend([value])

    def extend(self, values: Iterable[ValueLike]) -> None:
        """Add all values at the end, in one edit."""
        length = len(self)
        self._splice(length, length, list(values))

    def pop(self, index: int = -1) -> Value:
        """Remove an item and return it. You can change that value."""
        return deepcopy(super().pop(index))

    def move(self, index: int, to: int) -> None:
        """Move an item, in one edit, so that `to` is its new index.

        If two replicas move the same item at once, the list contains it twice, and `Context.overlaps` reports that.
        """
        length = len(self)
        place, target = _place(index, length), _place(to, length)
        if place == target:
            return
        value = deepcopy(self[place])
        changing(self._name, None, lambda: read_list(self._root()), replaces=False)
        with self._edit() as root:
            del root[place]
            root.insert(target, value)

    def clear(self) -> None:
        """Remove all current items, in one edit. Items that are inserted concurrently stay."""
        self._splice(0, len(self), [])

    def _splice(self, start: int, stop: int, values: list[ValueLike]) -> None:
        plain: list[object] = [normalise(value, child(self._path, start + place)) for place, value in enumerate(values)]
        if start == stop and not plain:
            return
        changing(self._name, None, lambda: read_list(self._root()), replaces=start == 0 < stop == len(self))
        with self._edit() as root:
            if start < stop:
                del root[start:stop]
            root[start:start] = plain
            if not plain:
                leave_mark(self._doc, DELETED)


def _place(index: int, length: int) -> int:
    place = index + length if index < 0 else index
    if not 0 <= place < length:
        raise IndexError(f"the list has {length} items, so index {index} does not exist")
    return place


def _range(index: slice, length: int) -> tuple[int, int]:
    if index.step not in (None, 1):
        raise ValueError("a slice with a step cannot be assigned or deleted")
    start, stop, _ = index.indices(length)
    return start, max(start, stop)
