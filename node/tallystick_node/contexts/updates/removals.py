"""Finds overlaps with a removal that the ids of two edits alone don't show: of a task, of words, and of list items.

- Each field of a task is a key of its own, so a new field has no link to a removal of the others. Clients therefore
  leave a deleted key in the reserved root when they remove a whole task, and when they make one without a status. A
  removal overlaps with the fields of other writers that outlive it, and with those that follow it unless their author
  created the task again.
- Two replacements in a text overlap if both deleted the same character.
- Two edits overlap if both deleted the same item of a list, and one or both also inserted into that list. That is how
  an item is moved or replaced, so it is now there twice, or has come back.
- As in `overlaps.py`, only recent edits are compared, so not every overlap is found.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates.decode import Kind, Struct, Update
from tallystick_node.contexts.updates.lib0 import Id
from tallystick_node.contexts.updates.overlaps import WINDOW, EditedElement, Overlap, OverlapKind
from tallystick_node.contexts.updates.positions import ElementPositions, Position
from tallystick_node.contexts.updates.state_vectors import StateVector

RESERVED: Final = "tallystick"
"""The root in which clients keep their own records."""
_REMOVED: Final = "removed"
_ADDED: Final = "added"
_RESTORED: Final = "restored"
_STATUS: Final = "status"
_ITEMS: Final = (Kind.ANY, Kind.BINARY, Kind.TYPE)
_PARTS: Final = 64
"""An edit is compared by this many inserted runs, and only if it has at most as many deleted ranges."""
NO_STRUCT: Final = Struct(0, 0, 0, Kind.GC, None, None, None, None, (0, 0), -1)
"""Stands for the struct of an earlier edit that has only deleted."""

type _Task = tuple[str, str]
"""Name of a board, and of a task on it."""


class _Field(NamedTuple):
    task: _Task
    name: str
    edited: EditedElement


class RecentTasks:
    """The last fields and removals of tasks in one document."""

    def __init__(self) -> None:
        self._places: dict[Id, Position] = {}  # of recent values of keys, which later ones name only as their origin
        self._fields: dict[Id, _Field] = {}  # those that no update has deleted
        self._ids: dict[tuple[_Task, str], Id] = {}  # the newest of these for each task and name
        self._removals: dict[_Task, EditedElement] = {}  # of tasks that have not come back

    def is_reserved(self, struct: Struct) -> bool:
        """Return whether a recent struct is known to be in the reserved root."""
        place = self._places.get(_id(struct))
        return (struct.parent if place is None else place.parent) == RESERVED

    def merge(
        self, update: Update, known: StateVector, *, number: int, places: ElementPositions | None
    ) -> list[Overlap]:
        """Compare an update with recent edits, and remember it. The arguments are those of `RecentEdits.merge`."""
        self._drop_deleted(update)
        fields: list[_Field] = []
        removed: dict[_Task, EditedElement] = {}
        for struct in update.structs[-WINDOW:]:
            is_new = struct.clock + struct.length > known.get(struct.writer, 0)
            if not is_new or (found := self._key_of(struct, places)) is None:
                continue
            (root, key), edited = found, EditedElement(number, struct)
            first, slash, rest = key.partition("/")
            if root != RESERVED:
                fields += [_Field((root, first), rest, edited)] if slash else []
            elif first == _REMOVED:
                removed[_task_in(rest)] = edited
            elif first == _ADDED:
                fields.append(_Field(_task_in(rest), "", edited))
            elif first == _RESTORED:
                self._removals.clear()
        overlaps = [overlap for task, mark in removed.items() for overlap in self._on_removal(task, mark)]
        return overlaps + list(self._on_fields(fields, update))

    def _key_of(self, struct: Struct, places: ElementPositions | None) -> tuple[str, str] | None:
        """Return the root and the key of a struct, if it is a value in a root and that is known."""
        if struct.parent is not None:
            place: Position | None = Position(struct.parent, struct.key)
        elif places is not None:
            place = places.of(_id(struct))
        else:
            place = None if struct.origin is None else self._places.get(struct.origin)
        if place is None or place.key is None or not isinstance(place.parent, str):
            return None
        _remember(self._places, Id(struct.writer, struct.clock + struct.length - 1), place)
        return place.parent, place.key

    def _drop_deleted(self, update: Update) -> None:
        if deletions.count(update.deletes) < len(self._fields):
            ranges = ((writer, one) for writer, some in update.deletes.items() for one in some)
            ids = [at for writer, one in ranges for clock in range(*one) if (at := Id(writer, clock)) in self._fields]
        else:
            ids = [at for at in self._fields if deletions.contains(update.deletes, *at)]
        for at in ids:
            del self._fields[at]

    def _on_removal(self, task: _Task, mark: EditedElement) -> Iterator[Overlap]:
        left = [field.edited for field in self._fields.values() if field.task == task]
        others = [edited for edited in left if edited.struct.writer != mark.struct.writer]
        if others:
            yield Overlap(OverlapKind.DELETE, others[-1], None)
        else:
            _remember(self._removals, task, mark)

    def _on_fields(self, fields: list[_Field], update: Update) -> Iterator[Overlap]:
        for field in fields:
            if (mark := self._removals.get(field.task)) is not None and _creates_task(field, mark, update):
                del self._removals[field.task]
        for field in fields:
            struct = field.edited.struct
            if struct.kind is Kind.DELETED or deletions.contains(update.deletes, *_id(struct)):
                continue
            self._add(field)
            if (mark := self._removals.pop(field.task, None)) is not None:
                yield Overlap(OverlapKind.DELETE, mark, field.edited)

    def _add(self, field: _Field) -> None:
        """Remember a field. Of two concurrent values, merging has deleted the lower writer's without an update."""
        struct = field.edited.struct
        other = self._ids.pop((field.task, field.name), None)
        if other is not None and other in self._fields:
            field = max(self._fields.pop(other), field, key=lambda each: each.edited.struct.writer)
            struct = field.edited.struct
        _remember(self._ids, (field.task, field.name), _id(struct))
        _remember(self._fields, _id(struct), field)


