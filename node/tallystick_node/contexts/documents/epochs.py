"""Starts epochs.

An epoch is a generation of a document, rebuilt without its history. The *seal* is the state that the old epoch had when
it became read-only.

- The base of an epoch holds the content as insertions of writer 1, and records the seal (`seal.py`).
- The old state at the seal is stored with the base, to convert updates that arrive late (`late_updates.py`).
- A node that had updates beyond the seal converts them itself, as if their authors had sent them now. They are not
  duplicated if other nodes had them too, or if clients send them again.
- It cannot do that for updates that depend on late edits of others or contain edits of several authors, nor for any if
  it lacked updates of the seal. It keeps those aside (`kept_aside.py`).
"""

from __future__ import annotations

from tallystick._generated import worker_pb2
from tallystick.errors import TallystickError, Unavailable
from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents import kept_aside
from tallystick_node.contexts.documents.content_edits import copy_roots
from tallystick_node.contexts.documents.crdt import Crdt, call_pycrdt
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument
from tallystick_node.contexts.documents.late_updates import LateUpdates
from tallystick_node.contexts.documents.merge import UpdateMerger
from tallystick_node.contexts.documents.seal import (
    Sealed,
    SplitDocument,
    UpdateAfterSeal,
    mark,
    sealed_of,
    split_at_seal,
)
from tallystick_node.contexts.documents.to_json import check_readable, render
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import BASE_WRITER, LATE_EDITS_KEPT, RENUMBERED_BYTES, SEALS_KEPT
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.contexts.updates.renumbering import Renumbering
from tallystick_node.contexts.updates.validation import UpdateSender, validate_update


