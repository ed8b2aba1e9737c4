"""Starts epochs.

An epoch is a generation of a document, rebuilt without its history. The *seal* is the state that the old epoch had when
it became read-only.

- The base of an epoch holds the content as insertions of writer 1, and records the seal (`seal.py`).
- The old state at the seal is stored with the base, to convert updates that arrive late (`late_updates.py`).
- A node that had updates beyond the seal converts them itself, as if their authors had sent them now. They are not
  duplicated if other nodes had them too, or if clients send them again. But updates that depend on late edits of
  others, or contain edits of several authors, get a new writer id, and appear twice if another node had them too.
- A node that lacked updates of the seal cannot convert: it answers late updates with BEHIND, and another node converts
  them. Its own updates beyond the seal all get a new writer id.
"""

from __future__ import annotations

from tallystick.errors import TallystickError, Unavailable
from tallystick.v1 import context_pb2
from tallystick.worker.v1 import worker_pb2
from tallystick_node.contexts.documents.content_edits import copy_roots
from tallystick_node.contexts.documents.crdt import Crdt, call_pycrdt
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument
from tallystick_node.contexts.documents.late_updates import LateUpdates
from tallystick_node.contexts.documents.merge import UpdateMerger
from tallystick_node.contexts.documents.replay import replay
from tallystick_node.contexts.documents.seal import SplitDocument, UpdateAfterSeal, mark, split_at_seal
from tallystick_node.contexts.documents.to_json import check_readable, render
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import BASE_WRITER, RENUMBERED_BYTES
from tallystick_node.contexts.updates.renumbering import Renumbering
from tallystick_node.contexts.updates.validation import UpdateSender, validate_update


class Epochs:
    """Starts epochs of the documents in a cache."""

    def __init__(self, rows: DocumentDatabase, library: DocumentCache, merger: UpdateMerger, late: LateUpdates) -> None:
        self._rows = rows
        self._library = library
        self._merger = merger
        self._late = late

    def rebuild(self, document: ContextId, *, may_renumber: bool) -> bytes:
        """Return the content as one new update of writer 1.

        Args:
            may_renumber: every node converts late updates by `Renumbering` if the base says so.

        Raises:
            Conflict, Unavailable: as `DocumentCache.open`.
            Invalid: INVALID_VALUE, a list cannot be read.
            CrdtError: pycrdt failed.
        """
        loaded = self._library.open(document)
        check_readable(loaded.crdt)
        made, digest = (_renumber(loaded.crdt) if may_renumber else None) or _copy(loaded.crdt)
        call_pycrdt(mark, made, loaded.vector, loaded.crdt.deletes(), digest)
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
            loaded = before or self._library.open(document)
            if start.base:
                merged = self._merger.merge(loaded, start.base, UpdateSender.SEED, edit, start.now_unix_ms)
                return worker_pb2.Done(changed=merged.is_novel)
            return worker_pb2.Done()
        validate_update(start.base, {}, origin=UpdateSender.SEED)
        # A base records the seal of the epoch right before it; for older epochs it is unknown what lies beyond.
        is_next = before.id.epoch == document.epoch - 1
        beyond = split_at_seal(self._rows, before, start.base) if is_next else SplitDocument(b"", b"", ())
        self._library.delete(document.guid)
        loaded = self._library.create(document, before.row.number)
        self._rows.put_epoch(loaded.row.life, beyond.old_state, start.base)
        self._merger.merge(loaded, start.base, UpdateSender.SEED, edit, start.now_unix_ms)
        done = worker_pb2.Done(changed=True)
        if beyond.later:
            done.merged.CopyFrom(self._carry_own(start, beyond))
        return done

    def _find_or_delete(self, guid: bytes) -> LoadedDocument | None:
        try:
            return self._library.find(guid)
        except Unavailable:  # the new epoch is complete without the damaged document
            self._library.delete(guid)
            return None

    def _carry_own(self, start: worker_pb2.StartEpoch, beyond: SplitDocument) -> worker_pb2.Merged:
        """Convert this node's updates beyond the seal; return the last result that changed the document. It has an
        update only if it is the only one."""
        found: list[worker_pb2.Merged] = []
        old_updates, made_updates, left = [beyond.state], [start.base], list[bytes]()
        for late in beyond.later:
            carried = self._carry_late(late, start) if beyond.old_state else None
            if carried is None:
                left.append(late.update)
                continue
            old_updates.append(late.update)
            if carried.is_novel:
                made_updates.append(carried.update)
                found.append(carried)
        if left:
            found.append(self._carry_remaining(start, old_updates, made_updates, left))
        novel = [merged for merged in found if merged.is_novel]
        if len(novel) > 1:
            novel[-1].update = b""
        return novel[-1] if novel else worker_pb2.Merged()

    def _carry_late(self, late: UpdateAfterSeal, start: worker_pb2.StartEpoch) -> worker_pb2.Merged | None:
        """Convert an update as if its author sent it now; None if it needs others' edits or cannot be converted."""
        if late.edit is None or not late.edit.writer:
            return None
        loaded = self._library.open(ContextId.of(start.id))
        try:
            carried = self._late.merge(loaded, late.update, late.edit, start.now_unix_ms, start.schema, may_clash=True)
        except TallystickError:
            return None
        return None if carried.lacks_state_vector else carried

    def _carry_remaining(
        self, start: worker_pb2.StartEpoch, old_updates: list[bytes], made_updates: list[bytes], left: list[bytes]
    ) -> worker_pb2.Merged:
        """Convert the remaining updates together, under a new writer id."""
        old, mirror = Crdt(), Crdt(start.writer)
        old.apply_all(old_updates)
        mirror.apply_all(made_updates)
        update = replay(old, mirror, left)
        edit = context_pb2.Edit(writer=start.writer, cause="carried over", time_unix_ms=start.now_unix_ms)
        merged = self._merger.merge(
            self._library.open(ContextId.of(start.id)), update, UpdateSender.CLIENT, edit, start.now_unix_ms,
            schema=start.schema, may_clash=True,
        )  # fmt: skip
        merged.update = update
        return merged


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
