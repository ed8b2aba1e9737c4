"""Renders documents as JSON.

- Canonical: equal documents have equal bytes.
- The kind of a root is declared in the reserved root `tallystick` under `roots/<name>`, or follows from its content:
  keys make a map, characters a text, other elements a list. Empty roots of unknown kind are omitted.
- A root shows its stored content; clients compute what a view returns, such as the value of a counter.
- Floats without a fraction are integers, bytes are `{"$bytes": base64}`, and values that JSON lacks are null.
- pycrdt never returns from reading a list that contains a character above U+FFFF: it counts two elements, but iterates
  over one. No client writes characters into a list, but a forged update can. Roots with characters are therefore read
  as text, and nested lists are checked first.
"""

from __future__ import annotations

import base64
import bisect
import json
import math
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from pycrdt import Array, Doc, Map, Text, XmlElement, XmlFragment, XmlText

from tallystick.contexts.views.kinds import Kind as ViewKind
from tallystick.contexts.views.kinds import needs_exact_read, to_plain
from tallystick.errors import Invalid, Reason
from tallystick_node.contexts.documents.crdt import Crdt, call_pycrdt
from tallystick_node.contexts.limits import DOCUMENT_BYTES
from tallystick_node.contexts.updates.decode import Kind, Struct, decode
from tallystick_node.contexts.updates.lib0 import Id

_BEYOND: Final = re.compile(rb"[\xf0-\xf4][\x80-\xbf]{3}")
_LIST: Final = 0
"""`type_ref` of a nested list."""


def has_characters_in_lists(document: bytes) -> bool:
    """Whether a nested list of an encoded document contains characters that make it unreadable."""
    if _BEYOND.search(document) is None or len(document) > 2 * DOCUMENT_BYTES:
        return len(document) > 2 * DOCUMENT_BYTES
    structs = decode(document, with_structs=True).structs
    by_writer: dict[int, list[Struct]] = {}
    for struct in structs:
        by_writer.setdefault(struct.writer, []).append(struct)
    starts = {writer: [struct.clock for struct in some] for writer, some in by_writer.items()}

    def at(place: Id) -> Struct | None:
        return _at(by_writer.get(place.writer, ()), starts.get(place.writer, ()), place.clock)

    for struct in structs:
        if struct.kind is not Kind.STRING or _BEYOND.search(document, *struct.content) is None:
            continue
        inside: Struct | None = struct
        while inside is not None and inside.parent is None:
            beside = inside.origin or inside.right_origin
            inside = at(beside) if beside is not None else None
        if inside is not None and isinstance(inside.parent, Id):
            holder = at(inside.parent)
            if holder is not None and holder.kind is Kind.TYPE and document[holder.content[0]] == _LIST:
                return True
    return False


def _at(structs: Sequence[Struct], starts: Sequence[int], clock: int) -> Struct | None:
    place = bisect.bisect_right(starts, clock) - 1
    if place < 0 or clock >= structs[place].clock + structs[place].length:
        return None
    return structs[place]


type Json = bool | int | float | str | list[Json] | dict[str, Json] | None

RESERVED_ROOT: Final = "tallystick"
_KINDS: Final = "roots/"
type Root = Map[Any] | Array[Any] | Text | XmlFragment

_MAPS: Final = frozenset(("map", "counter", "set", "register", "board"))
_ALL: Final = _MAPS | {"list", "text"}
_SAFE: Final = 2.0**53
_SHORT_LIST: Final = 500
"""Length up to which reading a list by index is cheaper than checking the lists inside it."""


def render(crdt: Crdt, *, with_reserved: bool = False) -> bytes:
    """Return the roots of a document as canonical JSON. Raises CrdtError."""
    return json.dumps(
        call_pycrdt(to_json, crdt, with_reserved=with_reserved),
        ensure_ascii=False,
        sort_keys=True,
        separators=(",", ":"),
        allow_nan=False,
    ).encode()


def render_as_views(crdt: Crdt, names: Sequence[str]) -> bytes:
    """Return these roots, or all if none are given, as the JSON that a client's views show. Raises CrdtError."""

    def shown() -> dict[str, object]:
        roots, lists = roots_of(crdt), ListReadability(crdt)
        with crdt.doc.transaction():
            kinds = {} if roots.pop(RESERVED_ROOT, None) is None else _kinds(crdt)
            return {
                name: to_plain(ViewKind(kinds[name]) if kinds.get(name) in _ALL else None, _plain(roots[name], lists))
                for name in names or roots
                if name in roots
            }

    return json.dumps(call_pycrdt(shown)).encode()


