"""Writes updates of one writer in Yjs's format v1, without pycrdt. `decode.py` describes the format."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tallystick_node.contexts.limits import UPDATE_DEPTH
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates.decode import HAS_KEY, HAS_ORIGIN, HAS_RIGHT_ORIGIN, Kind, Struct
from tallystick_node.contexts.updates.delete_sets import Deletes
from tallystick_node.contexts.updates.lib0 import Id, read_number, read_string, write_number
from tallystick_node.contexts.updates.positions import Position
from tallystick_node.contexts.updates.skip_values import skip_any


class Content(NamedTuple):
    """Content of a struct.

    Attributes:
        length: in ids.
        data: encoded; characters and values without the number before them, so that they can be joined.
    """

    kind: Kind
    length: int
    data: bytes = b""


def content_of(update: bytes, struct: Struct, clock: int, length: int) -> Content:
    """Return the content of `length` ids of a struct, from `clock` on."""
    (start, end), offset = struct.content, clock - struct.clock
    is_whole = length == struct.length
    if struct.kind in (Kind.GC, Kind.DELETED):
        start = end
    elif struct.kind is Kind.STRING and not is_whole:
        units = read_string(update, start)[0].encode("utf-16-le")[2 * offset : 2 * (offset + length)]
        return Content(Kind.STRING, length, units.decode("utf-16-le", "replace").encode())
    elif struct.kind in (Kind.STRING, Kind.ANY):
        start = read_number(update, start)[1]
        if not is_whole:
            start = _skip_values(update, start, offset)
            end = _skip_values(update, start, length)
    return Content(struct.kind, length, update[start:end])


def _skip_values(update: bytes, at: int, count: int) -> int:
    for _ in range(count):
        at = skip_any(update, at, UPDATE_DEPTH)
    return at


def encode_struct(content: Content, left: Id | None, right: Id | None, place: Position | None = None) -> bytes:
    """Encode content that is inserted between two ids. Without either, it needs its `place`, unless it is GC."""
    has_key = place is not None and place.key is not None
    out = bytearray(
        (content.kind | (HAS_ORIGIN if left else 0) | (HAS_RIGHT_ORIGIN if right else 0) | (HAS_KEY if has_key else 0),)
    )
    for number in (*(left or ()), *(right or ())):
        write_number(out, number)
    if place is not None and left is None and right is None:
        _write_place(out, place)
    if content.kind is Kind.STRING:
        write_number(out, len(content.data))
    elif content.kind in (Kind.GC, Kind.DELETED, Kind.ANY):
        write_number(out, content.length)
    return bytes(out) + content.data


def _write_place(out: bytearray, place: Position) -> None:
    if isinstance(place.parent, str):
        out.append(1)
        _write_string(out, place.parent)
    else:
        for number in (0, *place.parent):
            write_number(out, number)
    if place.key is not None:
        _write_string(out, place.key)


def _write_string(out: bytearray, text: str) -> None:
    data = text.encode()
    write_number(out, len(data))
    out += data


def encode_update(first: Id, structs: Sequence[bytes], deletes: Deletes) -> bytes:
    """Return an update with encoded structs, whose ids start at `first`, and with deletions."""
    out = bytearray()
    for number in (1, len(structs), *first) if structs else (0,):
        write_number(out, number)
    out += b"".join(structs)
    deletions.write(out, deletes)
    return bytes(out)
