"""Three-way merge of JSON documents.

Objects are merged key by key, also if both sides added them, and lists like lines in diff3 (Khanna, Kunal, Pierce: "A
Formal Investigation of Diff3", 2007): a change of one side is taken, and an equal change of both sides is taken once.
Where both sides changed the same part of a list without changing its length, that part is merged item by item.

- Exchanging the sides gives as many conflicts, and the same result if there are none.
- Values are compared as JSON (`diff.same`).
- Common parts of lists are searched up to `ALIGNED_ITEMS` and `ALIGNED_PAIRS`. Above that, everything between the equal
  ends of the lists counts as one change.

A resolver may be async. Its answers are reused when a merge is repeated.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from typing import Final, Literal, TypeAlias, TypeGuard, cast

from tallystick._model.json import JSON, PAYLOAD, pointer
from tallystick.history.diff import canonical, same

ALIGNED_ITEMS: Final = 2000
"""Maximum length of lists, without their equal ends, that are searched for common parts."""

ALIGNED_PAIRS: Final = 20_000
"""Maximum number of pairs of equal items in that search. Lists that repeat a few items would take minutes."""


class MissingType:
    """The type of `NOTHING`, which marks a missing key. It differs from null."""

    def __repr__(self) -> str:
        return "NOTHING"


NOTHING: Final = MissingType()
"""Value of a key that does not exist on one side of a conflict."""

Side: TypeAlias = "JSON | MissingType"


@dataclass(frozen=True, slots=True)
class MergeConflict:
    """Both sides changed the value at `path` (a JSON Pointer into the merged document) in different ways.

    `base`, `ours` and `theirs` are the values there, or `NOTHING`. If `is_piece` is True, `path` is a list, and the
    values are the items of the part of it that has the conflict.
    """

    path: str
    base: Side
    ours: Side
    theirs: Side
    is_piece: bool = False


MergeResolver: TypeAlias = "Literal['ours', 'theirs'] | Callable[[MergeConflict], Side | Awaitable[Side]]"
"""How to resolve a conflict: take one side, or the value that a function returns.

