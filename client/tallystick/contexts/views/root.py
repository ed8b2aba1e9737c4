"""The base class of views, and the checks that each root is used as one kind only.

If a root is requested with a wrong type, pycrdt returns an empty one without an error, and what is written to it is
invisible to those who use the right type. Therefore:

- The first edit of a root records its kind in the root `tallystick`, once the transaction has succeeded: undone in the
  same update, the entry would take away that of another replica. Later another kind is refused as `TYPE_CLASH`, and so
  is a kind that doesn't match the context's schema or the existing content.
- Two replicas may record different kinds concurrently. After merging, one kind applies. Views of the other kind raise
  `TYPE_CLASH`, and their content is not shown.
- Root names that start with `tallystick` are reserved.
- pycrdt fixes the type of a root at the first access, so a root is not accessed until its type is known.
- A root that contains characters is never read as a list, whatever its kind: see `typed_document.py`.
- A view must not keep objects of the replica, except those that `_root` refreshes when the document is replaced.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import ClassVar, Final, Protocol, cast

import orjson
import pycrdt

from tallystick._model.json import JSON
from tallystick._model.root_names import check_root_name
from tallystick.contexts import typed_document
from tallystick.contexts.typed_document import GroupOf, KeyIndex, SharedType, holds_characters, peek_root
from tallystick.contexts.views.kinds import RESERVED, Kind, kinds_of, needs_exact_read, root_key
from tallystick.contexts.views.values import Value, read_value
from tallystick.errors import Invalid, Reason

_PLAIN: Final = frozenset({type(None), bool, int, float, str, bytearray, list, dict})
"""Types of plain values in pycrdt. All others are shared types."""

DELETED: Final = "deleted"
"""The mark of an edit that only deletes. Without it, the edit would look like another's equal deletion."""

ABSENT: Final = object()
"""Result of `get_or_absent` for a missing key."""

MapRoot = pycrdt.Map[object]
ListRoot = pycrdt.Array[object]
TextRoot = pycrdt.Text

type RootType = type[MapRoot] | type[ListRoot] | type[TextRoot]

TYPES: Final[Mapping[Kind, RootType]] = {
    Kind.MAP: pycrdt.Map,
    Kind.LIST: pycrdt.Array,
    Kind.TEXT: pycrdt.Text,
    Kind.COUNTER: pycrdt.Map,
    Kind.SET: pycrdt.Map,
    Kind.REGISTER: pycrdt.Map,
    Kind.BOARD: pycrdt.Map,
}
"""The pycrdt type of each kind."""

type Document = pycrdt.Doc[SharedType]


class ReplicaAccess(Protocol):
    """The parts of a context that views use."""

    @property
    def doc(self) -> Document:
        """The current document of the replica."""
        ...

    @property
    def writer(self) -> int:
        """Writer id of the replica. No other replica uses it.

        Raises:
            Unavailable: the context isn't open yet.
        """
        ...

    @property
    def actor(self) -> str:
        """Name under which the edits are recorded."""
        ...

    @property
    def schema(self) -> JSON:
        """Schema given when the context was created: `{"roots": {name: {"type": ...}}, "strict": ...}`, or None."""
        ...

    def transaction(self, cause: str = "") -> AbstractContextManager[object]:
        """Group edits into one update. A nested transaction is part of the outer one.

        Raises:
            Unavailable: the context isn't open yet.
            Overloaded: too many edits wait for a majority.
        """
        ...

    def unix_ms(self) -> int:
        """Return this machine's time in milliseconds since 1970."""
        ...


def reserved_root(doc: Document) -> MapRoot:
    """Return the root that stores the kinds."""
    return cast("MapRoot", doc.get(RESERVED, type=pycrdt.Map))


def leave_mark(doc: Document, key: str) -> None:
    """Give the open edit an invisible item, by which nodes know what it means, or whether they have it."""
    marks = _reserved(doc)
    marks[key] = True
    del marks[key]


def get_or_absent(root: MapRoot, key: str) -> object:
    """Return the value of a key, or `ABSENT`."""
    with root.doc.transaction() as transaction:
        inner = typed_document.native_transaction(transaction)  # `root.get` would begin four transactions
        if not root.integrated.has(inner, key):
            return ABSENT
        value: object = root.integrated.get(inner, key)
    return value if type(value) in _PLAIN else root[key]


