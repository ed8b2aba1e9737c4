"""Gives the content of a document new ids, without its deleted items, and converts later updates to these ids.

- The content gets consecutive ids of `BASE_WRITER`, in an order that depends only on the content.
- A later item keeps its writer and its content. Its clock counts from the writer's last one in the document.
- It is inserted between its nearest neighbours that have a new id: of the content, or earlier ones of its writer.
- So the result for an id depends only on the document and on the writer's ids before it. Nodes agree on it, however
  the edits were grouped into updates, and whichever deletions and edits of other writers they have seen.
"""

from __future__ import annotations

import bisect
import hashlib
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Final, NamedTuple

from tallystick_node.contexts.limits import BASE_WRITER
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates.decode import Kind, Struct, Update
from tallystick_node.contexts.updates.encode import Content, content_of, encode_struct, encode_update
from tallystick_node.contexts.updates.layout import Item, Layout
from tallystick_node.contexts.updates.lib0 import Id
from tallystick_node.contexts.updates.positions import Parent, Position, in_order

_JOINED: Final = (Kind.STRING, Kind.ANY)
"""Kinds whose neighbours in a sequence become one struct."""

_LEFT: Final[Callable[[Item], Item | None]] = attrgetter("left")
_RIGHT: Final[Callable[[Item], Item | None]] = attrgetter("right")


class _Run(NamedTuple):
    """Consecutive ids of the content: the first one, their number, and the clock that the first one gets."""

    writer: int
    clock: int
    length: int
    new_clock: int


class Renumbering:
    """New ids for one document, which pycrdt has encoded. Raises Invalid: MALFORMED_UPDATE.

    Attributes:
        digest: equal for two encodings of a document if they give each id the same new one.
    """

    def __init__(self, document: bytes) -> None:
        self._document = document
        self._layout = Layout(document)
        self._sealed = self._layout.vector()
        self._reached: dict[int, int] = {}
        self._dropped: dict[int, list[tuple[int, int]]] = defaultdict(list)  # later ids that have no place
        self._content = list(_content_in_order(self._layout))
        self._runs = sorted(_runs_of(item for _, items in self._content for item in items))
        self.digest = hashlib.sha256(repr([tuple(run) for run in self._runs]).encode()).digest()[:16]

    def base(self) -> bytes:
        """Return the content under its new ids, as one update. Call it before `convert`, which splits items."""
        structs: list[bytes] = []
        for place, items in self._content:
            new_place, left = self._new_place(place), None
            for kind, group in itertools.groupby(items, key=attrgetter("kind")):
                for some in [list(group)] if kind in _JOINED else ([item] for item in group):
                    parts = [content_of(self._document, item.struct, item.clock, item.length) for item in some]
                    joined = Content(kind, sum(part.length for part in parts), b"".join(part.data for part in parts))
                    structs.append(encode_struct(joined, left, None, new_place))
                    left = self._new_id(some[-1].last_id)
        return encode_update(Id(BASE_WRITER, 0), structs, {})

    def vector_for(self, writer: int) -> dict[int, int]:
        """Return the state vector that updates of a writer may depend on: the document, and its converted updates."""
        return self._sealed | ({writer: self._reached[writer]} if writer in self._reached else {})

    def convert(self, data: bytes, update: Update, writer: int) -> bytes:
        """Return an update under the new ids, without the structs that are known.

        Args:
            update: `data` with its structs, validated against `vector_for`: it lacks nothing, and only `writer` adds.
        """
        known = self.vector_for(writer)
        start = known.get(writer, 0)
        structs = [self._convert_struct(data, struct, start) for struct in in_order(update.structs, known)]
        first = Id(writer, start - self._sealed.get(writer, 0))
        deletes = defaultdict[int, list[tuple[int, int]]](list)
        for owner, ranges in update.deletes.items():
            for new, length in (found for some in ranges for found in self._new_ranges(owner, *some)):
                deletes[new.writer].append((new.clock, new.clock + length))
        return encode_update(first, structs, {owner: deletions.normalize(some) for owner, some in deletes.items()})

    def _convert_struct(self, data: bytes, struct: Struct, start: int) -> bytes:
        writer, clock, end = struct.writer, max(struct.clock, start), struct.clock + struct.length
        content = content_of(data, struct, clock, end - clock)
        if clock > struct.clock:
            struct = struct._replace(clock=clock, length=end - clock, origin=Id(writer, clock - 1), parent=None)
        item = self._layout.add(struct)
        self._reached[writer] = end
        place = self._new_place(item.place) if item.place is not None else None
        is_replaced = place is not None and place.key is not None and any(self._neighbours(item, _RIGHT))
        if place is None or is_replaced:
            self._dropped[writer].append((clock, end))
            return encode_struct(Content(Kind.GC, content.length), None, None)
        left = next(filter(None, (self._new_id(other.last_id) for other in self._neighbours(item, _LEFT))), None)
        right = next(filter(None, (self._new_id(other.id) for other in self._neighbours(item, _RIGHT))), None)
        return encode_struct(content, left, right, place)

    def _neighbours(self, item: Item, step: Callable[[Item], Item | None]) -> Iterator[Item]:
        """Yield the items on one side, nearest first, but not the later ones of other writers."""
        other = step(item)
        while other is not None:
            if other.writer == item.writer or other.clock < self._sealed.get(other.writer, 0):
                yield other
            other = step(other)

    def _new_place(self, place: Position) -> Position | None:
        parent = place.parent if isinstance(place.parent, str) else self._new_id(place.parent)
        return None if parent is None else Position(parent, place.key)

    def _new_id(self, at: Id) -> Id | None:
        if deletions.contains(self._dropped, *at):
            return None
        return next((new for new, _ in self._new_ranges(at.writer, at.clock, at.clock + 1)), None)

    def _new_ranges(self, writer: int, start: int, end: int) -> Iterator[tuple[Id, int]]:
        """Yield the new ids of a range of clocks, as first id and length."""
        sealed = self._sealed.get(writer, 0)
        if end > sealed:
            yield Id(writer, max(start - sealed, 0)), end - max(start, sealed)
        first = max(bisect.bisect_left(self._runs, (writer, start)) - 1, 0)
        for run in self._runs[first : bisect.bisect_left(self._runs, (writer, end))]:
            low, high = max(start, run.clock), min(end, run.clock + run.length)
            if run.writer == writer and low < high:
                yield Id(BASE_WRITER, run.new_clock + low - run.clock), high - low


def _content_in_order(layout: Layout) -> Iterator[tuple[Position, list[Item]]]:
    """Yield the sequences and keys with their items that are not deleted, each after the item of its type."""
    places: dict[Parent, list[Position]] = defaultdict(list)
    for place in layout.places():
        places[place.parent].append(place)
    parents: deque[Parent] = deque(sorted(parent for parent in places if isinstance(parent, str)))
    while parents:
        for place in sorted(places[parents.popleft()], key=lambda place: (place.key is not None, place.key)):
            items = layout.content(place)
            parents.extend(item.id for item in items if item.kind is Kind.TYPE)
            yield place, items


def _runs_of(items: Iterable[Item]) -> list[_Run]:
    """Number the items. Consecutive ids are joined, since two encodings may split them at different clocks."""
    runs: list[_Run] = []
    clock = 0
    for item in items:
        if runs and (runs[-1].writer, runs[-1].clock + runs[-1].length) == item.id:
            runs[-1] = runs[-1]._replace(length=runs[-1].length + item.length)
        else:
            runs.append(_Run(item.writer, item.clock, item.length, clock))
        clock += item.length
    return runs
