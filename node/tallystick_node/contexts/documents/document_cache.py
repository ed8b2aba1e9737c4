"""Cache of loaded documents.

- A document is loaded from its newest stored state and the updates after it. If they are unreadable, requests get
  CONTEXT_DAMAGED until the document is removed.
- Changed documents are saved before the batch is committed, and evicted if it is rolled back.
- The cache is limited by bytes and by number of documents.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from typing import Final

from tallystick.errors import Conflict, Reason, Unavailable
from tallystick_node.contexts import limits
from tallystick_node.contexts.documents import limits as own
from tallystick_node.contexts.documents.crdt import Crdt, CrdtError
from tallystick_node.contexts.documents.database import LAST_NUMBER, DocumentDatabase, DocumentRow, RowDamagedError
from tallystick_node.contexts.documents.digest_ranges import DigestRanges
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.updates import state_vectors as digests
from tallystick_node.contexts.updates.positions import ElementPositions, SurrogatePairs

_UNBORN: Final = 0
_OVERHEAD_BYTES: Final = 4096
"""Minimum memory of a loaded document."""


class LoadedDocument:
    """A document in memory.

    Attributes:
        row: its database row; `row.life` is 0 until the document is stored.
        vector: its state vector.
        state_number: number of the newest stored state.
        state_bytes: size of that state.
        tail_updates, tail_bytes: updates after that state.
        is_changed: the row must be saved.
        places: positions of its elements, computed when a client first edits it; see `merge.check_positions`.
        is_unplaced: positions cannot be computed, so client updates are not checked against them.
        pairs: its surrogate pairs, found when a Yjs client first edits it.
        actors: who wrote under drawn writer ids, as far as it was looked up.
    """

    __slots__ = (
        "_deletes_digest", "_deletes_number", "actors", "crdt", "is_changed", "is_unplaced", "pairs", "places",
        "row", "state_bytes", "state_number", "tail_bytes", "tail_updates", "vector",
    )  # fmt: skip

    def __init__(self, row: DocumentRow, crdt: Crdt, vector: dict[int, int]) -> None:
        self.row = row
        self.crdt = crdt
        self.vector = vector
        self.state_number = row.base_number
        self.state_bytes = 0
        self.tail_updates = 0
        self.tail_bytes = 0
        self.is_changed = False
        self.places: ElementPositions | None = None
        self.is_unplaced = False
        self.pairs: SurrogatePairs | None = None
        self.actors: dict[int, str] = {}
        self._deletes_number = -1
        self._deletes_digest = b""

    @property
    def id(self) -> ContextId:
        """Return guid and epoch."""
        return self.row.id

    @property
    def size_bytes(self) -> int:
        """Estimate the encoded size; usually too high."""
        return self.state_bytes + self.tail_bytes

    def deletes_digest(self) -> bytes:
        """Return a 16-byte digest of the document's deletions. Raises CrdtError."""
        if self._deletes_number != self.row.number:
            self._deletes_digest = digests.deletes_digest(self.crdt.deletes())
            self._deletes_number = self.row.number
        return self._deletes_digest

    def quick_deletes_digest(self) -> bytes:
        """Return `deletes_digest` if it is cheap to compute, else empty bytes. Raises CrdtError."""
        return self.deletes_digest() if self.crdt.has_few_deletes else b""

    def take_digest(self) -> bytes:
        """Return the digest of the document, computing it if it has changed. Raises CrdtError."""
        if self.row.digest is None:
            self.row.digest = digests.digest(self.id.guid, self.id.epoch, self.vector, self.crdt.deletes())
            self.is_changed = True
        return self.row.digest

    @property
    def needs_state(self) -> bool:
        """Whether a new state should be stored, since loading the document would take too long."""
        if self.tail_updates >= own.STATE_UPDATES and self.tail_bytes * own.STATE_PART >= self.state_bytes:
            return True
        if self.tail_bytes >= max(own.STATE_BYTES_AT_MOST, self.state_bytes):
            return True
        return self.tail_updates >= own.STATE_UPDATES_AT_MOST