def _creates_task(field: _Field, mark: EditedElement, update: Update) -> bool:
    """Return whether the author of a field knew of the task's removal, or did not know the task."""
    struct = field.edited.struct
    if struct.writer == mark.struct.writer:
        return struct.clock > mark.struct.clock
    if field.name != _STATUS:
        return not field.name
    # To replace the status, its author must still have had it. The diff of a node has all deletions and shows nothing.
    is_replacing = struct.origin is not None and deletions.contains(update.deletes, *struct.origin)
    return not is_replacing or deletions.contains(update.deletes, *_id(mark.struct))


class RecentReplacements:
    """The last insertions into texts of one document that directly follow characters which the same edit deleted."""

    def __init__(self) -> None:
        self._recent: deque[tuple[EditedElement, Id, int]] = deque(maxlen=WINDOW)  # with origin and first deleted clock

    def merge(self, update: Update, known: StateVector, *, number: int) -> Iterator[Overlap]:
        """Yield replacements that end inside an earlier one. `RecentEdits` finds those that end with or after it."""
        for struct in update.structs[-WINDOW:] if update.deletes else ():
            origin = struct.origin
            if struct.kind is not Kind.STRING or origin is None or struct.clock < known.get(struct.writer, 0):
                continue
            if not deletions.contains(update.deletes, *origin):
                continue
            edited = EditedElement(number, struct)
            for other, end, start in self._recent:
                is_inside = end.writer == origin.writer and start <= origin.clock < end.clock
                if is_inside and other.struct.writer != struct.writer and not deletions.contains(update.deletes, *end):
                    yield Overlap(OverlapKind.INSERT, other, edited)
            start = next(first for first, stop in update.deletes[origin.writer] if origin.clock < stop)
            self._recent.append((edited, origin, start))


class _Deletion(NamedTuple):
    number: int
    author: int
    deletes: deletions.Deletes
    inserted: list[Struct]

    def insertion(self, places: ElementPositions, place: Position) -> EditedElement | None:
        return next((EditedElement(self.number, each) for each in self.inserted if places.of(_id(each)) == place), None)


class RecentMoves:
    """The last edits of one document that have deleted something."""

    def __init__(self) -> None:
        self._recent: deque[_Deletion] = deque(maxlen=WINDOW // 4)

    def merge(
        self,
        update: Update,
        found: list[Overlap],
        *,
        number: int,
        author: int,
        places: Callable[[], ElementPositions | None],
    ) -> Iterator[Overlap]:
        """Compare one edit with recent ones, and remember it. It must not be a diff, which repeats old deletions.

        Args:
            found: the edit's other overlaps, which are not reported again.
        """
        if not 0 < sum(map(len, update.deletes.values())) <= _PARTS:
            return
        inserted = [each for each in update.structs if each.kind in _ITEMS and each.key is None][:_PARTS]
        own = _Deletion(number, author, update.deletes, inserted)
        for other in self._recent:
            if other.author == author or not (inserted or other.inserted) or not (both := _in_both(own, other)):
                continue
            if (known := places()) is None:
                break
            reported = {known.of(_id(each.first.struct)) for each in found if each.first.number == other.number}
            for place in dict.fromkeys(map(known.of, both)):
                if place is None or place.key is not None or place in reported:
                    continue
                first, second = (edit.insertion(known, place) for edit in (other, own))
                if first or second:
                    kind = OverlapKind.INSERT if first and second else OverlapKind.DELETE
                    yield Overlap(kind, first or EditedElement(other.number, NO_STRUCT), second)
        self._recent.append(own)


def _in_both(one: _Deletion, other: _Deletion) -> list[Id]:
    """Return the first id of each range that both edits have deleted."""
    return [
        Id(writer, start)
        for writer in sorted(one.deletes.keys() & other.deletes.keys())
        for mine, theirs in ((one.deletes, other.deletes), (other.deletes, one.deletes))
        for start, _ in mine[writer]
        if deletions.contains(theirs, writer, start)
    ]


def _task_in(path: str) -> _Task:
    root, _, task = path.rpartition("/")
    return root, task


def _id(struct: Struct) -> Id:
    return Id(struct.writer, struct.clock)


def _remember[Key, Value](recent: dict[Key, Value], key: Key, value: Value) -> None:
    recent[key] = value
    if len(recent) > WINDOW:
        del recent[next(iter(recent))]
