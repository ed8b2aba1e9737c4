"""Writes content into a document: copies of shared types, and the smallest edits that make one type equal to another.

- Each insertion is its own transaction, since pycrdt needs quadratic time for large ones.
- Nested types are copied as types, so that later edits inside them still merge.
- Equal keys, elements and characters are not touched. Nested types in maps are edited if both are of one kind; elements
  of lists are replaced as a whole.
- If a comparison would exceed `COMPARISONS`, everything between the common start and the common end is replaced.
- Lists inside other types must be readable: callers use `to_json.check_readable` first.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from typing import Any, Final, NamedTuple, cast

from pycrdt import Array, Doc, Map, Text, XmlElement, XmlFragment, XmlText

from tallystick_node.contexts.documents.crdt import Crdt
from tallystick_node.contexts.documents.to_json import Root, root_of, roots_of

type Shared = Root | XmlElement | XmlText

_CHUNK: Final = 1000
_SAFE: Final = 2.0**53
_TYPES: Final = (Map, Array, Text, XmlFragment, XmlElement, XmlText)


def copy_roots(source: Crdt, target: Crdt) -> None:
    """Insert all content of one document into another, empty one. May raise any exception of pycrdt."""
    for name, root in sorted(roots_of(source).items()):
        fill(target.doc.get(name, type=type(root)), root)
        if isinstance(root, Map):
            other = root_of(source, name, "list")
            if isinstance(other, (Text, XmlFragment)) or (isinstance(other, Array) and len(other)):
                fill(target.doc.get(name, type=type(other)), other)


def fill(target: Shared, source: Shared) -> None:
    """Insert the content of a type into another, empty one of the same kind."""
    if isinstance(target, Map) and isinstance(source, Map):
        for key in sorted(source.keys()):
            set_key(target, key, source[key])
    elif isinstance(target, Array) and isinstance(source, Array):
        insert_values(target, 0, list(source))
    elif isinstance(target, (Text, XmlText)) and isinstance(source, (Text, XmlText)):
        for value, attributes in source.diff():
            insert_text(target, len(target), value, attributes)
        if isinstance(target, XmlText) and isinstance(source, XmlText):
            _set_attributes(target, source)
    elif isinstance(target, (XmlFragment, XmlElement)) and isinstance(source, (XmlFragment, XmlElement)):
        if isinstance(target, XmlElement) and isinstance(source, XmlElement):
            _set_attributes(target, source)
        for child in source.children:
            fill(target.children.append(_empty(child)), child)


def set_key(target: Map[Any], key: str, value: object) -> None:
    """Set a key, to a copy if the value is a shared type."""
    if isinstance(value, _TYPES):
        target[key] = _empty(value)
        fill(target[key], value)
    else:
        target[key] = own_value(value)


def insert_values(target: Array[Any], index: int, values: Iterable[object]) -> None:
    """Insert values at an index, copies where they are shared types."""
    plain: list[object] = []
    for value in values:
        if isinstance(value, _TYPES) or len(plain) == _CHUNK:
            index = _insert_plain(target, index, plain)
            plain = []
        if isinstance(value, _TYPES):
            target.insert(index, _empty(value))
            fill(target[index], value)
            index += 1
        else:
            plain.append(own_value(value))
    _insert_plain(target, index, plain)


def _insert_plain(target: Array[Any], index: int, plain: list[object]) -> int:
    if plain:
        target[index:index] = plain
    return index + len(plain)


def insert_text(target: Text | XmlText, index: int, value: object, attributes: Mapping[str, object] | None) -> int:
    """Insert text or an embedded value; return its length, as the text counts."""
    before = len(target)
    # Without attributes, pycrdt uses those of the text before; an empty dict means none.
    marks = {key: own_value(mark) for key, mark in sorted((attributes or {}).items())}
    if isinstance(value, str):
        target.insert(index, value, marks)
    else:
        target.insert_embed(index, own_value(value), marks)
    return len(target) - before


def own_value(value: object) -> object:
    """Restore a plain value: pycrdt returns integers as floats, and bytes as bytearrays."""
    if isinstance(value, float) and value.is_integer() and abs(value) < _SAFE:
        return int(value)
    if isinstance(value, Doc):  # a subdocument can be in one place only
        return Doc(guid=value.guid)
    if isinstance(value, bytearray):
        return bytes(value)
    if isinstance(value, dict):
        return {key: own_value(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [own_value(item) for item in value]
    return value


def _empty(value: Shared) -> Any:
    """Return a new shared type of the same kind."""
    if isinstance(value, XmlElement):
        return XmlElement(value.tag)
    return type(value)()


def _set_attributes(target: XmlElement | XmlText, source: XmlElement | XmlText) -> None:
    attributes = cast("Iterable[tuple[str, Any]]", source.attributes)
    for key, value in sorted(attributes, key=lambda pair: pair[0]):
        target.attributes[key] = value


COMPARISONS: Final = 1_000_000
"""Maximum product of two lengths whose elements are compared one by one."""

_KINDS: Final = (Map, Array, Text)


class _Unit(NamedTuple):
    """A character of a text, or an embedded value."""

    value: object
    marks: str
    size: int
    """In bytes, as pycrdt counts."""

    @property
    def print(self) -> tuple[str, str]:
        """Return a key that is equal for equal units."""
        return (self.value if isinstance(self.value, str) else "\0" + _json(own_value(self.value)), self.marks)


def apply_diff(target: Shared, source: Shared) -> None:
    """Make a type equal to another of its kind. May raise any exception of pycrdt."""
    if isinstance(target, Map) and isinstance(source, Map):
        _equal_maps(target, source)
    elif isinstance(target, Array) and isinstance(source, Array):
        _equal_lists(target, source)
    elif isinstance(target, Text) and isinstance(source, Text):
        _equal_texts(target, source)
    elif str(target) != str(source):
        empty(target)
        fill(target, source)


def empty(target: Shared) -> None:
    """Delete all content of a type."""
    if isinstance(target, Map):
        for key in sorted(target.keys()):
            del target[key]
    elif isinstance(target, (XmlFragment, XmlElement)):
        if len(target.children):
            del target.children[0 : len(target.children)]
    elif len(target):
        del target[0 : len(target)]


def _equal_maps(target: Map[Any], source: Map[Any]) -> None:
    for key in sorted(set(target.keys()) - set(source.keys())):
        del target[key]
    there = set(target.keys())
    for key in sorted(source.keys()):
        goal = source[key]
        value = target[key] if key in there else None
        if isinstance(goal, _KINDS) and isinstance(value, _KINDS) and type(value) is type(goal):
            apply_diff(value, goal)
        elif key not in there or _print(value) != _print(goal):
            set_key(target, key, goal)


def _equal_lists(target: Array[Any], source: Array[Any]) -> None:
    goals = list(source)
    changes = _changes([_print(value) for value in list(target)], [_print(goal) for goal in goals])
    for start, stop, new_start, new_stop in changes:
        if stop > start:
            del target[start:stop]
        insert_values(target, start, goals[new_start:new_stop])


def _equal_texts(target: Text, source: Text) -> None:
    old, new = _units(target), _units(source)
    places = [0]
    for unit in old:
        places.append(places[-1] + unit.size)
    for start, stop, new_start, new_stop in _changes([unit.print for unit in old], [unit.print for unit in new]):
        at = places[start]
        if stop > start:
            del target[at : places[stop]]
        for value, marks in _join_units(new[new_start:new_stop]):
            at += insert_text(target, at, value, json.loads(marks))


def _units(text: Text) -> list[_Unit]:
    units: list[_Unit] = []
    for value, attributes in text.diff():
        marks = _json(own_value(attributes or {}))
        if isinstance(value, str):
            units.extend(_Unit(character, marks, len(character.encode())) for character in value)
        else:
            units.append(_Unit(value, marks, 1))
    return units


def _join_units(units: Sequence[_Unit]) -> Iterator[tuple[object, str]]:
    """Join characters with equal attributes, so that they need fewer insertions."""
    run = ""
    for number, unit in enumerate(units):
        if not isinstance(unit.value, str):
            yield unit.value, unit.marks
            continue
        run += unit.value
        after = units[number + 1] if number + 1 < len(units) else None
        if after is None or not isinstance(after.value, str) or after.marks != unit.marks:
            yield run, unit.marks
            run = ""


def _changes(old: Sequence[object], new: Sequence[object]) -> list[tuple[int, int, int, int]]:
    """Return the ranges of `old` to replace and the ranges of `new` to replace them with, the last one first."""
    front = 0
    while front < min(len(old), len(new)) and old[front] == new[front]:
        front += 1
    behind = 0
    while behind < min(len(old), len(new)) - front and old[-1 - behind] == new[-1 - behind]:
        behind += 1
    old_end, new_end = len(old) - behind, len(new) - behind
    if front == old_end and front == new_end:
        return []
    if (old_end - front) * (new_end - front) > COMPARISONS:
        return [(front, old_end, front, new_end)]
    matcher = SequenceMatcher(None, old[front:old_end], new[front:new_end], autojunk=False)
    found = [
        (start + front, stop + front, new_start + front, new_stop + front)
        for tag, start, stop, new_start, new_stop in matcher.get_opcodes()
        if tag != "equal"
    ]
    return found[::-1]


def _print(value: object) -> str:
    """Return a text that is equal for equal values."""
    return _json(_plain(value))


def _plain(value: object) -> object:
    if isinstance(value, Map):
        return {"$map": {key: _plain(value[key]) for key in value.keys()}}  # noqa: SIM118 - a Map of pycrdt is no dict
    if isinstance(value, Array):
        return {"$list": [_plain(item) for item in value]}
    if isinstance(value, Text):
        return {"$text": [[own_value(piece), own_value(marks or {})] for piece, marks in value.diff()]}
    if isinstance(value, (XmlElement, XmlFragment, XmlText)):
        return {"$xml": str(value)}
    if isinstance(value, Doc):
        return {"$document": value.guid}
    return own_value(value)


def _json(value: object) -> str:
    # repr: bytes have no JSON form, and must differ from all other values
    return json.dumps(value, sort_keys=True, default=repr)