`NOTHING` removes the key. The function may be async, except in the pure `merge`.
"""


@dataclass(frozen=True, slots=True)
class Merged:
    """Result of a merge. Where `conflicts` are left, `value` has ours. With a resolver there are none."""

    value: JSON
    conflicts: tuple[MergeConflict, ...]


def merge(base: JSON, ours: JSON, theirs: JSON, *, resolve: MergeResolver | None = None) -> Merged:
    """Merge the changes of both sides.

    Example:
        >>> merge({"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 1, "b": 3}).value
        {'a': 2, 'b': 3}
        >>> merge({"a": 1}, {"a": 2}, {"a": 3}).conflicts
        (MergeConflict(path='/a', base=1, ours=2, theirs=3, is_piece=False),)
    """
    merger = _Merger(resolve)
    value = merger.value("", base, ours, theirs)
    if isinstance(value, MissingType):
        raise TypeError("a resolver returned NOTHING for the root of the state")
    return Merged(value, tuple(merger.conflicts))


def merge_apart(base: JSON, ours: JSON, theirs: JSON) -> Merged:
    """Merge, but report equal changes as conflicts too: two writers who each take 30 from 100 both arrive at 70."""
    merger = _Merger(None, takes_equal=False)
    return Merged(cast("JSON", merger.value("", base, ours, theirs)), tuple(merger.conflicts))


class _Merger:
    def __init__(self, resolve: MergeResolver | None, *, takes_equal: bool = True) -> None:
        self._resolve, self._takes_equal = resolve, takes_equal
        self.conflicts: list[MergeConflict] = []

    def value(self, path: str, base: Side, ours: Side, theirs: Side) -> Side:
        if _same(base, theirs) or (self._takes_equal and _same(ours, theirs)):
            return ours
        if _same(base, ours):
            return theirs
        if _is_open(ours) and _is_open(theirs) and (_is_open(base) or base is NOTHING):
            return self._object(path, base if _is_open(base) else {}, ours, theirs)
        if isinstance(base, list) and isinstance(ours, list) and isinstance(theirs, list):
            return self._list(path, base, ours, theirs)
        return self._resolve_conflict(MergeConflict(path, base, ours, theirs))

    def _object(self, path: str, base: dict[str, JSON], ours: dict[str, JSON], theirs: dict[str, JSON]) -> JSON:
        merged: dict[str, JSON] = {}
        for key in dict.fromkeys([*ours, *theirs, *base]):
            sides = (side.get(key, NOTHING) if key in side else NOTHING for side in (base, ours, theirs))
            value = self.value(f"{path}{pointer(key)}", *sides)
            if not isinstance(value, MissingType):
                merged[key] = value
        return merged

    def _list(self, path: str, base: list[JSON], ours: list[JSON], theirs: list[JSON]) -> JSON:
        merged: list[JSON] = []
        for piece in _pieces(base, ours, theirs):
            merged += self._piece(path, len(merged), *piece)
        return merged

    def _piece(self, path: str, at: int, base: list[JSON], ours: list[JSON], theirs: list[JSON]) -> list[JSON]:
        if _same(base, theirs) or (self._takes_equal and _same(ours, theirs)):
            return ours
        if _same(base, ours):
            return theirs
        if base and len(base) == len(ours) == len(theirs):
            items = zip(base, ours, theirs, strict=True)
            values = [self.value(f"{path}/{at + index}", *item) for index, item in enumerate(items)]
            return [value for value in values if not isinstance(value, MissingType)]
        settled = self._resolve_conflict(MergeConflict(path, base, ours, theirs, is_piece=True))
        if isinstance(settled, MissingType):
            return []
        if not isinstance(settled, list):
            raise TypeError(f"for a part of the list at {path!r}, a resolver must return a list or NOTHING")
        return settled

    def _resolve_conflict(self, conflict: MergeConflict) -> Side:
        if self._resolve == "theirs":
            return conflict.theirs
        if self._resolve == "ours":
            return conflict.ours
        if self._resolve is None:
            self.conflicts.append(conflict)
            return conflict.ours
        value = self._resolve(conflict)
        if isinstance(value, Awaitable):
            if isinstance(value, Coroutine):
                value.close()
            raise TypeError("this merge can't wait for an async resolver: use `await agent.history.merge(...)`")
        return value


type _Hunk = tuple[int, int, int, int]
"""A difference: start and end in the base, then start and end in the side."""


def _pieces(
    base: list[JSON], ours: list[JSON], theirs: list[JSON]
) -> Iterator[tuple[list[JSON], list[JSON], list[JSON]]]:
    """Cut the lists into corresponding parts, each changed by no side, by one side, or by both.

    Changes of both sides that touch or overlap are in one part. That includes a change that ends where an insertion of
    the other side begins, since their order is not defined.
    """
    changed = (_hunks(base, ours), _hunks(base, theirs))
    sides = (ours, theirs)
    taken = [0, 0]
    at = 0
    shifts = [0, 0]
    while taken[0] < len(changed[0]) or taken[1] < len(changed[1]):
        start = min(changed[side][taken[side]][0] for side in (0, 1) if taken[side] < len(changed[side]))
        yield _matching_parts(base, sides, at, start, shifts, shifts)
        end = start
        ends = list(shifts)
        grew = True
        while grew:  # ends, since each round takes a difference
            grew = False
            for side in (0, 1):
                while taken[side] < len(changed[side]) and changed[side][taken[side]][0] <= end:
                    _, hunk_end, _, side_end = changed[side][taken[side]]
                    end, ends[side] = max(end, hunk_end), side_end - hunk_end
                    taken[side] += 1
                    grew = True
        yield _matching_parts(base, sides, start, end, shifts, ends)
        at, shifts = end, ends
    yield _matching_parts(base, sides, at, len(base), shifts, shifts)


def _matching_parts(
    base: list[JSON], sides: Sequence[list[JSON]], start: int, end: int, before: Sequence[int], after: Sequence[int]
) -> tuple[list[JSON], list[JSON], list[JSON]]:
    """Return a part of the base and the matching parts of both sides, given the index shifts before and after it."""
    ours, theirs = (side[start + before[which] : end + after[which]] for which, side in enumerate(sides))
    return base[start:end], ours, theirs


def _hunks(base: list[JSON], side: list[JSON]) -> list[_Hunk]:
    head, tail = _equal_ends(base, side)
    one, other = base[head : len(base) - tail], side[head : len(side) - tail]
    if not one and not other:
        return []
    if max(len(one), len(other)) > ALIGNED_ITEMS:
        return [(head, head + len(one), head, head + len(other))]
    lines, other_lines = list(map(canonical, one)), list(map(canonical, other))
    counts = Counter(other_lines)
    if sum(counts[line] for line in lines) > ALIGNED_PAIRS:
        return [(head, head + len(one), head, head + len(other))]
    matcher = SequenceMatcher(None, lines, other_lines, autojunk=False)
    return [
        (head + i1, head + i2, head + j1, head + j2) for tag, i1, i2, j1, j2 in matcher.get_opcodes() if tag != "equal"
    ]


def _equal_ends(one: list[JSON], other: list[JSON]) -> tuple[int, int]:
    shorter = min(len(one), len(other))
    head = 0
    while head < shorter and same(one[head], other[head]):
        head += 1
    tail = 0
    while tail < shorter - head and same(one[-1 - tail], other[-1 - tail]):
        tail += 1
    return head, tail


def _same(one: Side, other: Side) -> bool:
    if isinstance(one, MissingType) or isinstance(other, MissingType):
        return one is other
    return same(one, other)


def _is_open(side: Side) -> TypeGuard[dict[str, JSON]]:
    """Return whether a value is an object that is merged key by key, which a payload reference is not."""
    return isinstance(side, dict) and PAYLOAD not in side


type _Function = Callable[[MergeConflict], Side | Awaitable[Side]]
type _Question = tuple[str, bytes, bytes, bytes, bool]


class Resolving:
    """Merges documents with one resolver, which is called once for each conflict, however often a merge is repeated."""

    def __init__(self, resolve: MergeResolver | None) -> None:
        self._resolve = resolve
        self._answers: dict[_Question, Side] = {}

    async def merge(self, base: JSON, ours: JSON, theirs: JSON) -> Merged:
        """Merge the documents like `merge.merge`."""
        resolve = self._resolve
        if not callable(resolve):
            return merge(base, ours, theirs, resolve=resolve)
        found = merge(base, ours, theirs).conflicts
        answers = iter([await self._answer(resolve, conflict) for conflict in found])
        return merge(base, ours, theirs, resolve=lambda _conflict: next(answers))  # in the same order

    async def _answer(self, ask: _Function, conflict: MergeConflict) -> Side:
        question = _question(conflict)
        if question not in self._answers:
            answer = ask(conflict)
            self._answers[question] = await answer if isinstance(answer, Awaitable) else answer
        return self._answers[question]


def _question(conflict: MergeConflict) -> _Question:
    sides = (conflict.base, conflict.ours, conflict.theirs)
    base, ours, theirs = (b"" if isinstance(side, MissingType) else canonical(side) for side in sides)
    return conflict.path, base, ours, theirs, conflict.is_piece
