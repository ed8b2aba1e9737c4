"""Limits and trims the history of documents, and stores new states in small steps, so that documents load quickly.

The base of a document is a state and its number; the history starts after it. Updates are merged into the base one by
one: merging encoded updates needs quadratic time.
"""

from __future__ import annotations

from tallystick.v1 import context_pb2
from tallystick_node.contexts import limits
from tallystick_node.contexts.documents import limits as own
from tallystick_node.contexts.documents.crdt import CrdtError
from tallystick_node.contexts.documents.database import DocumentDatabase, RowDamagedError
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument, stop_for_damage
from tallystick_node.contexts.documents.merge import UpdateMerger


class HistoryCompaction:
    """Compacts the documents of a cache.

    Args:
        history_updates, history_bytes: limits of the history of one document.
    """

    def __init__(
        self,
        database: DocumentDatabase,
        cache: DocumentCache,
        merger: UpdateMerger,
        *,
        history_updates: int = limits.HISTORY_UPDATES,
        history_bytes: int = limits.HISTORY_BYTES,
    ) -> None:
        self._database = database
        self._cache = cache
        self._merger = merger
        self._history_updates = history_updates
        self._history_bytes = history_bytes

    def compact_one(self, changed_documents: list[LoadedDocument]) -> None:
        """Do one step on the first of these documents that needs it.

        Raises:
            DiskFullError: there is no space.
            Unavailable: CONTEXT_DAMAGED.
        """
        for loaded in changed_documents:
            if loaded.needs_state:
                self._cache.mark_changed(loaded)
                self._merger.store_state(loaded)
                return
            if self._excess(loaded, own.COMPACT_SLACK) > 0:
                self._move_to_base(loaded)
                return

    def squash(self, guid: bytes) -> tuple[bool, bool]:
        """Store the state of a document, or move one chunk of its history into its base. Return whether anything was
        done, and whether more remains. Raises as `compact_one`."""
        loaded = self._cache.find(guid)
        if loaded is None:
            return False, False
        if self._excess(loaded) > 0:
            self._move_to_base(loaded)
            return True, self._excess(loaded) > 0
        if loaded.tail_updates < own.STATE_UPDATES:
            return False, False
        self._cache.mark_changed(loaded)
        self._merger.store_state(loaded)
        return True, False

    def trim(self, guid: bytes) -> context_pb2.NodeTrim:
        """Make the current state of a document its base, and drop all history. Raises as `compact_one`."""
        loaded = self._cache.find(guid)
        if loaded is None:
            return context_pb2.NodeTrim()
        row = loaded.row
        trimmed = context_pb2.NodeTrim(
            bytes_before=row.log_bytes + self._database.state_bytes(row.life), updates=row.number - row.base_number
        )
        if trimmed.updates:
            self._cache.mark_changed(loaded)
            self._merger.store_state(loaded)
            self._database.remove_log_upto(row.life, row.number)
            self._database.drop_states(row.life, -1, row.number)
            row.base_number, row.log_bytes = row.number, 0
        trimmed.bytes_after = self._database.state_bytes(row.life)
        return trimmed

    def _excess(self, loaded: LoadedDocument, slack: int = 0) -> int:
        """Return how many updates to move; 0 while the limits are exceeded by less than 1/`slack`."""
        row = loaded.row
        kept = row.number - row.base_number
        updates_bound = self._history_updates + (self._history_updates // slack if slack else 0)
        bytes_bound = self._history_bytes + (self._history_bytes // slack if slack else 0)
        if kept > updates_bound:
            return kept - self._history_updates
        if row.log_bytes > bytes_bound:
            # An estimate that assumes updates of equal size; the next step corrects it. The newest update always stays.
            return min(kept - 1, max(1, kept * (row.log_bytes - self._history_bytes) // row.log_bytes))
        return 0

    def _move_to_base(self, loaded: LoadedDocument) -> None:
        row = loaded.row
        upto = row.base_number + min(self._excess(loaded), own.COMPACT_UPDATES)
        try:
            crdt = self._cache.at(row, upto)
            state = crdt.encode()
        except (RowDamagedError, CrdtError) as error:
            raise stop_for_damage(loaded.id.guid) from error
        self._cache.mark_changed(loaded)
        self._database.put_state(row.life, upto, state)
        row.log_bytes = max(0, row.log_bytes - self._database.remove_log_upto(row.life, upto))
        self._database.drop_states(row.life, -1, upto)
        row.base_number = upto
        if loaded.state_number < upto:  # the state it was loaded from, if any, is deleted
            self._cache.drop(loaded.id.guid)
