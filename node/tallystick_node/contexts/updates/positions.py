"""Tracks the position of each element of a document (its type and key), and checks what may be stored there.

- An item with a neighbour does not name its own position: it is that of the neighbour. So one `ElementPositions` is
  kept for a document, built from its complete state and updated with each update.
- Content is checked against its position, because pycrdt can hang, holding the GIL, if it reads a list that contains
  text.
- Nested types declare their kind, so content that does not fit is always refused. Roots do not: two replicas may use
  one name for a list and a text before they sync. Such a root is in `clashes`. It may be refused to a client, must be
  accepted from another node, and must not be read as a list.
- Yjs counts UTF-16 units, so characters above U+FFFF, such as emoji, have two ids. If an edit splits such a pair, Yjs
  writes U+FFFD for the rest, but yrs keeps the character and counts wrongly: all later ids of that writer move when the
  document is encoded again. So deletions and neighbours that split a pair are refused; for Yjs clients see
  `split_pairs.py`.
- Memory is proportional to the number of runs of ids, of one writer at one position.
"""

from __future__ import annotations

import bisect
import heapq
from array import array
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from tallystick.errors import Invalid, Reason
from tallystick_node.contexts.limits import UPDATE_DEPTH
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates.decode import Kind, Struct, Update
from tallystick_node.contexts.updates.delete_sets import Deletes
from tallystick_node.contexts.updates.lib0 import Id, malformed
from tallystick_node.contexts.updates.skip_values import too_deep
from tallystick_node.contexts.updates.state_vectors import StateVector

type Parent = str | Id
"""Name of a root, or id of a nested type."""


class Position(NamedTuple):
    """Position in a type: under a key, or in its sequence."""

    parent: Parent
    key: str | None


class Shape(IntEnum):
    """Content of a type's sequence."""

    OPEN = 0
    """A root whose kind does not show yet."""
    LIST = 1
    TEXT = 2
    XML = 3
    NONE = 4
    """A map, which has no sequence."""


_SHAPES: Final = {
    0: Shape.LIST, 1: Shape.NONE, 2: Shape.TEXT, 3: Shape.XML, 4: Shape.XML, 6: Shape.TEXT,
}  # fmt: skip
"""By number of the nested type in Yjs."""

_IMPLIED_KINDS: Final = {
    Kind.STRING: Shape.TEXT, Kind.EMBED: Shape.TEXT, Kind.FORMAT: Shape.TEXT, Kind.ANY: Shape.LIST,
    Kind.BINARY: Shape.LIST, Kind.DOCUMENT: Shape.LIST,
}  # fmt: skip
"""The sequence that content of a kind needs, if it is not under a key. Other kinds fit everywhere."""

_NOWHERE: Final = 0
"""Position of garbage-collected items, and of items that refer to them: yrs replaces these with gaps."""


class _Runs:
    """Positions of one writer's ids, as runs that start at a clock."""

    __slots__ = ("places", "starts")

    def __init__(self) -> None:
        self.starts: list[int] = []
        self.places: list[int] = []

    def add(self, clock: int, place: int) -> None:
        if not self.places or self.places[-1] != place:
            self.starts.append(clock)
            self.places.append(place)

    def cut(self, clock: int) -> None:
        """Remove the runs that start at this clock or later."""
        at = bisect.bisect_left(self.starts, clock)
        del self.starts[at:], self.places[at:]

    def find(self, clock: int) -> int:
        at = bisect.bisect_right(self.starts, clock) - 1
        return self.places[at] if at >= 0 else _NOWHERE


