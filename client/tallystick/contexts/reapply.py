"""Makes edits again in another document, when their updates can't be merged.

An update refers to ids of earlier items. If those will never exist, because an earlier update was refused or the
document has a new generation, the update is useless. Its changes are made again where their meaning is certain:

- A key is set by its name. It is deleted only if it still has the value that the author saw. A counter gets the amount.
- Lists and texts are changed only where `Alignment` knows the place.
- Nested types are changed only if their whole root is as the author saw it.

An edit is made as a whole or not at all. All other edits are handed back to the program.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import pycrdt
from msgspec import Struct

from tallystick.contexts.edit_changes import (
    SCRATCH,
    Content,
    Delta,
    EditChanges,
    Step,
    changes_of_updates,
    document_of,
    length_of,
    root_content,
)
from tallystick.contexts.lib0 import read_state_vector, write_uint
from tallystick.contexts.store import Row
from tallystick.contexts.typed_document import Document, SharedType, convert_panics
from tallystick.contexts.views.kinds import RESERVED, Kind, counter_value, root_key
from tallystick.contexts.views.root import get_or_absent, kinds_in, reserved_root
from tallystick.errors import Invalid, Reason, TallystickError

Action = Callable[[Document], None]

_SEALED: Final = "sealed"
_RENUMBERED: Final = "sealed_ids"
"""Keys of the reserved root: the previous generation's state vector, and a mark that late edits keep their writer."""


class PendingEdit(Struct):
    """A local edit that the new document does not have.

    Attributes:
        error: why it is handed back; None while it may be made again.
        may_be_stored: a node may have accepted it, so making it again could double it.
        actions: make it in the new document; filled in by `Reapplier`.
        was_merged: the stored document contains it already, so `changes` may lack its deletions.
    """

    row: Row
    changes: EditChanges
    error: TallystickError | None = None
    may_be_stored: bool = False
    actions: Sequence[Action] = ()
    was_merged: bool = False


class Roots(NamedTuple):
    """Types and recorded kinds of the roots of the document that edits were made on, by name."""

    types: Mapping[str, type[SharedType]]
    kinds: Mapping[str, Kind]


