"""Finds out what updates changed, by applying them to a copy of the document that they were made on.

An update names items by ids, which mean nothing to a reader, nor to a document that was compacted since. Its changes
do: keys that were set and deleted, and elements that were inserted and removed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import replace
from functools import partial
from typing import Any, Final

import pycrdt
from msgspec import Struct

from tallystick._model.json import JSON, pointer
from tallystick.contexts.changes import Change, ChangeKind, plain
from tallystick.contexts.lib0 import Reader, read_state_vector, write_uint
from tallystick.contexts.typed_document import Document, SharedType, content_of, convert_panics
from tallystick.contexts.views.kinds import RESERVED
from tallystick.contexts.views.root import set_all_root_types

SCRATCH: Final = 3
"""Client id of temporary documents."""
_EMBED: Final = b"\x00"
"""Stands for a value inside a text, which has the length 1."""

type Path = tuple[str | int, ...]
type Delta = Sequence[Mapping[str, Any]]
"""Steps "retain", "delete" and "insert", in elements of a list or in bytes of UTF-8."""
type Content = bytearray | list[JSON] | dict[str, JSON]
"""A root: a text as UTF-8, a list, or a map."""


class Step(Struct, frozen=True):
    """The change of one map, list or text.

    Attributes:
        path: leads from the root to it.
        keys: for a map, whether each changed key was set, and its new value.
        delta: for a list or text.
        is_plain: it can be made again, since it has no XML, subdocuments, formatting or values inside a text.
    """

    root: str
    path: Path
    keys: Mapping[str, tuple[bool, object]]
    delta: Delta
    is_plain: bool


class EditChanges(Struct, frozen=True):
    """What one update changed: as steps to make again, and as changes to read.

    Attributes:
        is_known: False if the update builds on items that the document lacks, so that it had no effect there.
    """

    steps: tuple[Step, ...] = ()
    changes: tuple[Change, ...] = ()
    is_known: bool = True


def document_of(updates: Iterable[bytes], types: Mapping[str, type[SharedType]] | None = None) -> Document:
    """Return a temporary document whose roots have these types, or else those of their content. Raises Corrupt."""
    doc = Document(SCRATCH)
    with convert_panics():
        for update in filter(None, updates):
            doc.apply_update(update)
        for name, kind in (types or {}).items():
            doc.get(name, type=kind)
        set_all_root_types(doc)
    return doc


def types_of(doc: Document) -> dict[str, type[SharedType]]:
    """Return the types of a document's roots, by name."""
    return {name: type(root) for name, root in doc.typed.items()}


def root_content(doc: Document, name: str) -> Content:
    """Return a copy of a root whose type is known."""
    root = doc.typed[name]
    if isinstance(root, pycrdt.Text):
        return bytearray(b"".join(_as_bytes(piece) for piece, _ in root.diff()))
    content = content_of(doc, name, root)
    return content if isinstance(content, list | dict) else bytearray(str(content).encode())


def changes_of_updates(
    before: bytes, updates: Sequence[bytes], types: Mapping[str, type[SharedType]] | None = None
) -> list[EditChanges]:
    """Return what each update changed.

    Args:
        before: the document that the first update was made on.
        types: types of the roots; None: by the content that they have after the updates.

    Raises:
        Corrupt: the updates can't be applied to the document.
    """
    doc = document_of((before,), types_of(document_of((before, *updates))) if types is None else types)
    recorder = _Recorder({name: root_content(doc, name) for name, root in doc.typed.items() if not _is_map(root)})
    roots = dict(doc.typed)
    subscriptions = {name: root.observe_deep(partial(recorder.on_events, name)) for name, root in roots.items()}
    found = []
    try:
        for update in updates:
            with convert_panics():
                doc.apply_update(update)
            first = first_id(update)
            is_known = first is None or read_state_vector(doc.get_state()).get(first[0], 0) > first[1]
            found.append(replace(recorder.take(), is_known=is_known))
    finally:
        for name, subscription in subscriptions.items():
            roots[name].unobserve(subscription)
    return found


def first_id(update: bytes) -> tuple[int, int] | None:
    """Return writer and clock of the first item that a local edit inserts, or None if it only deletes."""
    reader = Reader(update)
    if not reader.uint():
        return None
    reader.uint()  # the number of structs
    return reader.uint(), reader.uint()


