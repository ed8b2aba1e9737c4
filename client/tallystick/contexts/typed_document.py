"""The pycrdt document of a replica, with a record of the types of its roots.

- pycrdt learns the type of a root from the first `doc.get(name, type=...)`; until then the root can't be observed.
- Two replicas may use the same root as a list and as a text before they sync. If pycrdt reads such a root as a list,
  characters beyond ASCII make it panic, or hang while it holds the GIL. So call `holds_characters` before a list is
  read or written. Nested types carry their own type, and nodes refuse updates with a wrong one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias, TypeVar

import pycrdt

from tallystick._model.json import JSON
from tallystick.contexts.changes import plain
from tallystick.contexts.key_index import KeyIndex
from tallystick.errors import Corrupt, TallystickError

SharedType: TypeAlias = "pycrdt.Map[object] | pycrdt.Array[object] | pycrdt.Text"
"""Types that a root can have."""

RootT = TypeVar("RootT", "pycrdt.Map[object]", "pycrdt.Array[object]", pycrdt.Text)


class Document(pycrdt.Doc[SharedType]):
    """A pycrdt document that reports each root when its type is first known.

    Attributes:
        typed: the roots whose types are known, by name.
        on_typed: called with each new one, inside the transaction that set its type.
        came: number of applied updates.
        changed: number of changes, if a `Replica` counts them.
        new_kinds: kinds of roots that are recorded when the open transaction has succeeded, by name; None: each kind is
            recorded at once.
        indexes: the sorted keys of the maps that were searched, by name.
        indexed_state: during a transaction, the state vector up to which `indexes` know all keys that were set. It
            falls behind if the program edits through pycrdt, and not through views.
    """

    def __init__(self, client_id: int) -> None:
        super().__init__(client_id=client_id)
        self.typed: dict[str, SharedType] = {}
        self.on_typed: Callable[[str, SharedType], None] | None = None
        self.came = 0
        self.changed: int | None = None
        self.new_kinds: dict[str, str] | None = None
        self.indexes: dict[str, KeyIndex] = {}
        self.indexed_state = b""
        self._looked: dict[str, tuple[int, bool]] = {}

    def __setitem__(self, key: str, value: SharedType) -> None:
        """Set a root; `get` calls this too."""
        super().__setitem__(key, value)
        known = self.typed.get(key)
        if known is None or type(known) is not type(value):
            self.typed[key] = value
            if self.on_typed is not None:
                self.on_typed(key, value)

    @property
    def is_in_transaction(self) -> bool:
        """Whether a transaction is open, whose changes are not counted yet."""
        return self._txn is not None

    def transaction(self, origin: object = None) -> pycrdt.Transaction:
        """Return the open transaction, or a new one. Those of a `Replica` have an origin; mere reads have none."""
        if origin is not None and self.indexes and self._txn is None:
            self.indexed_state = self.get_state()
            for index in self.indexes.values():
                index.forget_writes()
        return super().transaction(origin)

    @property
    def is_indexed(self) -> bool:
        """Whether `indexes` know all keys that were set."""
        return not self.indexes or self._txn is None or self.indexed_state == self.get_state()

    def index_of(self, name: str, root: pycrdt.Map[object]) -> KeyIndex | None:
        """Return the index of a map's keys; None while the open transaction may have set keys that it lacks."""
        if not self.is_indexed:
            return None
        index = self.indexes.get(name)
        if index is None or index.made_during not in (None, self.changed):
            if index is not None:
                index.close()
            index = self.indexes[name] = KeyIndex(root, self.changed if self.is_in_transaction else None)
            self.indexed_state = self.get_state()
        return index

    def close_indexes(self) -> None:
        """Stop observing the maps. pycrdt allows that only on the thread that began it."""
        while self.indexes:
            self.indexes.popitem()[1].close()

    def apply_update(self, update: bytes) -> None:
        """Apply an update, and count it."""
        self.came += 1
        super().apply_update(update)

    def root_names(self) -> list[str]:
        """Return the names of all roots. `keys` would make an object for each."""
        with self.transaction() as transaction:
            return list(self._doc.roots(transaction._txn))  # type: ignore[arg-type]  # noqa: SLF001 - it is open

    def holds_characters(self, name: str) -> bool:
        """Return whether the root contains text and must not be read as a list. Cached until the next update."""
        known = self._looked.get(name)
        if known is None or known[0] != self.came:
            known = self._looked[name] = self.came, holds_characters(self, name)
        return known[1]


def peek_root(doc: pycrdt.Doc[SharedType], name: str, root: RootT) -> RootT:
    """Return the root as this type, without calling `on_typed`."""
    pycrdt.Doc.__setitem__(doc, name, root)
    return root


def holds_characters(doc: pycrdt.Doc[SharedType], name: str) -> bool:
    """Return whether a root whose type is known contains text."""
    return str(peek_root(doc, name, pycrdt.Text())) != ""


def content_of(doc: Document, name: str, root: SharedType) -> JSON:
    """Return the content of a root as JSON. A list that contains characters is returned as text."""
    if isinstance(root, pycrdt.Array) and doc.holds_characters(name):
        return str(peek_root(doc, name, pycrdt.Text()))
    return plain(root)


@contextmanager
def convert_panics() -> Iterator[None]:
    """Raise errors of pycrdt as `Corrupt`.

    pycrdt's `PanicException` is a BaseException without a public name, so it is matched by name. Other BaseExceptions
    and errors of Tallystick pass unchanged.

    Raises:
        Corrupt: pycrdt failed.
    """
    try:
        yield
    except TallystickError:
        raise
    except BaseException as error:
        if isinstance(error, Exception) or type(error).__name__ == "PanicException":
            raise Corrupt(f"pycrdt: {error}") from error
        raise