class Reapplier:
    """Decides which edits are made again, in their order. It changes no document.

    Args:
        before: document that the first edit was made on.
        target: the new document.
        converted_writer: writer id whose late edits are in both, since a node converted them; 0: none.

    Raises:
        Corrupt: pycrdt can't apply a document.
    """

    def __init__(self, before: bytes, target: bytes, roots: Roots, converted_writer: int = 0) -> None:
        self._updates, self._roots, self._converted_writer = (before, target), roots, converted_writer
        self._before, self._target = (document_of((update,), roots.types) for update in self._updates)
        self._target_kinds = kinds_in(self._target)
        self._contents: dict[str, tuple[Content, Content]] = {}
        self._alignments: dict[str, Alignment] = {}
        self._is_same: dict[str, bool] = {}
        self._keys: dict[tuple[str, str], bool] = {}  # whether the last edit of a key was made again
        self._sums: dict[tuple[str, str], object] = {}  # slots of counters, as the author has them

    def decide(self, edit: PendingEdit, otherwise: TallystickError) -> None:
        """Give the next edit its actions, or else an error; `otherwise` if the edit has no certain place."""
        steps = edit.changes.steps
        error = edit.error or next(filter(None, map(self._clash, steps)), None)
        planned = [self._plan(step) for step in steps] if error is None else []
        if error is not None or None in planned or not edit.changes.is_known:
            edit.error = error or otherwise
            for step in steps:
                self._record_refused(step)
        else:
            edit.actions = [action for found in planned if found is not None for action in found[0]]
            for step, found in zip(steps, planned, strict=True):
                self._record_made(step, found[1] if found is not None else None)
        for step in steps:
            self._sums.update(((step.root, key), new) for key, (_, new) in step.keys.items() if self._is_counter(step))

    def _clash(self, step: Step) -> TallystickError | None:
        ours, theirs = self._roots.kinds.get(step.root), self._target_kinds.get(step.root)
        is_list = self._roots.types[step.root] is pycrdt.Array
        if (ours and theirs and ours is not theirs) or (is_list and self._target.holds_characters(step.root)):
            return Invalid(f"another replica gave the root {step.root!r} another kind", reason=Reason.TYPE_CLASH)
        return None

    def _plan(self, step: Step) -> tuple[list[Action], Alignment | None] | None:
        """Return the actions of a step, and the alignment of its root after them; None if it has no certain place."""
        if not step.is_plain or (step.path and not self._is_unchanged(step.root)):
            return None
        actions: list[Action] = []
        kind = self._roots.kinds.get(step.root)
        if kind is not None and step.root not in self._target_kinds:  # a refused edit may have been the first
            actions.append(partial(_record_kind, step.root, kind))
        if step.keys:
            keys = self._plan_keys(step)
            return None if keys is None else ([*actions, keys], None)
        if step.path:
            return [*actions, partial(_splice, step, _as_it_is(step))], None
        found = self._alignment(step.root).reapplied(step.delta)
        return None if found is None else ([*actions, partial(_splice, step, found[1])], found[0])

    def _plan_keys(self, step: Step) -> Action | None:
        if step.path:
            return partial(_set_keys, step, step.keys)
        keys: dict[str, tuple[bool, object]] = {}
        amounts: list[Any] = []
        for key, (is_set, new) in step.keys.items():
            was_made = self._keys.get((step.root, key))
            if is_set and self._is_counter(step):
                old = self._sums.get((step.root, key), self._values(step.root, key)[0])
                amounts += [counter_value((new,)), -counter_value((old,))]
            elif is_set or was_made:
                keys[key] = (is_set, new)
            elif was_made is not None:  # it deletes the value of a refused edit
                return None
            elif (values := self._values(step.root, key))[0] == values[1]:  # else another value has replaced it
                keys[key] = (False, None)
        return partial(_set_keys, step, keys, amounts=amounts)

    def _record_made(self, step: Step, alignment: Alignment | None) -> None:
        if alignment is not None:
            self._alignments[step.root] = alignment
        if not step.path:
            self._keys.update(((step.root, key), True) for key, (is_set, _) in step.keys.items() if is_set)

    def _record_refused(self, step: Step) -> None:
        if step.delta and not step.path:
            self._alignments[step.root] = self._alignment(step.root).refused(step.delta)
        self._is_same[step.root] = False
        keys = step.path[:1] or [key for key, (is_set, _) in step.keys.items() if is_set]
        self._keys.update(((step.root, str(key)), False) for key in keys)

    def _is_counter(self, step: Step) -> bool:
        return not step.path and self._roots.kinds.get(step.root) is Kind.COUNTER

    def _content(self, root: str) -> tuple[Content, Content]:
        if root not in self._contents:
            with convert_panics():
                self._contents[root] = root_content(self._before, root), root_content(self._target, root)
        return self._contents[root]

    def _values(self, root: str, key: str) -> list[object]:
        return [content.get(key, ...) if isinstance(content, dict) else ... for content in self._content(root)]

    def _is_unchanged(self, root: str) -> bool:
        """Return whether a root is the same in both documents, up to the current edit."""
        if root not in self._is_same:
            seen, there = self._content(root)
            self._is_same[root] = seen == there
        return self._is_same[root]

    def _alignment(self, root: str) -> Alignment:
        if root not in self._alignments:
            seen, there = self._content(root)
            whole = [Span(0, len(seen))]
            same = (whole, whole) if seen == there else self._converted_spans(root)
            is_text = self._roots.types[root] is pycrdt.Text
            self._alignments[root] = Alignment.of(len(seen), len(there), *same, is_text=is_text)
        return self._alignments[root]

    def _converted_spans(self, root: str) -> tuple[list[Span], list[Span]]:
        """Return where the elements that a node converted are in both documents; nothing if some were deleted since."""
        marks, writer = reserved_root(self._target), self._converted_writer
        sealed = get_or_absent(marks, _SEALED)
        if not writer or _RENUMBERED not in marks or not isinstance(sealed, bytes | bytearray):
            return [], []
        first = read_state_vector(bytes(sealed)).get(writer, 0)
        count = read_state_vector(self._before.get_state()).get(writer, 0) - first
        if count <= 0:
            return [], []
        seen, there = (
            _spans_of_ids(update, root, self._roots, writer, Span(start, count))
            for update, start in zip(self._updates, (first, 0), strict=True)
        )
        return (seen, there) if sum(span.length for span in seen) == sum(span.length for span in there) else ([], [])