class ElementPositions:
    """Positions of the elements of one document."""

    def __init__(self) -> None:
        self._places: list[Position | None] = [None]
        self._numbers: dict[Position, int] = {}
        self._runs: dict[int, _Runs] = {}
        self._types: dict[Id, tuple[Shape, int]] = {}
        self._roots: dict[str, Shape] = {}
        self._clashes: set[str] = set()
        self._pairs = SurrogatePairs()

    @property
    def clashes(self) -> frozenset[str]:
        """Return the roots that were used both as a list and as a text."""
        return frozenset(self._clashes)

    @property
    def roots(self) -> dict[str, Shape]:
        """Return what the sequences of the roots contain."""
        return dict(self._roots)

    def of(self, at: Id) -> Position | None:
        """Return the position of an id; None if it was garbage-collected or is unknown."""
        runs = self._runs.get(at.writer)
        return None if runs is None else self._places[runs.find(at.clock)]

    def add(self, update: Update, known: StateVector, *, may_clash: bool) -> None:
        """Check and record a validated update without missing dependencies, decoded with its structs.

        Args:
            known: state vector before the update.
            may_clash: accept content that makes a root both a list and a text.

        Raises:
            Invalid: MALFORMED_UPDATE, content does not fit its position or splits a character; TOO_DEEP; TYPE_CLASH.
                Nothing was recorded then.
        """
        self._pairs.check(update, known)
        added: list[Struct] = []
        places, roots, clashes = len(self._places), dict(self._roots), set(self._clashes)
        try:
            for struct in in_order(update.structs, known):
                added.append(struct)
                self._add(struct, known.get(struct.writer, 0), update.deletes)
            if not may_clash:
                self._check_clashes(clashes)
        except Invalid:
            self._take_back(added, known, places)
            self._roots, self._clashes = roots, clashes
            raise
        self._pairs.add(update, known)

    def _check_clashes(self, before: set[str]) -> None:
        for name in sorted(self._clashes - before):
            raise Invalid(f"the root {name!r} would be both a list and a text", reason=Reason.TYPE_CLASH)

    def _take_back(self, added: list[Struct], known: StateVector, places: int) -> None:
        for place in self._places[places:]:
            if place is not None:
                del self._numbers[place]
        del self._places[places:]
        for struct in added:
            runs = self._runs.get(struct.writer)
            if runs is not None:
                runs.cut(known.get(struct.writer, 0))
            if struct.clock >= known.get(struct.writer, 0):
                self._types.pop(Id(struct.writer, struct.clock), None)

    def _add(self, struct: Struct, known: int, deletes: Deletes) -> None:
        number = self._find(struct, known)
        place = self._places[number]
        if place is not None:
            self._check(struct, place)
            if place.key is not None:
                _check_value(struct, max(struct.clock, known), deletes)
            if struct.kind == Kind.TYPE and struct.clock >= known:
                self._add_type(struct, place)
        runs = self._runs.get(struct.writer)
        if runs is None:
            runs = self._runs[struct.writer] = _Runs()
        runs.add(max(struct.clock, known), number)

    def _add_type(self, struct: Struct, place: Position) -> None:
        depth = 1 if isinstance(place.parent, str) else self._types[place.parent][1] + 1
        if depth > UPDATE_DEPTH:
            raise too_deep(UPDATE_DEPTH)
        self._types[Id(struct.writer, struct.clock)] = _SHAPES[struct.type_ref], depth

    def _find(self, struct: Struct, known: int) -> int:
        if struct.kind == Kind.GC:
            return _NOWHERE
        numbers = {self._number_of(to) for to in (struct.origin, struct.right_origin) if to is not None}
        if struct.parent is not None:
            numbers.add(self._number_within(struct.parent, struct.key))
        if struct.clock < known:  # yrs drops the known part, and inserts the rest after it
            numbers.add(self._number_of(Id(struct.writer, known - 1)))
        numbers.discard(_NOWHERE)
        if len(numbers) > 1:
            raise malformed("an item is in two places")
        return numbers.pop() if numbers else _NOWHERE

    def _number_within(self, parent: Parent, key: str | None) -> int:
        if isinstance(parent, Id) and (parent not in self._types or self._number_of(parent) == _NOWHERE):
            return _NOWHERE
        return self._number(Position(parent, key))

    def _number_of(self, at: Id) -> int:
        runs = self._runs.get(at.writer)
        return _NOWHERE if runs is None else runs.find(at.clock)

    def _number(self, place: Position) -> int:
        number = self._numbers.get(place)
        if number is None:
            number = self._numbers[place] = len(self._places)
            self._places.append(place)
        return number

    def _check(self, struct: Struct, place: Position) -> None:
        implied = _IMPLIED_KINDS.get(struct.kind)
        if place.key is not None:
            if implied is Shape.TEXT:
                raise malformed("a key contains a piece of text")
            return
        if isinstance(place.parent, Id):
            shape = self._types[place.parent][0]
            if shape is Shape.NONE or (implied is not None and implied is not shape):
                raise malformed("a nested type contains content that does not fit it")
        elif implied is not None:
            shape = self._roots.setdefault(place.parent, implied)
            if shape is not implied:
                self._clashes.add(place.parent)