class DocumentCache:
    """Loads documents from a database and keeps the most recently used ones in memory.

    Args:
        rows: the database.
        range_digests: digests by range; updated when documents change.
        loaded_bytes, loaded_documents: limits of the cache.
    """

    def __init__(
        self,
        database: DocumentDatabase,
        range_digests: DigestRanges,
        *,
        loaded_bytes: int = limits.LOADED_BYTES,
        loaded_documents: int = limits.LOADED_DOCUMENTS,
    ) -> None:
        self._database = database
        self._range_digests = range_digests
        self._loaded_bytes = loaded_bytes
        self._loaded_documents = loaded_documents
        self._loaded: OrderedDict[bytes, LoadedDocument] = OrderedDict()
        self._touched: dict[bytes, None] = {}

    def __len__(self) -> int:
        return len(self._loaded)

    def open(self, document: ContextId) -> LoadedDocument:
        """Return a document; an empty one with `life` 0 if it is not stored.

        Raises:
            Conflict: EPOCH_CONFLICT, the stored document is in another epoch.
            Unavailable: CONTEXT_DAMAGED.
        """
        loaded = self.find(document.guid)
        if loaded is None:
            row = DocumentRow(_UNBORN, document, 0, 0, 0, 0, None)
            return LoadedDocument(row, Crdt(), {})
        if loaded.id.epoch != document.epoch:
            raise Conflict(
                f"the context is in epoch {loaded.id.epoch} on this node, not in {document.epoch}",
                reason=Reason.EPOCH_CONFLICT,
                metadata={"epoch": str(loaded.id.epoch)},
            )
        return loaded

    def find(self, guid: bytes) -> LoadedDocument | None:
        """Return a document in any epoch, or None if it is not stored. Raises Unavailable: CONTEXT_DAMAGED."""
        loaded = self._loaded.get(guid)
        if loaded is not None:
            self._loaded.move_to_end(guid)
            return loaded
        try:
            row = self._database.document(guid)
            if row is None:
                return None
            loaded = self._load(row)
        except (RowDamagedError, CrdtError) as error:
            raise stop_for_damage(guid) from error
        self._loaded[guid] = loaded
        return loaded

    def peek(self, guid: bytes) -> LoadedDocument | None:
        """Return a document if it is loaded."""
        return self._loaded.get(guid)

    def create(self, document: ContextId, number: int) -> LoadedDocument:
        """Create a document whose update log starts after `number`; the guid must not be stored."""
        loaded = LoadedDocument(self._database.insert_document(document, number), Crdt(), {})
        self._loaded[document.guid] = loaded
        self.mark_changed(loaded)
        return loaded

    def insert_row(self, loaded: LoadedDocument) -> None:
        """Create the document's row, if it has none yet."""
        if loaded.row.life == _UNBORN:
            loaded.row = self._database.insert_document(loaded.id, self._database.floor())
            loaded.state_number = loaded.row.base_number
            self._loaded[loaded.id.guid] = loaded
        self.mark_changed(loaded)

    def mark_changed(self, loaded: LoadedDocument) -> None:
        """Mark a document as changed in this batch."""
        self._range_digests.mark_stale(loaded.id.guid, loaded.row.digest)
        loaded.row.digest = None
        loaded.is_changed = True
        self._touched[loaded.id.guid] = None

    def drop(self, guid: bytes) -> None:
        """Evict a document; its next use loads it from the database, including changes of this batch."""
        loaded = self._loaded.pop(guid, None)
        if loaded is None:
            return
        loaded.crdt.close()
        if loaded.is_changed:
            self._range_digests.mark_stale(guid, loaded.row.digest)
            loaded.row.digest = None
            self._database.save(loaded.row)

    def delete(self, guid: bytes) -> bool:
        """Delete a stored document, and return whether there was one. Its numbers are not used again."""
        loaded = self._loaded.pop(guid, None)
        if loaded is not None:
            loaded.crdt.close()
        remains = self._database.remains(guid)
        if remains is None:
            return False
        life, digest = remains
        self._range_digests.mark_stale(guid, loaded.row.digest if loaded is not None else digest)
        self._database.raise_floor(
            max(loaded.row.number if loaded is not None else 0, self._database.last_number(guid))
        )
        self._database.end(life)
        self._touched[guid] = None
        return True

    # End of a batch.

    def changed_documents(self) -> list[LoadedDocument]:
        """Return the documents that changed in this batch and are loaded."""
        return [loaded for guid in self._touched if (loaded := self._loaded.get(guid)) is not None]

    def save(self) -> None:
        """Save the rows of changed documents. Raises DiskFullError."""
        for loaded in self.changed_documents():
            self._database.save(loaded.row)
            loaded.is_changed = False

    def shrink(self) -> dict[bytes, bytes | None]:
        """Evict the least recently used documents beyond the limits; return the digests of those that were saved."""
        gone: dict[bytes, bytes | None] = {}
        total = sum(loaded.size_bytes + _OVERHEAD_BYTES for loaded in self._loaded.values())
        while len(self._loaded) > self._loaded_documents or (total > self._loaded_bytes and len(self._loaded) > 1):
            guid, loaded = self._loaded.popitem(last=False)
            total -= loaded.size_bytes + _OVERHEAD_BYTES
            with contextlib.suppress(CrdtError):  # the digest stays stale
                self._range_digests.set_digest(guid, loaded.take_digest())
            if loaded.is_changed:
                gone[guid] = loaded.row.digest
                self._database.save(loaded.row)
            loaded.crdt.close()
        return gone

    def update_digests(self) -> None:
        """Compute all stale digests, except those of damaged documents."""
        for guid in self._range_digests.stale:
            try:
                loaded = self.find(guid)
                if loaded is None:
                    self._range_digests.drop(guid)
                else:
                    self._range_digests.set_digest(guid, loaded.take_digest())
            except Unavailable, CrdtError:
                continue

    def on_commit(self) -> None:
        """Start a new batch, after the last one was committed."""
        self._touched.clear()

    def on_rollback(self) -> None:
        """Evict the documents that changed in a batch that was rolled back."""
        for guid in self._touched:
            loaded = self._loaded.pop(guid, None)
            if loaded is not None:
                loaded.crdt.close()
        self._touched.clear()

    # Loading.

    def at(self, row: DocumentRow, number: int) -> Crdt:
        """Return a copy of the document as it was at a number in its history. Raises RowDamaged, CrdtError."""
        crdt = Crdt()
        after = row.base_number
        if (found := self._database.state(row.life, number)) is not None:
            after = found[0]
            crdt.apply_all((found[1],))
        crdt.apply_all(
            entry.data for entry in self._database.entries(row.life, after, number) if entry.data is not None
        )
        return crdt

    def _load(self, row: DocumentRow) -> LoadedDocument:
        crdt = Crdt()
        loaded = LoadedDocument(row, crdt, {})
        found = self._database.state(row.life, LAST_NUMBER)
        if found is not None:
            loaded.state_number, loaded.state_bytes = found[0], len(found[1])
            crdt.apply_all((found[1],))
        expected = loaded.state_number
        for entry in self._database.entries(row.life, loaded.state_number, LAST_NUMBER):
            expected += 1
            if entry.number != expected:
                raise RowDamagedError
            if entry.data is not None:
                crdt.apply_all((entry.data,))
                loaded.tail_updates += 1
                loaded.tail_bytes += len(entry.data)
        if expected < row.number:
            raise RowDamagedError
        row.number = expected
        loaded.vector = crdt.vector()
        return loaded


def stop_for_damage(guid: bytes) -> Unavailable:
    """Return the error for a document that cannot be read on this node."""
    return Unavailable(f"the stored content of context {guid.hex()} is damaged", reason=Reason.CONTEXT_DAMAGED)