class Epochs:
    """Starts epochs of the documents in a cache."""

    def __init__(
        self, database: DocumentDatabase, cache: DocumentCache, merger: UpdateMerger, late: LateUpdates
    ) -> None:
        self._database = database
        self._cache = cache
        self._merger = merger
        self._late = late

    def rebuild(self, document: ContextId, *, receipts: str = "") -> bytes:
        """Return the content as one new update of writer 1.

        Args:
            receipts: a text to store in the base, in place of that of the previous one.

        Raises:
            Conflict, Unavailable: as `DocumentCache.open`.
            Invalid: INVALID_VALUE, a list cannot be read.
            CrdtError: pycrdt failed.
        """
        loaded = self._cache.open(document)
        check_readable(loaded.crdt)
        made, digest = _renumber(loaded.crdt) or _copy(loaded.crdt)
        call_pycrdt(mark, made, loaded.vector, loaded.crdt.deletes(), digest, receipts=receipts)
        base = made.encode()
        made.close()
        return base

    # A new epoch.

    def start(self, start: worker_pb2.StartEpoch) -> worker_pb2.Done:
        """Start an epoch with its base; does nothing if it was started before.

        Raises:
            Invalid: the base has edits of writers other than 1.
        """
        document = ContextId.of(start.id)
        edit = context_pb2.Edit(writer=BASE_WRITER)
        before = self._find_or_delete(document.guid)
        if before is not None and before.id.epoch > document.epoch:
            return worker_pb2.Done()
        if before is None or before.id.epoch == document.epoch:
            loaded = before or self._cache.open(document)
            if start.base:
                merged = self._merger.merge(loaded, start.base, UpdateSender.SEED, edit, start.now_unix_ms)
                if merged.is_novel and (sealed := sealed_of(start.base)).deletes_digest is not None:
                    self._store_seal(document, sealed, b"")
                return worker_pb2.Done(changed=merged.is_novel)
            return worker_pb2.Done()
        validate_update(start.base, {}, origin=UpdateSender.SEED)
        return self._move(before, start)

    def _move(self, before: LoadedDocument, start: worker_pb2.StartEpoch) -> worker_pb2.Done:
        """Replace a document by the base of a later epoch, and convert or keep aside what the base lacks."""
        document, ended, sealed = ContextId.of(start.id), before.id.epoch, sealed_of(start.base)
        # A base records the seal of the epoch right before it; for older epochs it is unknown what lies beyond.
        is_next = ended == document.epoch - 1
        beyond = SplitDocument(b"", b"", (), is_start_beyond=True)
        if is_next:
            beyond = split_at_seal(self._database, before, sealed, start.node_id)
        aside = kept_aside.describe_own(self._database, before, start.node_id) if not is_next else []
        if beyond.is_start_beyond and (state := kept_aside.history_start(self._database, before)):
            aside = [*kept_aside.describe_differences(start.base, state), *aside]
        self._cache.delete(document.guid)
        loaded = self._cache.create(document, before.row.number)
        self._database.put_epoch(loaded.row.life, beyond.old_state, start.base)
        edit = context_pb2.Edit(writer=BASE_WRITER)
        self._merger.merge(loaded, start.base, UpdateSender.SEED, edit, start.now_unix_ms)
        done = worker_pb2.Done(changed=True)
        if sealed.deletes_digest is not None:
            self._store_seal(document, sealed, beyond.old_state)
        if beyond.later:
            merged, left = self._carry_own(start, beyond)
            done.merged.CopyFrom(merged)
            aside += kept_aside.describe(beyond.state, beyond.later, left) if left else ()
        for late in aside:
            late.epoch = ended
        if aside:
            self._database.add_late_edits(document.guid, aside, LATE_EDITS_KEPT)
        done.kept_aside = len(aside)
        return done

    def _store_seal(self, document: ContextId, sealed: Sealed, old_state: bytes) -> None:
        """Remember what the previous epoch ended with, to recognize its edits when clients send them again."""
        deletes = sealed.deletes
        if deletes is None and old_state:
            old = Crdt()
            old.apply_all((old_state,))
            deletes = old.deletes()
            old.close()
        encoded = None if deletes is None else deletions.encode(deletes)
        ended = ContextId(document.guid, document.epoch - 1)
        self._database.put_seal(ended, state_vectors.encode(sealed.vector), encoded, SEALS_KEPT)

    def _find_or_delete(self, guid: bytes) -> LoadedDocument | None:
        try:
            return self._cache.find(guid)
        except Unavailable:  # the new epoch is complete without the damaged document
            self._cache.delete(guid)
            return None

    def _carry_own(self, start: worker_pb2.StartEpoch, beyond: SplitDocument) -> tuple[worker_pb2.Merged, list[int]]:
        """Convert this node's updates beyond the seal.

        Returns:
            The last result that changed the document, which has an update only if it is the only one; and the indexes
            of the updates that were not converted.
        """
        found: list[worker_pb2.Merged] = []
        left: list[int] = []
        for index, late in enumerate(beyond.later):
            carried = self._carry_late(late, start) if beyond.old_state else None
            if carried is None:
                left.append(index)
            elif carried.is_novel:
                found.append(carried)
        if len(found) > 1:
            found[-1].update = b""
        return found[-1] if found else worker_pb2.Merged(), left

    def _carry_late(self, late: UpdateAfterSeal, start: worker_pb2.StartEpoch) -> worker_pb2.Merged | None:
        """Convert an update as if its author sent it now; None if it needs others' edits or cannot be converted."""
        if late.edit is None or not late.edit.writer:
            return None
        loaded = self._cache.open(ContextId.of(start.id))
        rest = (late.edit, start.now_unix_ms, start.schema)
        try:
            carried = self._late.merge(loaded, late.update, start.id.epoch - 1, *rest, may_clash=True)
        except TallystickError:
            return None
        return None if carried.is_unconverted else carried


def _renumber(source: Crdt) -> tuple[Crdt, bytes] | None:
    """Return the content under new ids, and their digest; None if the document is too large, or reads differently."""
    state = source.encode()
    if len(state) > RENUMBERED_BYTES:
        return None
    renumbering, made = Renumbering(state), Crdt(BASE_WRITER)
    made.apply_all((renumbering.base(),))
    # The order of the items was computed without pycrdt. Should they ever disagree, readers have seen that of pycrdt.
    return (made, renumbering.digest) if render(made) == render(source) else None


def _copy(source: Crdt) -> tuple[Crdt, None]:
    made = Crdt(BASE_WRITER)
    call_pycrdt(copy_roots, source, made)
    return made, None