def _reserved(doc: Document) -> MapRoot:
    """Return the root that stores the kinds, without a new pycrdt object if the replica already has one."""
    known = doc.typed.get(RESERVED) if isinstance(doc, typed_document.Document) else None
    return known if isinstance(known, pycrdt.Map) else cast("MapRoot", doc.get(RESERVED, type=pycrdt.Map))


def kinds_in(doc: Document) -> dict[str, Kind]:
    """Return the kinds of roots, with those that the open transaction will record."""
    return {name: Kind(kind) for name, kind in _new_kinds(doc).items()} | kinds_of(read_items(reserved_root(doc)))


def _new_kinds(doc: Document) -> Mapping[str, str]:
    return (doc.new_kinds if isinstance(doc, typed_document.Document) else None) or {}


def schema_kind(schema: object, name: str) -> str | None:
    """Return the kind of a root in a schema, or None.

    Raises:
        Invalid: `TYPE_CLASH`: the schema is strict and does not contain the root.
    """
    if not isinstance(schema, Mapping):
        return None
    roots = schema.get("roots")
    root = roots.get(name) if isinstance(roots, Mapping) else None
    if isinstance(root, Mapping):
        kind = root.get("type")
        return kind if isinstance(kind, str) else None
    if root is None and schema.get("strict") is True:
        raise Invalid(
            f"the schema of this context is strict and has no root {name!r}",
            reason=Reason.TYPE_CLASH,
            metadata={"root": name},
        )
    return None


def declare_known_roots(doc: Document) -> None:
    """Set the type of each root that has a recorded kind, so that it can be observed."""
    roots = typed_roots(doc)
    for name, kind in kinds_in(doc).items():
        if roots.get(name) is None:
            doc.get(name, type=TYPES[kind])


def set_all_root_types(doc: Document) -> None:
    """Set the types of all roots: by their recorded kinds, or else by their content."""
    declare_known_roots(doc)
    roots, typed = known_roots(doc), typed_roots(doc)
    for name in [name for name in roots if typed.get(name) is None]:
        found = infer_type(doc, name, roots)
        if found is not None:
            doc.get(name, type=found)


def known_roots(doc: Document) -> dict[str, SharedType | None]:
    """Return all roots of the replica, with None for those whose type was not set yet."""
    return dict(doc.items())


def typed_roots(doc: Document) -> Mapping[str, SharedType | None]:
    """Return the roots whose types the replica has recorded. Roots that were only read are not among them."""
    return doc.typed if isinstance(doc, typed_document.Document) else known_roots(doc)


def infer_type(doc: Document, name: str, roots: Mapping[str, SharedType | None]) -> RootType | None:
    """Return the type that fits the content of a root without a recorded kind, or None if it is empty.

    A root without a type is checked in a copy of the document, since the first access fixes its type in the replica.
    With a wrong type, pycrdt panics as soon as the right one is observed.
    """
    if name not in roots:
        return None
    if roots[name] is None:
        copy: Document = pycrdt.Doc()
        copy.apply_update(doc.get_update())
        doc = copy
    if len(peek_root(doc, name, pycrdt.Map())):
        return pycrdt.Map
    if not len(peek_root(doc, name, pycrdt.Array())):
        return None
    runs = peek_root(doc, name, pycrdt.Text()).diff()
    return pycrdt.Text if any(isinstance(run, str) for run, _ in runs) else pycrdt.Array


def has_characters(doc: Document, name: str) -> bool:
    """Return whether the root contains text, so that it must not be read as a list; see `typed_document.py`."""
    return doc.holds_characters(name) if isinstance(doc, typed_document.Document) else holds_characters(doc, name)


