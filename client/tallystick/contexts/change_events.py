"""Converts pycrdt's events of a document into changes.

- pycrdt's events are valid only inside the transaction, so they are read in the callback.
- Only roots with a known type can be observed. `ChangeCollector` adds a root when its type becomes known.
- XML, as editors in web pages write it, is read as a list of its outermost elements. A change inside one of them sets
  that element.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import cast

import pycrdt
from msgspec import Struct

from tallystick._model.json import JSON, pointer
from tallystick.contexts.changes import Change, ChangeKind, plain
from tallystick.contexts.typed_document import Document, SharedType, content_of
from tallystick.contexts.views.kinds import RESERVED
from tallystick.contexts.views.root import declare_known_roots, set_all_root_types


class KeyChange(Struct, frozen=True):
    """A changed key of a map. `new` is valid only if `is_set`; `old` is None for a new key."""

    is_set: bool
    old: object
    new: object


class KeysChanged(Struct, frozen=True):
    """Changed keys of a map. `path` leads from the root to the map."""

    path: tuple[str | int, ...]
    keys: Mapping[str, KeyChange]


class SequenceChanged(Struct, frozen=True):
    """Change of a list or a text, as steps "retain", "delete" and "insert", in elements or in bytes of UTF-8.

    Attributes:
        text: the new content of a text; None for a list.
    """

    path: tuple[str | int, ...]
    delta: Sequence[Mapping[str, object]]
    text: bytes | None


class XmlChanged(Struct, frozen=True):
    """Change inside an outermost XML element, to which `path` leads. `new` is the element's new text."""

    path: tuple[str | int, ...]
    new: str


type TypeChange = KeysChanged | SequenceChanged | XmlChanged


def listen(root: SharedType, reported: Callable[[TypeChange], None]) -> Callable[[], None]:
    """Call the function with each change of the root and its content. Return a function that unsubscribes it."""

    def on_events(events: Iterable[object]) -> None:
        last: TypeChange | None = None
        for event in events:
            read = _read(event)
            if read is not None and read != last:  # several events inside one XML element are one change
                reported(read)
            last = read

    subscription = root.observe_deep(cast("Callable[..., None]", on_events))
    return lambda: root.unobserve(subscription)


def _read(event: object) -> TypeChange | None:
    path = tuple(getattr(event, "path", ()))
    if isinstance(event, pycrdt.MapEvent):
        keys: Mapping[str, Mapping[str, object]] = getattr(event, "keys", {})
        return KeysChanged(
            path,
            {
                key: KeyChange(entry["action"] != "delete", entry.get("oldValue"), entry.get("newValue"))
                for key, entry in keys.items()
            },
        )
    if isinstance(event, pycrdt.ArrayEvent | pycrdt.TextEvent):
        is_text = isinstance(event, pycrdt.TextEvent)
        text = str(getattr(event, "target", "")).encode() if is_text else None
        return SequenceChanged(path, list(getattr(event, "delta", ())), text)
    if isinstance(event, pycrdt.XmlEvent):
        return _read_xml(event, path)
    return None


def _read_xml(event: pycrdt.XmlEvent, path: tuple[str | int, ...]) -> TypeChange:
    node: object = getattr(event, "target", None)
    if isinstance(node, pycrdt.XmlFragment):
        return SequenceChanged(path, list(getattr(event, "delta", ())), None)
    inside = 0
    while isinstance(node, pycrdt.XmlElement | pycrdt.XmlText):
        parent = node.parent
        if not isinstance(parent, pycrdt.XmlElement | pycrdt.XmlText):
            break
        node, inside = parent, inside + 1
    return XmlChanged(path[: len(path) - inside], str(node))


class ChangeCollector:
    """Collects the changes of one document, and passes them to `reported`, in order, inside the transaction."""

    def __init__(self, doc: Document, reported: Callable[[list[Change]], None]) -> None:
        self._doc, self._on_changes = doc, reported
        self._has_new_kinds = False
        self._stops: list[Callable[[], None]] = []
        declare_known_roots(doc)
        for name, root in doc.typed.items():
            self.observe_root(name, root)

    def observe_root(self, name: str, root: SharedType) -> None:
        """Observe another root."""
        if name == RESERVED:
            self._stops.append(listen(root, self._on_new_kinds))
        else:
            self._stops.append(listen(root, lambda reported: self._on_changes(list(changes_of(name, reported)))))

    def follow_kinds(self, update: bytes) -> list[Change]:
        """Observe roots whose types have become known by an applied update, and return their content as changes."""
        # Yjs clients record no kinds. The update with the first content of a root has its name.
        untyped = (name for name in self._doc.root_names() if name not in self._doc.typed)
        if not self._has_new_kinds and not any(name.encode() in update for name in untyped):
            return []
        self._has_new_kinds = False
        known = set(self._doc.typed)
        set_all_root_types(self._doc)
        return [
            change
            for name, root in self._doc.typed.items()
            if name not in known
            for change in _changes_from_empty(name, content_of(self._doc, name, root))
        ]

    def _on_new_kinds(self, _on_changes: TypeChange) -> None:
        self._has_new_kinds = True

    def close(self) -> None:
        """Stop observing."""
        for stop in self._stops:
            stop()
        self._stops.clear()


def _changes_from_empty(name: str, content: JSON) -> Iterator[Change]:
    """Return the changes from an empty root to this content."""
    path = pointer(name)
    if isinstance(content, dict):
        for key, value in content.items():
            yield Change(path + pointer(key), ChangeKind.SET, new=value)
    elif isinstance(content, str | list) and content:
        yield Change(path + pointer(0), ChangeKind.INSERT, new=content, count=len(content))


def changes_of(root: str, reported: TypeChange) -> Iterator[Change]:
    """Return the changes of one event."""
    path = pointer(root, *reported.path)
    if isinstance(reported, KeysChanged):
        for key, change in reported.keys.items():
            here = path + pointer(key)
            if change.is_set:
                yield Change(here, ChangeKind.SET, old=plain(change.old), new=plain(change.new))
            else:
                yield Change(here, ChangeKind.DELETE, old=plain(change.old))
    elif isinstance(reported, XmlChanged):
        yield Change(path, ChangeKind.SET, new=reported.new)
    elif reported.text is not None:
        yield from _of_text(path, reported.text, reported)
    else:
        yield from _of_list(path, reported.delta)


def _of_list(path: str, delta: Sequence[Mapping[str, object]]) -> Iterator[Change]:
    index = 0
    for step in delta:
        if "retain" in step:
            index += _count(step["retain"])
        elif "delete" in step:
            yield Change(path + pointer(index), ChangeKind.REMOVE, count=_count(step["delete"]))
        else:
            new = plain(step["insert"])
            count = len(new) if isinstance(new, list) else 1
            yield Change(path + pointer(index), ChangeKind.INSERT, new=new, count=count)
            index += count


def _of_text(path: str, after: bytes, reported: SequenceChanged) -> Iterator[Change]:
    """Return the changes of a text. pycrdt counts bytes of UTF-8; `after` is the new text."""
    at = 0
    for step in reported.delta:
        if "retain" in step:
            at += _count(step["retain"])
            continue
        here = path + pointer(len(after[:at].decode(errors="replace")))
        if "delete" in step:
            yield Change(here, ChangeKind.REMOVE, count=_count(step["delete"]))
        else:
            new: JSON = plain(step["insert"])
            text = new if isinstance(new, str) else ""
            yield Change(here, ChangeKind.INSERT, new=new, count=len(text) or 1)
            at += len(text.encode()) or 1


def _count(value: object) -> int:
    return int(value) if isinstance(value, int | float) else 0