def content_with(content: bytes, updates: Sequence[bytes]) -> bytes:
    """Return a document with these updates applied.

    Raises:
        Corrupt: they can't be applied.
    """
    doc = Document(SCRATCH)
    with convert_panics():
        for update in filter(None, (content, *updates)):
            doc.apply_update(update)
        return doc.get_update()


def _spans_of_ids(content: bytes, root: str, roots: Roots, writer: int, clocks: Span) -> list[Span]:
    """Return where a range of a writer's ids is in a root. pycrdt reports that only if they are deleted in a copy."""
    deletion = b"".join(map(write_uint, (0, 1, writer, 1, *clocks)))
    (found,) = changes_of_updates(content, [deletion], {root: roots.types[root]})
    spans, at = [], 0
    for part in (part for step in found.steps if step.root == root and not step.path for part in step.delta):
        if "delete" in part:
            spans.append(Span(at, part["delete"]))
        at += part.get("retain", part.get("delete", 0))
    return spans


def _as_it_is(step: Step) -> list[tuple[int, Any]]:
    made, at = list[tuple[int, Any]](), 0
    for part in step.delta:
        if "retain" in part:
            at += part["retain"]
        elif "delete" in part:
            made.append((at, part["delete"]))
        else:
            made.append((at, part["insert"]))
            at += length_of(part["insert"])
    return made


def _at(doc: Document, step: Step) -> Any:
    here: Any = reserved_root(doc) if step.root == RESERVED else doc.typed[step.root]
    for part in step.path:
        here = here[part]
    return here


def _record_kind(root: str, kind: Kind, doc: Document) -> None:
    if root_key(root) not in reserved_root(doc):
        reserved_root(doc)[root_key(root)] = kind.value


def _set_keys(step: Step, keys: Mapping[str, tuple[bool, object]], doc: Document, amounts: Sequence[Any] = ()) -> None:
    target = _at(doc, step)
    for key, (is_set, value) in keys.items():
        if is_set:
            target[key] = value
        elif key in target:
            del target[key]
    if amounts:
        slot = str(doc.client_id)
        target[slot] = counter_value((get_or_absent(target, slot), *amounts))


def _splice(step: Step, made: Sequence[tuple[int, Any]], doc: Document) -> None:
    target = _at(doc, step)
    for at, what in made:
        if isinstance(what, int):
            del target[at : at + what]
        elif isinstance(what, list):
            for offset, value in enumerate(what):
                target.insert(at + offset, value)
        else:
            target.insert(at, what)


class _Side(enum.Enum):
    BOTH = enum.auto()
    AUTHOR = enum.auto()  # the author sees it; where it is in the target, if at all, is unknown
    REFUSED = enum.auto()  # the author inserted it by an edit that was refused
    TARGET = enum.auto()  # the author does not see it


class _Run(NamedTuple):
    side: _Side
    length: int


class Span(NamedTuple):
    """Consecutive elements of a sequence."""

    start: int
    length: int


