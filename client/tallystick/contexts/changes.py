"""Changes of a context's content, with their paths, values and authors."""

from __future__ import annotations

from collections.abc import Iterator
from copy import replace
from dataclasses import dataclass
from enum import StrEnum

import pycrdt

from tallystick._model.json import JSON, pointer


class ChangeKind(StrEnum):
    """Kind of a change."""

    SET = "set"  # map: the key has a new value
    DELETE = "delete"  # map: the key was removed
    INSERT = "insert"  # list or text: elements or characters were inserted at the index
    REMOVE = "remove"  # list or text: `count` elements or characters from the index on were removed


@dataclass(frozen=True, slots=True)
class Author:
    """Author of a change.

    Attributes:
        actor: empty if unknown, or if a client of another protocol made the change.
        cause: reason recorded with the edit.
        time_unix_ms: time of the edit by its author's clock; 0 if unknown.
        node_id: node that received the edit.
        is_local: whether this replica made the change.
    """

    actor: str = ""
    cause: str = ""
    time_unix_ms: int = 0
    node_id: str = ""
    is_local: bool = False


@dataclass(frozen=True, slots=True)
class Change:
    """One change of the content.

    Attributes:
        path: JSON Pointer that starts with the root. For a list or a text it ends with the index, in elements or in
            characters of Python.
        old: previous value of a map's key, if known.
        new: new value of a key; for INSERT the list of elements, or the text.
        count: number of inserted or removed elements or characters; for REMOVE in a text, bytes of UTF-8.
        author: empty if unknown, or if edits of several authors arrived at once, as after a time offline.
    """

    path: str
    kind: ChangeKind
    old: JSON = None
    new: JSON = None
    count: int = 1
    author: Author = Author()

    def by(self, author: Author) -> Change:
        """Return the same change with this author."""
        return replace(self, author=author)


@dataclass(frozen=True, slots=True)
class Lagged:
    """Replaces changes that were dropped because they were not read in time. Read the content again.

    Attributes:
        missed: number of dropped changes.
    """

    missed: int


def differences(old: JSON, new: JSON, path: str = "") -> Iterator[Change]:
    """Iterate over the changes between two JSON values: by key in objects, anything else as a whole."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in sorted(old.keys() | new.keys()):
            here = path + pointer(key)
            if key not in new:
                yield Change(here, ChangeKind.DELETE, old=old[key])
            elif key not in old:
                yield Change(here, ChangeKind.SET, new=new[key])
            else:
                yield from differences(old[key], new[key], here)
    elif old != new or type(old) is not type(new):
        yield Change(path, ChangeKind.SET, old=old, new=new)


def plain(value: object) -> JSON:
    """Return a value of pycrdt as JSON: bytes as hex digits, and whole numbers as int, since pycrdt returns floats."""
    if isinstance(value, float):
        return int(value) if value.is_integer() and abs(value) < 2**53 else value
    if isinstance(value, dict | pycrdt.Map):  # not by `to_py`, which raises at XML inside
        return {str(key): plain(item) for key, item in sorted(value.items())}  # pycrdt's order is random
    if isinstance(value, list | tuple | pycrdt.Array):
        return [plain(item) for item in value]
    if isinstance(value, bytes | bytearray):
        return value.hex()
    if isinstance(value, str | int | bool) or value is None:
        return value
    if isinstance(value, pycrdt.XmlElement | pycrdt.XmlFragment):  # their `to_py` raises
        return str(value)
    if isinstance(value, pycrdt.Doc):
        return {"guid": value.guid}
    to_py = getattr(value, "to_py", None)
    return plain(to_py()) if callable(to_py) else str(value)
