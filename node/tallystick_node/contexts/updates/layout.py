"""Order of the elements in a document: the value of each key, and the sequences of lists and texts.

- Built from a complete document, as pycrdt encodes it, by the rules of Yjs (YATA); so every replica has the same order.
- Contains ids, not values. Values are read from pycrdt, in the same order.
- Garbage-collected items and their content have no position.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Iterator
from typing import Final

from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates.lib0 import Id
from tallystick_node.contexts.updates.positions import Parent, Position, in_order

from .decode import Kind, Struct, decode

_EMPTY: Final = (Kind.GC, Kind.DELETED)
"""Kinds without content."""


class Item:
    """A run of consecutive ids.

    Attributes:
        place: its type and key; None: no position.
        struct: the struct of which it is a part.
    """

    __slots__ = (
        "clock", "is_deleted", "kind", "left", "length", "origin", "place", "right", "right_origin", "struct", "writer",
    )  # fmt: skip

    def __init__(self, struct: Struct, *, is_deleted: bool) -> None:
        self.writer, self.clock, self.length, self.kind = struct.writer, struct.clock, struct.length, struct.kind
        self.origin, self.right_origin = struct.origin, struct.right_origin
        self.struct, self.is_deleted = struct, is_deleted or struct.kind in _EMPTY
        self.place: Position | None = None
        self.left: Item | None = None
        self.right: Item | None = None

    @property
    def id(self) -> Id:
        """Return the first id."""
        return Id(self.writer, self.clock)

    @property
    def last_id(self) -> Id:
        """Return the last id."""
        return Id(self.writer, self.clock + self.length - 1)

    @property
    def is_seen(self) -> bool:
        """Whether readers see it: it is neither deleted nor the formatting of a text."""
        return not self.is_deleted and self.kind is not Kind.FORMAT

    def cut(self, clock: int) -> Item:
        """Split the run at a clock; return the second part."""
        rest: Item = Item.__new__(Item)
        rest.writer, rest.clock, rest.kind = self.writer, clock, self.kind
        rest.length, self.length = self.clock + self.length - clock, clock - self.clock
        rest.origin, rest.right_origin = Id(self.writer, clock - 1), self.right_origin
        rest.struct, rest.is_deleted, rest.place = self.struct, self.is_deleted, self.place
        rest.left, rest.right, self.right = self, self.right, rest
        if rest.right is not None:
            rest.right.left = rest
        return rest


class Layout:
    """Layout of one document. Raises Invalid: MALFORMED_UPDATE."""

    def __init__(self, document: bytes) -> None:
        update = decode(document, with_structs=True)
        self._starts: dict[int, list[int]] = {}
        self._items: dict[int, list[Item]] = {}
        self._heads: dict[Position, Item] = {}
        self._indexes: dict[Parent, dict[Item, int]] = {}
        for struct in in_order(update.structs, {}):
            # The last id: of several values of a key only the last counts, and in a sequence all ids share one state.
            is_gone = deletions.contains(update.deletes, struct.writer, struct.clock + struct.length - 1)
            self.add(struct, is_deleted=is_gone)

    def vector(self) -> dict[int, int]:
        """Return the state vector."""
        return {writer: items[-1].clock + items[-1].length for writer, items in self._items.items()}

    def places(self) -> Iterable[Position]:
        """Return the sequences and keys that have items, deleted ones too."""
        return self._heads.keys()

    def content(self, place: Position) -> list[Item]:
        """Return the items of a sequence that are not deleted, formatting too, or the current value of a key."""
        if place.key is None:
            return [item for item in self._all(place) if not item.is_deleted]
        value = self.of_key(place.parent, place.key)
        return [] if value is None else [value]

    def of_key(self, parent: Parent, key: str) -> Item | None:
        """Return the current value of a key, or None."""
        item = self._heads.get(Position(parent, key))
        while item is not None and item.right is not None:
            item = item.right
        return item if item is not None and item.is_seen else None

    def sequence(self, parent: Parent) -> Iterator[Item]:
        """Yield the visible items of a list or text, in order."""
        return (item for item in self._all(Position(parent, None)) if item.is_seen)

    def _all(self, place: Position) -> Iterator[Item]:
        item = self._heads.get(place)
        while item is not None:
            yield item
            item = item.right

    def neighbours(self, first: Id, last: Id) -> tuple[Id | None, Id | None]:
        """Return the ids before and after a run, deleted ones too; None at the ends of its sequence."""
        start, end = self._beginning(first), self._ending(last)
        left, right = start.left if start else None, end.right if end else None
        return left.last_id if left else None, right.id if right else None

    def path(self, at: Id) -> list[str] | None:
        """Return the path of an id, starting with the name of its root; None if it has no position. Ids in texts and
        deleted list elements get the path of their type."""
        steps: list[str] = []
        while True:
            item = self._find(at)
            if item is None or item.place is None:
                return None
            parent, key = item.place
            if key is not None:
                steps.append(key)
            elif item.is_seen and item.kind not in (Kind.STRING, Kind.EMBED):
                steps.append(str(self._index(parent)[item] + at.clock - item.clock))
            if isinstance(parent, str):
                return [parent, *steps[::-1]]
            at = parent

    def _index(self, parent: Parent) -> dict[Item, int]:
        found = self._indexes.get(parent)
        if found is None:
            found = self._indexes[parent] = {}
            index = 0
            for item in self.sequence(parent):
                found[item] = index
                index += item.length
        return found

    # Building the layout.

    def add(self, struct: Struct, *, is_deleted: bool = False) -> Item:
        """Insert the next struct of a writer, whose dependencies are here, and return its item."""
        item = Item(struct, is_deleted=is_deleted)
        left = None if struct.origin is None else self._ending(struct.origin)
        right = None if struct.right_origin is None else self._beginning(struct.right_origin)
        item.place = self._place(struct, left, right)
        self._starts.setdefault(item.writer, []).append(item.clock)
        self._items.setdefault(item.writer, []).append(item)
        if item.place is not None:
            self._insert(item, item.place, self._left_of(item, item.place, left, right))
        return item

    def _place(self, struct: Struct, left: Item | None, right: Item | None) -> Position | None:
        if struct.kind is Kind.GC:
            return None
        if struct.parent is None:
            beside = left or right
            if beside is None or (right is not None and right.place != beside.place):
                return None
            return beside.place
        if isinstance(struct.parent, Id):
            holder = self._find(struct.parent)
            if holder is None or holder.place is None or holder.kind is not Kind.TYPE:
                return None
        return Position(struct.parent, struct.key)

    def _left_of(self, item: Item, place: Position, left: Item | None, right: Item | None) -> Item | None:
        """Return the item after which an item is inserted, among concurrent insertions at the same position."""
        other = left.right if left is not None else self._heads.get(place)
        passed: set[Item] = set()
        conflicting: set[Item] = set()
        while other is not None and other is not right:
            passed.add(other)
            conflicting.add(other)
            if other.origin == item.origin:
                if other.writer < item.writer:
                    left = other
                    conflicting.clear()
                elif other.right_origin == item.right_origin:
                    break
            else:
                before = None if other.origin is None else self._find(other.origin)
                if before is None or before not in passed:
                    break
                if before not in conflicting:
                    left = other
                    conflicting.clear()
            other = other.right
        return left

    def _insert(self, item: Item, place: Position, left: Item | None) -> None:
        if left is not None:
            item.right, left.right = left.right, item
        else:
            item.right = self._heads.get(place)
            self._heads[place] = item
        item.left = left
        if item.right is not None:
            item.right.left = item

    def _find(self, at: Id) -> Item | None:
        number = self._number(at)
        return None if number is None else self._items[at.writer][number]

    def _number(self, at: Id) -> int | None:
        starts = self._starts.get(at.writer)
        if starts is None:
            return None
        number = bisect.bisect_right(starts, at.clock) - 1
        if number < 0 or at.clock >= starts[number] + self._items[at.writer][number].length:
            return None
        return number

    def _beginning(self, at: Id) -> Item | None:
        """Return the item that starts with an id; splits an item if necessary."""
        number = self._number(at)
        if number is None:
            return None
        items = self._items[at.writer]
        if items[number].clock == at.clock:
            return items[number]
        rest = items[number].cut(at.clock)
        self._starts[at.writer].insert(number + 1, at.clock)
        items.insert(number + 1, rest)
        return rest

    def _ending(self, at: Id) -> Item | None:
        """Return the item that ends with an id; splits an item if necessary."""
        self._beginning(Id(at.writer, at.clock + 1))
        return self._find(at)
