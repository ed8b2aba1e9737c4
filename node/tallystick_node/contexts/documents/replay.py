"""Replays the changes of an update in another document that has the same content under other ids.

- Changes are read from pycrdt's observers, by position. Outer types come before the types inside them, since positions
  are those after the update.
- Deterministic: every node makes the same insertions with the same ids.
- If the contents differ slightly, positions are limited to the existing ones, so that no insertion is lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from pycrdt import Array, Map, Text

from tallystick.errors import Conflict, Reason
from tallystick_node.contexts.documents.content_edits import insert_text, insert_values, own_value, set_key
from tallystick_node.contexts.documents.crdt import Crdt, call_pycrdt
from tallystick_node.contexts.documents.to_json import check_readable, roots_of

type Path = tuple[str | int, ...]

_KINDS: Final = (Map, Array, Text)


class _Change(NamedTuple):
    """A change of one shared type, as an observer reports it."""

    root: str
    kind: type[Any]
    """Type of the root."""
    path: Path
    keys: Mapping[str, Mapping[str, object]]
    delta: Sequence[Mapping[str, Any]]


def replay(source: Crdt, mirror: Crdt, updates: Iterable[bytes]) -> bytes:
    """Merge updates into a document and make the same changes in its mirror; return those as an update.

    Raises:
        CrdtError: pycrdt failed; neither document must be used.
        Conflict: EPOCH_CONFLICT, the updates change XML, which cannot be replayed.
    """
    before = mirror.state_vector()
    for update in updates:
        for change in _apply_and_observe(source, update):
            if change.kind not in _KINDS:
                raise Conflict("XML edits cannot be converted to a new epoch", reason=Reason.EPOCH_CONFLICT)
            call_pycrdt(_apply_change, mirror, change)
    return mirror.encode(before)


def _apply_and_observe(source: Crdt, update: bytes) -> list[_Change]:
    """Merge an update and return its changes."""
    # The kinds of roots are read from a copy: pycrdt fixes the kind of a root when it is first accessed, and observers
    # report only that kind. An empty root shows its kind only after the update.
    copy, kinds = Crdt(), dict[str, type[Any]]()
    for step in (source.encode(), update):
        copy.apply_all((step,))
        kinds.update((name, type(root)) for name, root in call_pycrdt(roots_of, copy).items())
    check_readable(copy)
    copy.close()
    changes: list[_Change] = []

    def noting(name: str, kind: type[Any]) -> Callable[[list[Any]], None]:
        def note(events: list[Any]) -> None:
            for event in events:
                keys, delta = getattr(event, "keys", None) or {}, getattr(event, "delta", None) or ()
                changes.append(_Change(name, kind, tuple(event.path), keys, delta))

        return note

    roots = [source.doc.get(name, type=kind) for name, kind in sorted(kinds.items())]
    subscriptions = [
        root.observe_deep(noting(name, kind)) for root, (name, kind) in zip(roots, sorted(kinds.items()), strict=True)
    ]
    try:
        source.apply(update)
    finally:
        for root, subscription in zip(roots, subscriptions, strict=True):
            root.unobserve(subscription)
    return sorted(changes, key=lambda change: (change.root, len(change.path), repr(change.path)))


def _apply_change(mirror: Crdt, change: _Change) -> None:
    target = mirror.doc.get(change.root, type=change.kind)
    for step in change.path:
        if isinstance(target, Map) and isinstance(step, str):
            target = target.get(step)
        elif isinstance(target, Array) and isinstance(step, int):
            target = target[step] if step < len(target) else None
    if isinstance(target, Map):
        _apply_keys(target, change.keys)
    elif isinstance(target, Array):
        _apply_elements(target, change.delta)
    elif isinstance(target, Text):
        _apply_characters(target, change.delta)


def _apply_keys(target: Map[Any], keys: Mapping[str, Mapping[str, object]]) -> None:
    for key, change in sorted(keys.items()):
        if change["action"] != "delete":
            set_key(target, key, change.get("newValue"))
        elif key in target:
            del target[key]


def _apply_elements(target: Array[Any], delta: Sequence[Mapping[str, Any]]) -> None:
    at = 0
    for step in delta:
        if "retain" in step:
            at = min(at + int(step["retain"]), len(target))
        elif "insert" in step:
            insert_values(target, at, step["insert"])
            at += len(step["insert"])
        elif (end := min(at + int(step["delete"]), len(target))) > at:
            del target[at:end]


def _apply_characters(target: Text, delta: Sequence[Mapping[str, Any]]) -> None:
    at = 0
    for step in delta:
        if "insert" in step:
            at += insert_text(target, at, step["insert"], step.get("attributes"))
            continue
        end = _clamp_position(target, at + int(step.get("retain", step.get("delete", 0))))
        if "delete" in step:
            if end > at:
                del target[at:end]
            continue
        if end > at and step.get("attributes"):
            target.format(at, end, {key: own_value(mark) for key, mark in step["attributes"].items()})
        at = end


def _clamp_position(target: Text, place: int) -> int:
    """Limit a position to the text, and move it to the start of a character: pycrdt counts bytes."""
    place = min(place, len(target))
    characters = str(target).encode()
    if len(characters) != len(target):  # embedded values count too; then the contents are equal, and the position fits
        return place
    while 0 < place < len(characters) and characters[place] & 0xC0 == 0x80:
        place -= 1
    return place
