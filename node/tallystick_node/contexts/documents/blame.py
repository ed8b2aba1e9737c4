"""Blame: returns the author of each part of a document.

- A line is a key, a list element, or a run of characters of one edit: `/notes/0-12` are the characters from 0 up to,
  not including, 12. A nested type has a line of its own without content, and lines for its parts.
- Values come from pycrdt and ids from the layout; both have the same order.
- Pages are limited in lines and bytes. A page continues by position, so lines may repeat or be missing if the document
  is edited between two pages.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from pycrdt import Array, Map, Text, XmlElement, XmlFragment, XmlText

from tallystick._generated import worker_pb2
from tallystick._model.json import pointer
from tallystick.errors import Invalid, Reason
from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents import limits as own
from tallystick_node.contexts.documents.content_edits import own_value
from tallystick_node.contexts.documents.crdt import Crdt, call_pycrdt
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.document_cache import DocumentCache
from tallystick_node.contexts.documents.overlaps import EditAuthors, LayoutCache
from tallystick_node.contexts.documents.to_json import RESERVED_ROOT, check_readable, list_values, plain, roots_of
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.updates.decode import Kind
from tallystick_node.contexts.updates.layout import Item, Layout
from tallystick_node.contexts.updates.lib0 import Id, utf16_length
from tallystick_node.contexts.updates.positions import Parent

_EMPTY: Final = {Map: b"{}", Array: b"[]", Text: b'""'}
_TOKEN_CHARS: Final = 32
_XML: Final = (XmlElement, XmlText, XmlFragment)


type _Place = tuple[int, int]
"""Where a page starts: number of the piece, and characters to skip in it."""


class _Piece(NamedTuple):
    """A value or text with its first id."""

    path: tuple[str, ...]
    at: Id
    value: bytes
    """JSON text; empty for characters."""
    characters: str = ""
    start: int = 0
    """Of characters: their position in the text."""
    place: _Place = (0, 0)


class _Pieces:
    """The pieces of a document or root, read as far as pages have needed them."""

    def __init__(self, crdt: Crdt, layout: Layout, root: str) -> None:
        self.source = crdt, layout, root
        roots = roots_of(crdt)
        names = [name for name in sorted(roots) if name != RESERVED_ROOT and root in ("", name)]
        self._unread = chain.from_iterable(_child_pieces((name,), name, roots[name], layout) for name in names)
        self._read: list[_Piece] = []

    def __iter__(self) -> Iterator[_Piece]:
        yield from self._read
        for piece in self._unread:
            self._read.append(piece)
            yield piece


class BlameQuery:
    """Answers blame requests from the documents of a cache."""

    def __init__(self, database: DocumentDatabase, cache: DocumentCache, layouts: LayoutCache) -> None:
        self._database = database
        self._cache = cache
        self._layouts = layouts
        self._unfinished: _Pieces | None = None

    def blame(self, asked: worker_pb2.Blame) -> context_pb2.BlameResponse:
        """Return a page of lines.

        Raises:
            Invalid: TOO_LARGE, the document exceeds `LAYOUT_BYTES`; INVALID_VALUE, a list cannot be read;
                INVALID_REQUEST, no page starts at the given position. RowDamaged, CrdtError; and as
                `DocumentCache.open`.
        """
        loaded = self._cache.open(ContextId.of(asked.id))
        layout = self._layouts.of(loaded)
        if layout is None:
            raise Invalid(
                f"the document exceeds {own.LAYOUT_BYTES} bytes, the maximum for `blame`",
                reason=Reason.TOO_LARGE,
                metadata={"limit": str(own.LAYOUT_BYTES)},
            )
        every, self._unfinished = self._unfinished, None
        if every is None or every.source != (loaded.crdt, layout, asked.root):
            check_readable(loaded.crdt)
            every = call_pycrdt(_Pieces, loaded.crdt, layout, asked.root)
        pieces, following = call_pycrdt(_read_pieces, loaded.crdt, every, _place_of(asked.after))
        ends = [Id(piece.at.writer, piece.at.clock + max(0, utf16_length(piece.characters) - 1)) for piece in pieces]
        authors = EditAuthors(self._database, loaded.row, chain((piece.at for piece in pieces), ends))
        lines = list(islice(_lines(pieces, authors), own.BLAME_LINES + 1))
        if len(lines) > own.BLAME_LINES:
            following = lines.pop()[0]
        response = context_pb2.BlameResponse(lines=(line for _, line in lines), more=following is not None)
        if following is not None:
            self._unfinished = every
            response.next = "{}.{}".format(*following)
        return response


def _place_of(token: str) -> _Place:
    if not token:
        return 0, 0
    pieces, _, characters = token.partition(".")
    if not (pieces.isdecimal() and characters.isdecimal() and len(token) <= _TOKEN_CHARS):
        raise Invalid(f"no page starts at {token!r:.40}", reason=Reason.INVALID_REQUEST, metadata={"field": "after"})
    return int(pieces), int(characters)


def _read_pieces(crdt: Crdt, pieces: _Pieces, after: _Place) -> tuple[list[_Piece], _Place | None]:
    """Return a page of pieces, and where the next page starts if there are more."""
    found: list[_Piece] = []
    size_bytes = 0
    first, characters = after
    with crdt.doc.transaction():
        for number, each in enumerate(islice(pieces, first, None), first):
            piece = each._replace(place=(number, 0))
            if number == first and characters:
                if characters >= len(piece.characters):
                    continue
                piece = _remove_start(piece, piece.characters[:characters])
            size_bytes += len(piece.value) + len(piece.characters.encode())
            if len(found) >= own.BLAME_LINES or (size_bytes > own.BLAME_BYTES and found):
                return found, piece.place
            found.append(piece)
    return found, None


def _remove_start(piece: _Piece, head: str) -> _Piece:
    """Return a piece without its first characters."""
    return piece._replace(
        at=Id(piece.at.writer, piece.at.clock + utf16_length(head)),
        characters=piece.characters[len(head) :],
        start=piece.start + len(head),
        place=(piece.place[0], piece.place[1] + len(head)),
    )


def _child_pieces(path: tuple[str, ...], parent: Parent, value: Any, layout: Layout) -> Iterator[_Piece]:
    if isinstance(value, Map):
        for key in sorted(value.keys()):
            item = layout.of_key(parent, key)
            if item is not None:
                yield from _value_pieces(
                    (*path, key), Id(item.writer, item.clock + item.length - 1), value[key], layout
                )
    elif isinstance(value, Array):
        ids = ((item, item.clock + n) for item in layout.sequence(parent) for n in range(item.length))
        for index, ((item, clock), content) in enumerate(zip(ids, list_values(value), strict=False)):
            element = value[index] if item.kind is Kind.TYPE else content
            yield from _value_pieces((*path, str(index)), Id(item.writer, clock), element, layout)
    elif isinstance(value, Text):
        yield from _text_pieces(path, layout.sequence(parent), value)
    else:
        for index, (item, child) in enumerate(zip(layout.sequence(parent), value.children, strict=False)):
            yield _Piece((*path, str(index)), item.id, _json(str(child)))


def _value_pieces(path: tuple[str, ...], at: Id, value: object, layout: Layout) -> Iterator[_Piece]:
    if isinstance(value, (Map, Array, Text)):
        yield _Piece(path, at, _EMPTY[type(value)])
        yield from _child_pieces(path, at, value, layout)
    else:
        yield _Piece(path, at, _json(str(value) if isinstance(value, _XML) else plain(value)))


def _text_pieces(path: tuple[str, ...], items: Iterable[Item], text: Text) -> Iterator[_Piece]:
    """Yield the characters of each item. Items count UTF-16 units, paths count characters."""
    units: list[str | bytes] = []
    for value, _ in text.diff():
        if isinstance(value, str):
            for character in value:
                units.append(character)
                if character > "\uffff":
                    units.append("")  # the character's second id
        else:
            units.append(_json(plain(own_value(value))))
    at = place = 0
    for item in items:
        taken = units[at : at + item.length]
        at += item.length
        if len(taken) == 1 and isinstance(taken[0], bytes):
            yield _Piece((*path, f"{place}-{place + 1}"), item.id, taken[0])
            place += 1
            continue
        characters = "".join(unit for unit in taken if isinstance(unit, str))
        if characters:
            yield _Piece(path, item.id, b"", characters, place)
        place += len(characters)


def _lines(pieces: Iterable[_Piece], authors: EditAuthors) -> Iterator[tuple[_Place, context_pb2.BlameLine]]:
    """Yield a line for each piece, with its position; characters are split and joined so that each line is of one
    edit."""
    run: _Piece | None = None
    edit = context_pb2.Edit()
    for piece in chain.from_iterable(_cut(piece, authors) for piece in pieces):
        by = authors.of(piece.at)
        if (
            run is not None
            and run.characters
            and piece.characters
            and (run.path, run.start + len(run.characters), _edit_id(edit)) == (piece.path, piece.start, _edit_id(by))
        ):
            run = run._replace(characters=run.characters + piece.characters)
            continue
        if run is not None:
            yield run.place, _line(run, edit)
        run, edit = piece, by
    if run is not None:
        yield run.place, _line(run, edit)


def _edit_id(edit: context_pb2.Edit) -> tuple[int, int]:
    return (edit.number, edit.writer)


def _cut(piece: _Piece, authors: EditAuthors) -> Iterator[_Piece]:
    """Split characters where another edit of the same writer starts."""
    while (size := utf16_length(piece.characters)) > 0:
        left = authors.of(piece.at).end_clock - piece.at.clock
        if left >= size or left < 1:
            break
        head = _first_units(piece.characters, left)
        yield piece._replace(characters=head)
        piece = _remove_start(piece, head)
    yield piece


def _first_units(characters: str, count: int) -> str:
    """Return the first `count` UTF-16 units, but at least one character."""
    if characters.isascii():
        return characters[:count]
    head = characters.encode("utf-16-le")[: 2 * count].decode("utf-16-le", "ignore")
    return head or characters[:1]


def _line(piece: _Piece, edit: context_pb2.Edit) -> context_pb2.BlameLine:
    path, value = piece.path, piece.value
    if piece.characters:
        path = (*path, f"{piece.start}-{piece.start + len(piece.characters)}")
        value = _json(piece.characters)
    return context_pb2.BlameLine(path=pointer(*path), value=value, edit=edit)


def _json(value: object) -> bytes:
    text = json.dumps(value, ensure_ascii=False, allow_nan=False).encode()
    return text if len(text) <= own.BLAME_VALUE_BYTES else b"null"
