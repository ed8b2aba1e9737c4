"""A document in pycrdt, with its deletions.

- Only updates that were validated (`contexts.updates`) may be applied.
- pycrdt does not undo an update that failed: after `CrdtError`, the object must not be used.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from pycrdt import Doc, Snapshot, Subscription, TransactionEvent

from tallystick.errors import Invalid
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.contexts.updates.delete_sets import Ranges

_NOBODY: Final = 0
"""Writer id of documents that only merge updates."""

FEW_DELETES: Final = 256
"""Ranges of deletions up to which their digest is cheap."""

_PENDING_DELETES: Final = 1000
"""Sets of deletions that wait to be added up. If there are more, the deletions are read from the document again."""


class CrdtError(Exception):
    """pycrdt failed."""


def call_pycrdt[**P, T](call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call pycrdt. Raises CrdtError for every exception of pycrdt, including panics."""
    try:
        return call(*args, **kwargs)
    except Exception as error:
        raise CrdtError(str(error)) from error
    except BaseException as error:
        if not is_panic(error):
            raise
        raise CrdtError(f"panic: {error}") from error


def is_panic(error: BaseException) -> bool:
    """Return whether an exception is a panic of Rust: a pyo3_runtime.PanicException, which no module exports."""
    return type(error).__name__ == "PanicException"


class Crdt:
    """A document that merges updates."""

    def __init__(self, writer: int = _NOBODY) -> None:
        self.doc: Doc[Any] = Doc(client_id=writer)
        self._event: bytes | None = None
        self._subscription: Subscription | None = self.doc.observe(self._on_transaction)
        self._deletes: dict[int, Ranges] | None = {}
        self._pending: list[bytes] = []
        self._checksum: int | None = None

    def _on_transaction(self, event: TransactionEvent) -> None:
        self._event = event.delete_set  # type: ignore[attr-defined]  # the stub forgets it

    def _take_event(self) -> bytes | None:
        event, self._event = self._event, None
        return event

    def close(self) -> None:
        """Remove the observer, which would keep the document in memory."""
        if self._subscription is not None:
            self.doc.unobserve(self._subscription)
            self._subscription = None

    def apply(self, update: bytes) -> bytes | None:
        """Merge an update; return its new deletions, encoded, or None if nothing changed. Raises CrdtError."""
        self._event = None
        call_pycrdt(self.doc.apply_update, update)
        deleted = self._take_event()
        if deleted is not None and self._checksum is not None:
            self._checksum ^= deletions.checksum(call_pycrdt(deletions.decode, deleted))
        if deleted is not None and self._deletes is not None and deleted != b"\x00":
            self._pending.append(deleted)
            if len(self._pending) > _PENDING_DELETES:
                self._deletes, self._pending = None, []
        return deleted

    def apply_all(self, updates: Iterable[bytes]) -> None:
        """Merge updates one by one: a single transaction is slow for large ones. Raises CrdtError."""
        self._deletes, self._pending, self._checksum = None, [], None
        for update in updates:
            call_pycrdt(self.doc.apply_update, update)

    def state_vector(self) -> bytes:
        """Return the state vector as Yjs encodes it, with writers in any order. Raises CrdtError."""
        return call_pycrdt(self.doc.get_state)

    def check_vector(self, expected: Mapping[int, int]) -> None:
        """Raise CrdtError if the state vector differs: an update was not fully applied."""
        if self.vector() != expected:
            raise CrdtError("its state vector does not match its updates")

    def vector(self) -> dict[int, int]:
        """Return the state vector. Raises CrdtError."""
        try:
            return state_vectors.decode(self.state_vector())
        except Invalid as error:
            raise CrdtError(f"cannot read its state vector: {error}") from error

    def encode(self, state_vector: bytes = b"") -> bytes:
        """Encode the document; with a state vector, only the edits it lacks and all deletions. Raises CrdtError."""
        return call_pycrdt(self.doc.get_update, state_vector or None)

    @property
    def has_few_deletes(self) -> bool:
        """Whether the deletions are known and few."""
        if self._deletes is None or len(self._deletes) > FEW_DELETES:
            return False
        return sum(map(len, self._deletes.values())) + len(self._pending) <= FEW_DELETES

    def deletes_checksum(self) -> int:
        """Return the checksum of all deletions. After the first call, `apply` keeps it current. Raises CrdtError."""
        if self._checksum is None:
            self._checksum = deletions.checksum(self.deletes())
        return self._checksum

    def deletes(self) -> dict[int, Ranges]:
        """Return all deletions in the document. Raises CrdtError."""
        try:
            if self._deletes is None:
                snapshot = call_pycrdt(lambda: Snapshot.from_doc(self.doc).encode())
                self._deletes = deletions.read(snapshot, 0)[0]
            if self._pending:
                self._deletes = deletions.merge(self._deletes, _join_delete_sets(self._pending))
        except (Invalid, IndexError) as error:
            raise CrdtError(f"cannot read its deletions: {error}") from error
        self._pending = []
        return self._deletes


def _join_delete_sets(encoded: Iterable[bytes]) -> dict[int, Ranges]:
    """Combine several encoded sets of deletions."""
    found: dict[int, list[tuple[int, int]]] = {}
    for some in encoded:
        for writer, ranges in deletions.decode(some).items():
            found.setdefault(writer, []).extend(ranges)
    return {writer: deletions.normalize(ranges) for writer, ranges in found.items()}
