"""Parser of Yjs's update format v1, without pycrdt.

    update  = number of sections, sections, deletions
    section = number of structs, writer, first clock, structs
    struct  = info byte, then for GC (0) and Skip (10) a length, else an item: origin?, right origin?, parent (only if
              there is neither origin), key?, content

- One pass without recursion. Its work is limited by the size of the update: each count is followed by at least as many
  bytes.
- Refused are encodings that no Yjs client writes (empty structs, a writer twice, numbers not in their shortest form),
  values that yrs or JavaScript cannot represent, and references of an item to itself or to later items of its writer.
- Unsupported are weak links, XML hooks and the old JSON content: yrs reads these differently from Yjs, so the bytes
  after them would not be parsed as they were checked here.
- Whether an update fits a document is checked in `validation`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

from tallystick_node.contexts.updates.delete_sets import Ranges
from tallystick_node.contexts.updates.delete_sets import read as read_deletes
from tallystick_node.contexts.updates.lib0 import Id, check_end, check_writer, read_id
from tallystick_node.contexts.updates.skip_values import check_json, skip_any

from ..limits import LAST_CLOCK, UPDATE_DEPTH
from .lib0 import malformed, read_number, read_string, skip_bytes, utf16_length


class Kind(IntEnum):
    """Content of a struct. The numbers are those of Yjs."""

    GC = 0
    DELETED = 1
    BINARY = 3
    STRING = 4
    EMBED = 5
    FORMAT = 6
    TYPE = 7
    ANY = 8
    DOCUMENT = 9


_SKIP: Final = 10
HAS_KEY: Final = 0x20
HAS_RIGHT_ORIGIN: Final = 0x40
HAS_ORIGIN: Final = 0x80

_TYPE_NAMED: Final = 3
"""The type with a name: XML elements. XML hooks (5) have one too, but yrs does not read it."""

_TYPES: Final = (0, 1, 2, 4, 6)
"""Types without further data: array, map, text, XML fragment, XML text."""


class Struct(NamedTuple):
    """A run of ids that was inserted together."""

    writer: int
    clock: int
    length: int
    kind: Kind
    parent: str | Id | None
    """Name of the root, or id of the type, that contains it. None: the same as for the origin or the right origin."""
    key: str | None
    """Key in a map. None: not in a map, or the same as for the origin."""
    origin: Id | None
    """Its predecessor when it was inserted: in a list or text the left neighbour, under a key the previous value."""
    right_origin: Id | None
    content: tuple[int, int]
    """Position of its content in the update: first byte, and the one after the last."""
    type_ref: int
    """Number of the nested type in Yjs, for TYPE; otherwise -1."""


class Update(NamedTuple):
    """A parsed update."""

    ranges: dict[int, Ranges]
    """By writer: the clocks it contains, sorted and without overlaps. Skipped clocks are missing."""
    refs: dict[int, int]
    """By writer: one more than the highest clock that structs of other writers refer to."""
    deletes: dict[int, Ranges]
    """By writer: the clocks it deletes."""
    types: int
    """Number of nested types it creates."""
    roots: frozenset[str]
    """Roots it names."""
    links: tuple[tuple[Id, Id], ...]
    """References from an id to one of another writer. Empty if the update has only one writer."""
    halves: tuple[Id, ...]
    """The second ids of characters that have two."""
    structs: tuple[Struct, ...]
    """All structs, if they were requested."""
    has_subdocuments: bool = False


def decode(data: bytes, *, depth_limit: int = UPDATE_DEPTH, with_structs: bool = False) -> Update:
    """Parse an update.

    Raises:
        Invalid: MALFORMED_UPDATE; TOO_DEEP: a value is nested deeper than `depth_limit`.
    """
    try:
        return _Reader(data, depth_limit, with_structs).read()
    except IndexError:
        raise malformed("it ends early") from None
    except UnicodeDecodeError:
        raise malformed("a string is not UTF-8") from None


class _Reader:
    __slots__ = (
        "_at",
        "_data",
        "_depth_limit",
        "_halves",
        "_has_subdocuments",
        "_links",
        "_ranges",
        "_refs",
        "_roots",
        "_structs",
        "_types",
        "_with_structs",
    )  # fmt: skip

    def __init__(self, data: bytes, depth_limit: int, with_structs: bool) -> None:
        self._data = data
        self._at = 0
        self._depth_limit = depth_limit
        self._with_structs = with_structs
        self._ranges: dict[int, Ranges] = {}
        self._refs: dict[int, int] = {}
        self._types = 0
        self._has_subdocuments = False
        self._roots: set[str] = set()
        self._links: list[tuple[Id, Id]] | None = None
        self._halves: list[Id] = []
        self._structs: list[Struct] = []

    def read(self) -> Update:
        data = self._data
        sections, self._at = read_number(data, 0)
        if sections > 1:
            self._links = []
        for _ in range(sections):
            self._read_section()
        deletes, at = read_deletes(data, self._at)
        if at != len(data):
            raise malformed("data follows its end")
        return Update(
            self._ranges, self._refs, deletes, self._types, frozenset(self._roots), tuple(self._links or ()),
            tuple(self._halves), tuple(self._structs), self._has_subdocuments,
        )  # fmt: skip

    def _read_section(self) -> None:
        data = self._data
        number, at = read_number(data, self._at)
        writer, at = read_number(data, at)
        check_writer(writer)
        clock, self._at = read_number(data, at)
        if writer in self._ranges:
            raise malformed("a writer has two sections")
        if not number:
            raise malformed("a section is empty")
        ranges: list[tuple[int, int]] = []
        info = 0
        for _ in range(number):
            info = data[self._at]
            self._at += 1
            if info in (Kind.GC, _SKIP):
                length, self._at = read_number(data, self._at)
            else:
                length = self._read_item(info, writer, clock)
            if not length:
                raise malformed("a struct is empty")
            end = clock + length
            if end > LAST_CLOCK:
                check_end(end)
            if info != _SKIP:
                if ranges and ranges[-1][1] == clock:
                    ranges[-1] = (ranges[-1][0], end)
                else:
                    ranges.append((clock, end))
                if info == Kind.GC and self._with_structs:
                    self._structs.append(
                        Struct(writer, clock, length, Kind.GC, None, None, None, None, (self._at, self._at), -1)
                    )
            clock = end
        if info == _SKIP:
            raise malformed("a section ends with a skip")
        self._ranges[writer] = tuple(ranges)

    def _read_item(self, info: int, writer: int, clock: int) -> int:
        data, at = self._data, self._at
        origin = right_origin = key = None
        parent: str | Id | None = None
        if info & HAS_ORIGIN:
            origin, at = read_id(data, at)
            self._refer(writer, clock, origin)
        if info & HAS_RIGHT_ORIGIN:
            right_origin, at = read_id(data, at)
            self._refer(writer, clock, right_origin)
        if origin is None and right_origin is None:
            parent, at = self._read_parent(at)
            if isinstance(parent, Id):
                self._refer(writer, clock, parent)
            if info & HAS_KEY:
                key, at = read_string(data, at)
        self._at = at
        length = self._read_content(info & 0x1F, writer, clock)
        if self._with_structs:
            kind = Kind(info & 0x1F)
            content = (at, self._at)
            type_ref = data[at] if kind == Kind.TYPE else -1
            self._structs.append(
                Struct(writer, clock, length, kind, parent, key, origin, right_origin, content, type_ref)
            )
        return length

    def _read_parent(self, at: int) -> tuple[str | Id, int]:
        is_root = self._data[at]
        at += 1
        if is_root == 1:
            name, at = read_string(self._data, at)
            self._roots.add(name)
            return name, at
        if is_root:
            raise malformed("a parent is neither a root nor an id")
        return read_id(self._data, at)

    def _refer(self, writer: int, clock: int, to: Id) -> None:
        if to.writer == writer:
            if to.clock >= clock:
                raise malformed("it refers to items after it")
            return
        if to.clock >= self._refs.get(to.writer, 0):
            self._refs[to.writer] = to.clock + 1
        if self._links is not None:
            self._links.append((Id(writer, clock), to))

    def _read_content(self, kind: int, writer: int, clock: int) -> int:
        """Skip the content of an item, and return its length in ids."""
        data, at = self._data, self._at
        length = 1
        if kind == Kind.STRING:
            text, at = read_string(data, at)
            length = utf16_length(text)
            if length != len(text):
                self._record_surrogates(text, writer, clock)
        elif kind == Kind.ANY:
            length, at = read_number(data, at)
            if length > len(data) - at:
                raise malformed("an item has more values than the update has bytes")
            for _ in range(length):
                at = skip_any(data, at, self._depth_limit)
        elif kind == Kind.DELETED:
            length, at = read_number(data, at)
        elif kind == Kind.TYPE:
            at = self._read_type(at)
        elif kind == Kind.BINARY:
            at = skip_bytes(data, at)
        elif kind in (Kind.EMBED, Kind.FORMAT):
            if kind == Kind.FORMAT:
                _, at = read_string(data, at)
            text, at = read_string(data, at)
            check_json(text, self._depth_limit)
        elif kind == Kind.DOCUMENT:  # a guid and options; the content is a document of its own
            self._has_subdocuments = True
            at = skip_any(data, read_string(data, at)[1], self._depth_limit)
        else:
            raise malformed(f"content of kind {kind} is not supported")
        self._at = at
        return length

    def _record_surrogates(self, text: str, writer: int, clock: int) -> None:
        for character in text:
            clock += 1
            if character > "\uffff":
                self._halves.append(Id(writer, clock))
                clock += 1

    def _read_type(self, at: int) -> int:
        self._types += 1
        kind = self._data[at]
        at += 1
        if kind in _TYPES:
            return at
        if kind == _TYPE_NAMED:
            return read_string(self._data, at)[1]
        raise malformed(f"nested types of kind {kind} are not supported")