class Alignment:
    """An alignment of one sequence. It is immutable; edits return the next one.

    An edit is made again only beside, and only on, elements that are known to be the same in both. The start and the
    end of a sequence are known too. An index alone is never trusted: others may have inserted or deleted before it.
    """

    def __init__(self, runs: Iterable[_Run], *, is_text: bool) -> None:
        self._is_text = is_text
        self._runs: list[_Run] = []
        for run in runs:
            if self._runs and self._runs[-1].side is run.side:
                self._runs[-1] = _Run(run.side, self._runs[-1].length + run.length)
            elif run.length:
                self._runs.append(run)

    @classmethod
    def of(
        cls, seen: int, there: int, same_seen: Sequence[Span], same_there: Sequence[Span], *, is_text: bool
    ) -> Alignment:
        """Align sequences of these lengths, in which the elements of two lists of spans are the same, in order."""
        runs: list[_Run] = []
        seen_at = there_at = 0
        ours, theirs = list(reversed(same_seen)), list(reversed(same_there))
        while ours and theirs:
            one, other = ours.pop(), theirs.pop()
            length = min(one.length, other.length)
            runs += [_Run(_Side.AUTHOR, one.start - seen_at), _Run(_Side.TARGET, other.start - there_at)]
            runs.append(_Run(_Side.BOTH, length))
            seen_at, there_at = one.start + length, other.start + length
            for spans, span in ((ours, one), (theirs, other)):
                if span.length > length:
                    spans.append(Span(span.start + length, span.length - length))
        return cls([*runs, _Run(_Side.AUTHOR, seen - seen_at), _Run(_Side.TARGET, there - there_at)], is_text=is_text)

    def reapplied(self, delta: Delta) -> tuple[Alignment, list[tuple[int, Any]]] | None:
        """Return the alignment after an edit was made in both, and the edit for the target; None if it has no place.

        The edit for the target is a list of indexes, each with what to insert there, or with the length to delete.
        """
        runs, at, made = list(self._runs), 0, list[tuple[int, Any]]()
        for step in delta:
            if "retain" in step:
                at += step["retain"]
            elif "insert" in step:
                index = self._place(runs, _split(runs, at))
                if index is None:
                    return None
                made.append((_target_length(runs[:index]), step["insert"]))
                runs.insert(index, _Run(_Side.BOTH, length_of(step["insert"])))
                at += runs[index].length
            else:
                first, end = _split(runs, at), _split(runs, at + step["delete"])
                for index in reversed(range(first, end)):
                    if runs[index].side is _Side.BOTH:
                        made.append((_target_length(runs[:index]), runs.pop(index).length))
                    elif runs[index].side is not _Side.TARGET:
                        return None
        return Alignment(runs, is_text=self._is_text), made

    def refused(self, delta: Delta) -> Alignment:
        """Return the alignment after an edit that only its author has."""
        runs, at = list(self._runs), 0
        for step in delta:
            if "retain" in step:
                at += step["retain"]
            elif "insert" in step:
                runs.insert(_split(runs, at), _Run(_Side.REFUSED, length_of(step["insert"])))
                at += length_of(step["insert"])
            else:
                first, end = _split(runs, at), _split(runs, at + step["delete"])
                there = _target_length(runs[first:end])
                runs[first:end] = [_Run(_Side.TARGET, there)]
        return Alignment(runs, is_text=self._is_text)

    def _place(self, runs: list[_Run], index: int) -> int | None:
        """Return before which run to insert what the author inserted before this one, or None if that is unknown."""
        if self._is_text and index and runs[index - 1].side is _Side.REFUSED:
            return None  # it continues refused text
        known = (_Side.BOTH, _Side.AUTHOR)
        left = next((runs[other].side for other in reversed(range(index)) if runs[other].side in known), None)
        right = next((other for other in range(index, len(runs)) if runs[other].side in known), None)
        if left is _Side.BOTH:
            return index
        if right is None or runs[right].side is _Side.BOTH:
            # In the target it goes right before that neighbour; for the author it stays before refused elements.
            between = runs[index:right]
            unseen = [run for run in between if run.side is _Side.TARGET]
            runs[index:right] = [*unseen, *(run for run in between if run.side is _Side.REFUSED)]
            return index + len(unseen)
        return index if left is None else None


def _split(runs: list[_Run], at: int) -> int:
    """Return the index of the run that follows the author's first `at` elements; split a run if necessary."""
    for index, run in enumerate(runs):
        if at == 0:
            return index
        if run.side is _Side.TARGET:
            continue
        if at < run.length:
            runs[index : index + 1] = [_Run(run.side, at), _Run(run.side, run.length - at)]
            return index + 1
        at -= run.length
    return len(runs)


def _target_length(runs: Iterable[_Run]) -> int:
    return sum(run.length for run in runs if run.side in (_Side.BOTH, _Side.TARGET))
