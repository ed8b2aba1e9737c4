"""The pycrdt document of a replica, with a record of the types of its roots.

- pycrdt learns the type of a root from the first `doc.get(name, type=...)`; until then the root can't be observed.
- Two replicas may use the same root as a list and as a text before they sync. If pycrdt reads such a root as a list,
  characters beyond ASCII make it panic, or hang while it holds the GIL. So call `holds_characters` before a list is
  read or written. Nested types carry their own type, and nodes refuse updates with a wrong one.

This is the only module that uses private names of pycrdt.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, TypeAlias

import pycrdt

from tallystick._model.json import JSON
from tallystick.contexts.changes import plain
from tallystick.errors import Corrupt, TallystickError

SharedType: TypeAlias = "pycrdt.Map[object] | pycrdt.Array[object] | pycrdt.Text"
"""Types that a root can have."""


RESORT_FROM: Final = 1000
"""Number of keys in one change from which all are sorted again, which is faster than inserting each."""

type GroupOf = Callable[[str], str | None]
"""Returns the task or element that a key belongs to, or None."""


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
            return list(self._doc.roots(native_transaction(transaction)))

    def stack_item(self, deleted: pycrdt.IdSet, written: pycrdt.IdSet) -> pycrdt.StackItem[None]:
        """Return an item with which an undo manager reverts these changes."""
        return pycrdt.StackItem(self._doc, deleted, written)

    def holds_characters(self, name: str) -> bool:
        """Return whether the root contains text and must not be read as a list. Cached until the next update."""
        known = self._looked.get(name)
        if known is None or known[0] != self.came:
            known = self._looked[name] = self.came, holds_characters(self, name)
        return known[1]


def peek_root[RootT: (pycrdt.Map[object], pycrdt.Array[object], pycrdt.Text)](
    doc: pycrdt.Doc[SharedType], name: str, root: RootT
) -> RootT:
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


def open_transaction(doc: pycrdt.Doc[Any]) -> pycrdt.Transaction | None:
    """Return the open transaction of a document, without beginning one."""
    return doc._txn  # noqa: SLF001 - it has no public name


def native_transaction(transaction: pycrdt.Transaction) -> Any:
    """Return an open transaction in the form that the methods of `root.integrated` take."""
    return transaction._txn  # noqa: SLF001 - it has no public name


class KeyIndex:
    """The keys of one root. pycrdt reports changes when a transaction ends; until then, writers call `writes`.

    Attributes:
        made_during: number of the transaction that was open when the index was made, or None. Such an index is made
            again afterwards, since pycrdt never reports a key that is set and deleted in one transaction.
    """

    def __init__(self, root: pycrdt.Map[object], made_during: int | None) -> None:
        self.made_during = made_during
        self._keys = sorted(root.keys())
        self._written: list[str] = []
        self._groups: dict[GroupOf, Counter[str | None]] = {}
        self.observe(root)

    def observe(self, root: pycrdt.Map[object]) -> None:
        """Follow the root until `close` is called. It must not have changed since the last `close`."""
        self.close = root.integrated.observe(self._on_event).drop

    def writes(self, keys: Iterable[str]) -> None:
        """Record that the open transaction sets these keys."""
        for key in keys:
            _insert(self._written, key)

    def forget_writes(self) -> None:
        """Forget the keys of `writes`: pycrdt has reported those that stayed."""
        self._written.clear()

    def starting_with(self, begin: str) -> list[str]:
        """Return the keys that begin so, sorted. They include those that the open transaction has deleted."""
        return sorted({*_starting_with(self._keys, begin), *_starting_with(self._written, begin)})

    def count(self, group_of: GroupOf) -> int:
        """Return the number of groups that had keys when the last transaction ended."""
        if group_of not in self._groups:
            self._groups[group_of] = Counter(map(group_of, self._keys))
        return len(self._groups[group_of]) - (None in self._groups[group_of])

    def _on_event(self, event: object) -> None:
        changes: Mapping[str, Mapping[str, object]] = getattr(event, "keys")  # noqa: B009 - pycrdt's types lack it
        is_there = {key: change["action"] != "delete" for key, change in changes.items()}
        if len(is_there) >= RESORT_FROM:
            self._keys = sorted([*(key for key in self._keys if key not in is_there), *filter(is_there.get, is_there)])
            self._groups.clear()
            return
        for key, is_set in is_there.items():
            if (_insert if is_set else _remove)(self._keys, key):
                for group_of, sizes in self._groups.items():
                    group = group_of(key)
                    sizes[group] += 1 if is_set else -1
                    if not sizes[group]:
                        del sizes[group]


def _insert(keys: list[str], key: str) -> bool:
    place = bisect_left(keys, key)
    is_new = keys[place : place + 1] != [key]
    if is_new:
        keys.insert(place, key)
    return is_new


def _remove(keys: list[str], key: str) -> bool:
    place = bisect_left(keys, key)
    is_there = keys[place : place + 1] == [key]
    if is_there:
        del keys[place]
    return is_there


def _starting_with(keys: list[str], begin: str) -> Iterator[str]:
    place = bisect_left(keys, begin)
    while place < len(keys) and keys[place].startswith(begin):
        yield keys[place]
        place += 1
