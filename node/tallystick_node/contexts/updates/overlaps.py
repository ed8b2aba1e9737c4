"""Finds concurrent edits of the same key or text range while updates are merged. Nothing is refused.

- `key`: a key was set by a client that had not seen the newest value of another one.
- `insert`: two clients inserted between the same neighbours. A client that has seen the other's item has it as a
  neighbour.
- `delete`: a value was deleted that another client had replaced, or text around another client's insertion.
- Only the last `window` structs of a document are compared; older ones, or those from before the worker started, are
  not. Every overlap that is reported is real, but not every one is found: a value that was set after a deletion looks
  the same whether its author had seen the deletion or not.
- Without `ElementPositions`, an item whose neighbour is no longer in the window may be in a list or under a key; its
  overlap is called `insert`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from enum import StrEnum
from typing import Final, NamedTuple

from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates.lib0 import Id
from tallystick_node.contexts.updates.positions import ElementPositions, Parent, Position

from .decode import Kind, Struct, Update
from .state_vectors import StateVector

WINDOW: Final = 256
"""Structs of one document with which new ones are compared."""

FOUND: Final = 16
"""Maximum overlaps reported for one update; the first ones are kept."""

_FEW: Final = 32
"""Up to this number, deleted ids are looked up one by one; for more, the window is searched."""

_VALUES: Final = (Kind.ANY, Kind.BINARY, Kind.TYPE, Kind.STRING, Kind.EMBED)


type _Spot = tuple[Parent | None, Id | None, Id | None]
"""Left and right neighbour; the parent if there is none."""


class OverlapKind(StrEnum):
    """Kind of an overlap; see the list above."""

    KEY = "key"
    INSERT = "insert"
    DELETE = "delete"


class EditedElement(NamedTuple):
    """A struct of an edit."""

    number: int
    """Number of the edit in the update log."""
    struct: Struct


class Overlap(NamedTuple):
    """Two edits whose authors had not seen each other's."""

    kind: OverlapKind
    first: EditedElement
    second: EditedElement | None
    """The later edit on this node. None for `delete`, which has no struct."""


class RecentEdits:
    """The last structs of one document."""

    def __init__(self, window: int = WINDOW) -> None:
        self._window = window
        self._touches: deque[EditedElement] = deque()
        self._heads: dict[Position, list[EditedElement]] = {}
        self._keyed: dict[Id, Position] = {}
        self._spots: dict[_Spot, list[EditedElement]] = {}
        self._followers: dict[Id, list[EditedElement]] = {}

    def __len__(self) -> int:
        return len(self._touches)

    def merge(
        self,
        update: Update,
        known: StateVector,
        *,
        number: int,
        author: int | None,
        places: ElementPositions | None = None,
    ) -> list[Overlap]:
        """Compare a validated update, decoded with its structs, with recent edits, and remember it.

        Args:
            update: the merged update.
            known: the state vector before the update.
            number: number of the edit.
            author: writer of the update; None: a diff of many edits, whose deletions are not compared.
            places: positions in the document, after the update.
        """
        found = list(self._of_deletions(update, author)) if author is not None and update.deletes else []
        for struct in update.structs[-self._window :]:
            if struct.kind in _VALUES and struct.clock + struct.length > known.get(struct.writer, 0):
                found.extend(self._add(EditedElement(number, struct), places))
        while len(self._touches) > self._window:
            self._remove(self._touches.popleft())
        return found[:FOUND]

    def _add(self, touch: EditedElement, places: ElementPositions | None) -> Iterator[Overlap]:
        struct = touch.struct
        place = self._key_place(struct, places)
        if place is not None:
            yield from self._add_value(touch, place)
        else:
            yield from self._add_insert(touch)
        if struct.origin is not None:
            self._followers.setdefault(struct.origin, []).append(touch)
        self._touches.append(touch)

    def _key_place(self, struct: Struct, places: ElementPositions | None) -> Position | None:
        if struct.key is not None and struct.parent is not None:
            return Position(struct.parent, struct.key)
        if places is not None:
            place = places.of(Id(struct.writer, struct.clock))
            return place if place is not None and place.key is not None else None
        return None if struct.origin is None else self._keyed.get(struct.origin)

    def _add_value(self, touch: EditedElement, place: Position) -> Iterator[Overlap]:
        struct = touch.struct
        heads = self._heads.get(place, [])
        if any(struct.origin == _id(head) for head in heads):
            heads = []  # its author saw one current value; assume that it also saw the others
        elif heads:
            yield from (Overlap(OverlapKind.KEY, head, touch) for head in heads if head.struct.writer != struct.writer)
        self._heads[place] = [*heads, touch]
        self._keyed[_id(touch)] = place

    def _add_insert(self, touch: EditedElement) -> Iterator[Overlap]:
        struct = touch.struct
        here = self._spots.setdefault((struct.parent, struct.origin, struct.right_origin), [])
        for other in here:
            if other.struct.writer != struct.writer:
                yield Overlap(OverlapKind.INSERT, other, touch)
        here.append(touch)

    def _of_deletions(self, update: Update, author: int | None) -> Iterator[Overlap]:
        rewritten = {struct.origin for struct in update.structs if struct.origin is not None}
        for touch in self._followers_of(update):
            struct = touch.struct
            if struct.writer == author or deletions.contains(update.deletes, struct.writer, struct.clock):
                continue
            if _id(touch) in self._keyed:
                if struct.origin not in rewritten:
                    yield Overlap(OverlapKind.DELETE, touch, None)
            elif struct.right_origin is not None and deletions.contains(update.deletes, *struct.right_origin):
                yield Overlap(OverlapKind.DELETE, touch, None)

    def _followers_of(self, update: Update) -> list[EditedElement]:
        """Return the remembered structs whose origin the update deletes."""
        if deletions.count(update.deletes) <= _FEW:
            ids = (
                Id(writer, clock)
                for writer, ranges in update.deletes.items()
                for one in ranges
                for clock in range(*one)
            )
            return [touch for at in ids for touch in self._followers.get(at, ())]
        return [
            touch
            for touch in self._touches
            if touch.struct.origin is not None and deletions.contains(update.deletes, *touch.struct.origin)
        ]

    def _remove(self, touch: EditedElement) -> None:
        struct = touch.struct
        if struct.origin is not None:
            _drop(self._followers, struct.origin, touch)
        place = self._keyed.pop(_id(touch), None)
        if place is not None:
            _drop(self._heads, place, touch)
        else:
            _drop(self._spots, (struct.parent, struct.origin, struct.right_origin), touch)


def _id(touch: EditedElement) -> Id:
    return Id(touch.struct.writer, touch.struct.clock)


def _drop[Key](index: dict[Key, list[EditedElement]], key: Key, touch: EditedElement) -> None:
    left = [other for other in index.get(key, ()) if other is not touch]
    if left:
        index[key] = left
    else:
        index.pop(key, None)