def _check_value(struct: Struct, first: int, deletes: Deletes) -> None:
    """Check a value of a key. Yjs writes no others, and pycrdt may read freed memory if it gets one.

    - A value has a left neighbour only: the previous value.
    - If a struct has several values, an undo manager has kept the old ones: all but the last are deleted.
    """
    if struct.right_origin is not None:
        raise malformed("a value of a key has a right neighbour")
    last = struct.clock + struct.length - 1
    if struct.kind == Kind.ANY and first < last and deletions.subtract({struct.writer: ((first, last),)}, deletes):
        raise malformed("a key has two values at once")


def in_order(structs: Iterable[Struct], known: StateVector) -> Iterator[Struct]:
    """Yield the structs that are not completely known, each after those it refers to. No dependency may be missing.

    Raises:
        Invalid: MALFORMED_UPDATE: the structs depend on each other.
    """
    todo: dict[int, list[Struct]] = {}
    for struct in structs:
        if struct.clock + struct.length > known.get(struct.writer, 0):
            todo.setdefault(struct.writer, []).append(struct)
    for own in todo.values():
        own.reverse()  # so that `pop` returns the next one
    reached: dict[int, int] = {}  # only clocks beyond `known`, which may be long
    waiting: dict[int, list[tuple[int, int]]] = {}  # by writer: heap of needed clocks and the writer that needs each
    ready = list(todo)
    while ready:
        writer = ready.pop()
        own = todo[writer]
        while own:
            missing = _missing(own[-1], reached, known)
            if missing is not None:
                heapq.heappush(waiting.setdefault(missing.writer, []), (missing.clock, writer))
                break
            struct = own.pop()
            reached[writer] = struct.clock + struct.length
            yield struct
        heap = waiting.get(writer, [])
        while heap and heap[0][0] < reached.get(writer, 0):
            ready.append(heapq.heappop(heap)[1])
    if any(todo.values()):
        raise malformed("its structs depend on each other in a circle")


def _missing(struct: Struct, reached: StateVector, known: StateVector) -> Id | None:
    for to in (struct.origin, struct.right_origin, struct.parent):
        if isinstance(to, Id) and to.writer != struct.writer:
            held = max(known.get(to.writer, 0), reached.get(to.writer, 0))
            if to.clock >= held:
                return to
    return None


class SurrogatePairs:
    """Second ids of surrogate pairs in one document; four bytes each."""

    def __init__(self) -> None:
        self._halves: dict[int, array[int]] = {}

    def check(self, update: Update, known: StateVector) -> None:
        """Raise Invalid (MALFORMED_UPDATE) if an update, decoded with its structs, splits a pair."""
        fresh = frozenset(update.halves)
        if not fresh and not self._halves:
            return
        for cut in _cuts(update, known):
            if cut in fresh or self._has(cut):
                raise malformed("it splits a surrogate pair")

    def add(self, update: Update, known: StateVector) -> None:
        """Record the pairs of an update that was checked."""
        for writer, clock in update.halves:
            if clock >= known.get(writer, 0):
                bisect.insort(self._halves.setdefault(writer, array("I")), clock)

    def take_split(self, update: Update, known: StateVector) -> set[Id]:
        """Forget and return the recorded pairs that an update, decoded with its structs, splits."""
        split = set(filter(self._has, _cuts(update, known))) if self._halves else set()
        for writer, clock in split:
            self._halves[writer].remove(clock)
        return split

    def _has(self, at: Id) -> bool:
        halves = self._halves.get(at.writer)
        if halves is None:
            return False
        place = bisect.bisect_left(halves, at.clock)
        return place < len(halves) and halves[place] == at.clock


def _cuts(update: Update, known: StateVector) -> Iterator[Id]:
    """Yield the ids before which an update splits the sequence."""
    for struct in update.structs:
        if struct.origin is not None:
            yield Id(struct.origin.writer, struct.origin.clock + 1)
        if struct.right_origin is not None:
            yield struct.right_origin
    for writer, ranges in update.deletes.items():
        for start, end in ranges:
            yield Id(writer, start)
            yield Id(writer, end)
    for writer in update.ranges:
        yield Id(writer, known.get(writer, 0))