def without_insertions(content: bytes, updates: Iterable[bytes]) -> bytes:
    """Return a document without the items that these local edits inserted. What they deleted does not come back."""
    with convert_panics():
        doc = pycrdt.Doc[SharedType](client_id=SCRATCH, skip_gc=True)
        doc.apply_update(content)
        clocks = read_state_vector(doc.get_state())
        for writer, clock in filter(None, map(first_id, updates)):
            clocks[writer] = min(clock, clocks.get(writer, 0))
        numbers = [number for writer, clock in clocks.items() if clock for number in (writer, clock)]
        no_deletions = b"\x00"
        snapshot = no_deletions + b"".join(map(write_uint, (len(numbers) // 2, *numbers)))
        return pycrdt.Doc.from_snapshot(pycrdt.Snapshot.decode(snapshot), doc).get_update()


class _Recorder:
    """Reads pycrdt's events. It follows the content of lists and texts, since events don't report what was removed."""

    def __init__(self, sequences: dict[str, Content]) -> None:
        self._sequences = sequences
        self._steps: list[Step] = []
        self._changes: list[Change] = []

    def take(self) -> EditChanges:
        """Return the changes since the last call. Outer types come before those inside them."""
        steps = sorted(self._steps, key=lambda step: (step.root, len(step.path)))
        found = EditChanges(tuple(steps), tuple(sorted(self._changes, key=lambda change: change.path.split("/")[1])))
        self._steps, self._changes = [], []
        return found

    def on_events(self, root: str, events: list[Any]) -> None:
        """Record the events of one root."""
        for event in events:
            path = tuple(event.path)
            if isinstance(event, pycrdt.MapEvent):
                self._on_keys(root, path, getattr(event, "keys", {}))
            elif isinstance(event, pycrdt.ArrayEvent | pycrdt.TextEvent):
                self._on_delta(root, path, getattr(event, "delta", ()), is_text=isinstance(event, pycrdt.TextEvent))
            else:
                self._steps.append(Step(root, path, {}, (), is_plain=False))
                self._changes.append(Change(pointer(root, *path), ChangeKind.SET, new=str(event.target)))

    def _on_keys(self, root: str, path: Path, entries: Mapping[str, Mapping[str, object]]) -> None:
        keys = {}
        for key, entry in sorted(entries.items()):
            is_set, new = entry["action"] != "delete", entry.get("newValue")
            keys[key] = (is_set, _copy(new))
            if root != RESERVED:
                kind = ChangeKind.SET if is_set else ChangeKind.DELETE
                self._changes.append(Change(pointer(root, *path, key), kind, plain(entry.get("oldValue")), plain(new)))
        is_plain = all(_is_plain(entry.get("newValue")) for entry in entries.values())
        self._steps.append(Step(root, path, keys, (), is_plain))

    def _on_delta(self, root: str, path: Path, delta: Delta, *, is_text: bool) -> None:
        inserted = [step["insert"] for step in delta if "insert" in step]
        is_plain = all(isinstance(each, str) if is_text else _is_plain(each) for each in inserted)
        is_plain = is_plain and not any(step.get("attributes") for step in delta)
        copied = [{verb: _copy(value) for verb, value in step.items()} for step in delta]
        self._steps.append(Step(root, path, {}, copied, is_plain))
        content = None if path else self._sequences.get(root)
        self._changes.extend(_follow(pointer(root, *path), content, delta))


def _follow(path: str, content: Content | None, delta: Delta) -> Iterator[Change]:
    """Apply a delta to the content of a list or text, if that is known, and yield its changes."""
    at = 0
    for step in delta:
        index = len(content[:at].decode(errors="replace")) if isinstance(content, bytearray) else at
        here = path + pointer(index)
        if "retain" in step:
            at += step["retain"]
            if step.get("attributes"):
                yield Change(here, ChangeKind.SET, new=plain(step["attributes"]), count=step["retain"])
        elif "delete" in step:
            yield Change(here, ChangeKind.REMOVE, old=_remove(content, at, step["delete"]), count=step["delete"])
        else:
            new = plain(step["insert"])
            yield Change(here, ChangeKind.INSERT, new=new, count=len(new) if isinstance(new, str | list) else 1)
            if isinstance(content, bytearray):
                content[at:at] = _as_bytes(step["insert"])
            elif isinstance(content, list) and isinstance(new, list):
                content[at:at] = new
            at += length_of(step["insert"])


def _remove(content: Content | None, at: int, count: int) -> JSON:
    if not isinstance(content, bytearray | list):
        return None
    removed = content[at : at + count]
    del content[at : at + count]
    return removed.decode(errors="replace") if isinstance(removed, bytearray) else removed


def length_of(inserted: object) -> int:
    """Return the length of what a step of a delta inserts."""
    return len(inserted if isinstance(inserted, list) else _as_bytes(inserted))


def _as_bytes(piece: object) -> bytes:
    return piece.encode() if isinstance(piece, str) else _EMBED


def _is_map(root: SharedType) -> bool:
    return isinstance(root, pycrdt.Map)


def _is_plain(value: object) -> bool:
    if isinstance(value, pycrdt.Map):
        return all(map(_is_plain, value.values()))
    if isinstance(value, list | pycrdt.Array):
        return all(map(_is_plain, value))
    if isinstance(value, pycrdt.Text):
        return all(isinstance(piece, str) and not marks for piece, marks in value.diff())
    return not isinstance(value, pycrdt.Doc | pycrdt.XmlFragment | pycrdt.XmlElement | pycrdt.XmlText)


def _copy(value: object) -> object:
    """Return a copy of a value for another document, with new shared types in place of its own."""
    if isinstance(value, pycrdt.Map):
        return pycrdt.Map({key: _copy(item) for key, item in value.items()})
    if isinstance(value, pycrdt.Array):
        return pycrdt.Array([_copy(item) for item in value])
    if isinstance(value, pycrdt.Text):
        return pycrdt.Text(str(value))
    if isinstance(value, list):
        return [_copy(item) for item in value]
    return value