class View[RootT: (pycrdt.Map[object], pycrdt.Array[object], pycrdt.Text)]:
    """A root of a context, as one kind. Created by the context. It stays valid when the document is replaced."""

    kind: ClassVar[Kind]

    def __init__(self, held: ReplicaAccess, name: str) -> None:
        check_root_name(name)
        self._held = held
        self._name = name
        self._path = f"/{name}"
        self._type = TYPES[self.kind]
        self._key = root_key(name)
        self._doc = held.doc
        self._reserved = reserved_root(self._doc)
        self._bound: RootT | None = None
        self._is_declared = False
        self._check_schema()
        self._root()

    @property
    def name(self) -> str:
        """Name of the root."""
        return self._name

    def check(self) -> None:
        """Raise `Invalid` (`TYPE_CLASH`) if the root has another kind."""
        self._root()

    def _root(self) -> RootT:
        """Return the root of the current document. If it does not exist yet, return an empty one outside the document.

        Raises:
            Invalid: `TYPE_CLASH`: the root has another kind.
        """
        doc = self._held.doc
        if doc is not self._doc:
            self._close()
            self._doc, self._reserved, self._bound = doc, reserved_root(doc), None
        declared = self._declared_kind()
        if declared is not None and declared != self.kind:
            self._clash(declared)
        self._is_declared = declared is not None
        if self._bound is None:
            if not self._is_there(doc):
                return peek_root(pycrdt.Doc(), self._name, cast("RootT", self._type()))
            self._bound = cast("RootT", doc.get(self._name, type=self._type))
        if self._type is pycrdt.Array and has_characters(doc, self._name):
            self._clash(Kind.TEXT)
        return self._bound

    @contextmanager
    def _edit(self, root: RootT | None = None, *, sets: Iterable[str] = ()) -> Iterator[RootT]:
        """Open a transaction and return the root. Validate values first, since pycrdt can't roll back a transaction.

        Args:
            root: result of `_root`, if it was just called.
            sets: the keys of a map that the edit sets.
        """
        root = self._root() if root is None else root
        doc = self._doc
        indexed = doc if isinstance(doc, typed_document.Document) and doc.is_in_transaction and doc.is_indexed else None
        with self._held.transaction():
            if self._held.doc is not self._doc:
                root = self._root()
            if not self._is_declared:
                self._declare()
                root = self._root()
            yield root
            if indexed is not None and indexed.indexes:  # the transaction goes on, and may read what was written
                indexed.indexed_state = indexed.get_state()
                if self._name in indexed.indexes:
                    indexed.indexes[self._name].writes(sets)

    def _keys_from(self, begin: str) -> list[str]:
        """Return the keys of a map that begin so, sorted."""
        root, index = self._indexed()
        if index is None:
            return sorted(key for key in root.keys() if key.startswith(begin))  # noqa: SIM118
        return [key for key in index.starting_with(begin) if key in root]

    def _count(self, group_of: GroupOf) -> int:
        """Return the number of tasks or elements that the keys of a map belong to."""
        root, index = self._indexed()
        if index is None or typed_document.open_transaction(root.doc) is not None:
            return len(set(map(group_of, root.keys())) - {None})
        return index.count(group_of)

    def _indexed(self) -> tuple[MapRoot, KeyIndex | None]:
        root = cast("MapRoot", self._root())  # type: ignore[redundant-cast]  # by mypy's view of one RootT
        if self._bound is None or not isinstance(self._doc, typed_document.Document):
            return root, None
        return root, self._doc.index_of(self._name, root)

    def _close(self) -> None:
        """Stop observing the document."""
        if isinstance(self._doc, typed_document.Document):
            self._doc.close_indexes()

    def _declare(self) -> None:
        if isinstance(self._doc, typed_document.Document) and self._doc.new_kinds is not None:
            self._doc.new_kinds[self._name] = str(self.kind)
        else:
            self._reserved[self._key] = str(self.kind)

    def _declared_kind(self) -> str | None:
        kind = get_or_absent(self._reserved, self._key)
        return kind if isinstance(kind, str) else _new_kinds(self._doc).get(self._name)

    def _is_there(self, doc: Document) -> bool:
        """Return whether the root exists with this view's type. A root without content may still get any kind."""
        roots = known_roots(doc)
        settled = roots.get(self._name)
        if settled is not None and not isinstance(settled, self._type):
            self._clash(type(settled).__name__.lower())
        if self._is_declared:
            return True
        found = infer_type(doc, self._name, roots)
        if found is not None and found is not self._type:
            self._clash(found.__name__.lower())
        return found is not None

    def _check_schema(self) -> None:
        kind = schema_kind(self._held.schema, self._name)
        if kind is not None and kind != self.kind:
            self._clash(kind)

    def _clash(self, kind: str) -> None:
        raise Invalid(
            f"the root {self._name!r} is a {kind}, not a {self.kind}",
            reason=Reason.TYPE_CLASH,
            metadata={"root": self._name, "type": kind},
        )


def read_items(root: MapRoot) -> dict[str, Value]:
    """Return the content of a map, sorted by key, since pycrdt's order differs between replicas."""
    items = orjson.loads(str(root))
    return {key: read_value(root.get(key) if needs_exact_read(items[key]) else items[key]) for key in sorted(items)}


def read_list(root: ListRoot) -> list[Value]:
    """Return the content of a list. Reading items one by one would take quadratic time in pycrdt."""
    values = orjson.loads(str(root))
    return [read_value(root[index] if needs_exact_read(value) else value) for index, value in enumerate(values)]