def to_json(crdt: Crdt, *, with_reserved: bool = False) -> dict[str, Json]:
    """Return the roots of a document as JSON values. May raise any exception of pycrdt."""
    lists = ListReadability(crdt)
    with crdt.doc.transaction():
        return {
            name: _plain(root, lists) for name, root in roots_of(crdt).items() if name != RESERVED_ROOT or with_reserved
        }


class ListReadability:
    """Checks whether nested lists of a document can be read; computed on first use."""

    def __init__(self, crdt: Crdt) -> None:
        self._crdt = crdt
        self._are_readable: bool | None = None

    @property
    def are_readable(self) -> bool:
        """Whether all nested lists can be read. Raises CrdtError."""
        if self._are_readable is None:
            self._are_readable = not has_characters_in_lists(self._crdt.encode())
        return self._are_readable


def plain(value: object) -> Json:
    """Return a plain value, not a shared type, as a JSON value."""
    return _plain(value, None)


def list_values(values: Array[Any]) -> Iterator[object]:
    """Yield the elements of a readable list, shared types mostly as their content. By index it takes quadratic time."""
    for index, value in enumerate(json.loads(str(values))):
        yield values[index] if needs_exact_read(value) else value


def check_readable(crdt: Crdt) -> None:
    """Raise Invalid with INVALID_VALUE if a nested list cannot be read. Raises CrdtError."""
    if not ListReadability(crdt).are_readable:
        raise Invalid(
            "a list of the document contains text characters, and cannot be read", reason=Reason.INVALID_VALUE
        )


def roots_of(crdt: Crdt) -> dict[str, Root]:
    """Return the roots of a document by name, including the reserved one, but without empty roots of unknown kind.
    May raise any exception of pycrdt."""
    with crdt.doc.transaction():
        names = set(crdt.doc.keys())
        kinds = _kinds(crdt) if RESERVED_ROOT in names else {}
        found = {name: root_of(crdt, name, kinds.get(name, "")) for name in sorted(names | set(kinds))}
        return {name: root for name, root in found.items() if root is not None}


def root_of(crdt: Crdt, name: str, kind: str) -> Root | None:
    """Return a root as a type of its kind; None if it is empty and of unknown kind. A root that contains characters
    is never read as a list, whatever its declared kind."""
    if kind in _MAPS or (not kind and len(_as(crdt, name, Map))):
        return _as(crdt, name, Map)
    if kind == "text" or str(_as(crdt, name, Text)):
        return _as(crdt, name, Text)
    as_list = _as(crdt, name, Array)
    if not kind and not len(as_list):
        return None
    if len(as_list) and isinstance(as_list[0], (XmlElement, XmlText)):
        return _as(crdt, name, XmlFragment)
    return as_list


def _as[RootT: (Map[Any], Array[Any], Text, XmlFragment)](crdt: Crdt, name: str, kind: type[RootT]) -> RootT:
    root: RootT = crdt.doc.get(name, type=kind)
    return root


def _kinds(crdt: Crdt) -> dict[str, str]:
    marks = _as(crdt, RESERVED_ROOT, Map)
    return {
        key[len(_KINDS) :]: kind
        for key in marks.keys()  # noqa: SIM118 - a Map of pycrdt is no dict
        if key.startswith(_KINDS) and isinstance(kind := marks[key], str) and kind in _ALL
    }


def _plain(value: object, lists: ListReadability | None, *, is_root: bool = True) -> Json:
    """Return a value of pycrdt as a JSON value."""
    if isinstance(value, Map):
        return {key: _plain(value[key], lists, is_root=False) for key in sorted(value.keys())}
    if isinstance(value, Array):
        if not is_root and lists and not lists.are_readable:
            return {"$unreadable": "characters in a list"}
        is_long = len(value) > _SHORT_LIST and lists and lists.are_readable
        return [_plain(item, lists, is_root=False) for item in (list_values(value) if is_long else value)]
    if isinstance(value, (Text, XmlText, XmlElement, XmlFragment)):
        return str(value)
    if isinstance(value, Doc):
        return {"guid": value.guid}
    if isinstance(value, dict):
        return {str(key): _plain(item, lists) for key, item in sorted(value.items())}  # pycrdt's order is random
    if isinstance(value, (list, tuple)):
        return [_plain(item, lists) for item in value]
    if isinstance(value, (bytes, bytearray)):
        return {"$bytes": base64.b64encode(value).decode()}
    if isinstance(value, float):
        if not math.isfinite(value):
            return None
        return int(value) if value.is_integer() and abs(value) < _SAFE else value
    if isinstance(value, (bool, int, str)):
        return value
    return None
