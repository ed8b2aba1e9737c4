"""Merges updates: validates them, applies them to the document, and appends them to its update log.

- pycrdt receives only validated updates. If it fails anyway, the document is evicted from memory, nothing of the update
  is stored, and the next request loads the document again.
- Updates that add nothing are not stored, and updates with missing dependencies are not applied. If a client's update
  repeats known edits, only its new part is stored and forwarded, since the repeated part may be forged.
- Quotas apply to clients only. Updates of other nodes are always merged; otherwise replicas would not
  converge.
- The update log has a row for each edit. The last row of an update holds its bytes.
- Client updates are also checked against the positions of the document's elements (`updates.positions`), because some
  invalid ones make pycrdt hang. Positions are computed when a client first edits a loaded document, and kept up to date
  after that. Documents above `PLACED_BYTES` are not checked: that would block all others.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from tallystick._generated import worker_pb2
from tallystick.errors import Conflict, Invalid, QuotaExceeded, Reason
from tallystick.v1 import context_pb2
from tallystick_node.contexts import limits
from tallystick_node.contexts.documents import limits as own
from tallystick_node.contexts.documents.crdt import CrdtError, call_pycrdt
from tallystick_node.contexts.documents.database import LAST_NUMBER, DocumentDatabase
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument, stop_for_damage
from tallystick_node.contexts.documents.overlaps import OverlapFinder
from tallystick_node.contexts.documents.schema_checks import Schemas
from tallystick_node.contexts.documents.seal import seal_in
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.contexts.updates.decode import Update, decode
from tallystick_node.contexts.updates.layout import Layout
from tallystick_node.contexts.updates.positions import ElementPositions, SurrogatePairs
from tallystick_node.contexts.updates.split_pairs import replace_pairs
from tallystick_node.contexts.updates.validation import UpdateLimits, UpdateSender, ValidatedUpdate, validate_update
from tallystick_node.core.contexts import FIRST_EPOCH

ORIGINS: Final[Mapping[worker_pb2.Origin.ValueType, UpdateSender]] = {
    worker_pb2.ORIGIN_CLIENT: UpdateSender.CLIENT,
    worker_pb2.ORIGIN_WEB: UpdateSender.WEB,
    worker_pb2.ORIGIN_PEER: UpdateSender.PEER,
    worker_pb2.ORIGIN_SEED: UpdateSender.SEED,
}

_BOUNDS: Final[Mapping[UpdateSender, UpdateLimits]] = {
    UpdateSender.CLIENT: UpdateLimits(),
    UpdateSender.WEB: UpdateLimits(update_bytes=limits.DOCUMENT_BYTES),
    UpdateSender.PEER: UpdateLimits(update_bytes=own.DIFF_BYTES, writers=own.PEER_WRITERS),
    UpdateSender.SEED: UpdateLimits(update_bytes=limits.DOCUMENT_BYTES),
}
_BOUND: Final = frozenset((UpdateSender.CLIENT, UpdateSender.WEB))
"""Senders to whom quotas apply."""
_NO_DELETES: Final = b"\x00"


class UpdateMerger:
    """Merges updates into documents of a cache."""

    def __init__(self, database: DocumentDatabase, cache: DocumentCache) -> None:
        self._database = database
        self._cache = cache
        self.overlaps = OverlapFinder(database)
        self.schemas = Schemas()

    def merge(
        self,
        loaded: LoadedDocument,
        update: bytes,
        origin: UpdateSender,
        edit: context_pb2.Edit,
        now_unix_ms: int,
        *,
        edits: Sequence[context_pb2.Edit] = (),
        web_writers: Sequence[int] = (),
        schema: bytes = b"",
        may_clash: bool = False,
    ) -> worker_pb2.Merged:
        """Merge an update into a document.

        Args:
            edit: actor, cause, time, node and writer of the update; the other fields are computed.
            edits: the edits in a diff from a peer, with their authors.
            schema: of the context; edits that violate it are flagged.
            may_clash: skip `Schemas.check`, for content that was accepted before.

        Raises:
            Invalid, QuotaExceeded: as `validate_update`, `check_positions` and `Schemas.check`; CONTEXT_QUOTA;
                MALFORMED_UPDATE if pycrdt failed.
            Conflict: EPOCH_CONFLICT, a Yjs client has the previous epoch.
            Unavailable: CONTEXT_DAMAGED.
            DiskFullError: the batch must be rolled back.
        """
        known = loaded.vector
        is_compared = len(update) <= own.OVERLAP_UPDATE_BYTES and origin is not UpdateSender.SEED
        checks_positions = origin in _BOUND and is_position_checked(loaded, update)
        has_structs = (
            is_compared or checks_positions or origin is UpdateSender.WEB or (bool(schema) and origin in _BOUND)
        )
        admitted = validate_update(
            update, known, origin=origin, writer=edit.writer, web_writers=web_writers, bounds=_BOUNDS[origin],
            with_structs=has_structs,
        )  # fmt: skip
        if origin is UpdateSender.WEB and (prepared := self._prepare(loaded, admitted, edit, now_unix_ms)) is not None:
            return prepared
        if admitted.lacks:
            return worker_pb2.Merged(
                number=loaded.row.number, lacks_state_vector=state_vectors.encode(loaded.vector) or b"\x00"
            )
        if origin is UpdateSender.CLIENT and admitted.written:
            self._check_actor(loaded, edit)
        claims = sorted(admitted.claims)
        deleted = checked = None
        if admitted.is_novel:
            self._check_quota(loaded, update, origin)
            if schema and origin in _BOUND and not may_clash:
                self.schemas.check(schema, admitted.update)
            if checks_positions:
                check_positions(loaded, admitted, known)
            else:
                track_positions(loaded, admitted, known, has_structs=has_structs)
            row = loaded.row
            checked = self.schemas.before(schema, row.life, row.number, loaded.size_bytes + len(update), loaded.crdt)
            deleted = self._apply(loaded, update, admitted)
        if deleted is None:
            return worker_pb2.Merged(
                number=loaded.row.number, state_vector=loaded.crdt.state_vector(), web_writers=claims
            )
        taken = self._encode_new_part(loaded, known) if admitted.repeats and origin in _BOUND else update
        self._cache.insert_row(loaded)
        if checked is not None and not edits:
            del edit.flags[:]
            edit.flags.extend(self.schemas.flags(schema, loaded.row.life, loaded.row.number + 1, loaded.crdt, checked))
        stored = self._store(loaded, taken, admitted, deleted, edit, edits, now_unix_ms)
        if is_compared:
            is_diff = (
                edits or admitted.repeats or not edit.writer or edit.cause in (limits.WEB_CAUSE, limits.RESENT_CAUSE)
            )
            author, find_places = _author_of(admitted, edit, edits), None if is_diff else partial(_places, loaded)
            self.overlaps.compare_update(loaded.row, admitted.update, known, author, loaded.places, find_places)
        is_checked = len(loaded.vector) <= own.CHECKED_WRITERS
        return worker_pb2.Merged(
            is_novel=True,
            number=loaded.row.number,
            state_vector=state_vectors.encode(loaded.vector) if is_checked else loaded.crdt.state_vector(),
            edit=stored,
            web_writers=claims,
            update=taken if taken is not update else b"",
        )

    def _prepare(
        self, loaded: LoadedDocument, admitted: ValidatedUpdate, edit: context_pb2.Edit, now_unix_ms: int
    ) -> worker_pb2.Merged | None:
        """Check the update of a Yjs client. If it needs an edit of the node before it, merge that one instead."""
        _check_yjs_epoch(loaded, admitted.update)
        update = b"" if admitted.lacks else _surrogate_pair_edit(loaded, admitted.update)
        if not update:
            return None
        merged = self.merge(loaded, update, UpdateSender.PEER, edit, now_unix_ms)
        merged.update, merged.is_preparation = update, True
        return merged

    def _check_actor(self, loaded: LoadedDocument, edit: context_pb2.Edit) -> None:
        """Raise Invalid (FOREIGN_WRITER) if another actor has written under this drawn id."""
        writer = edit.writer
        if not limits.FIRST_DRAWN_WRITER <= writer < limits.DRAWN_WRITERS_END:
            return
        actor = loaded.actors.get(writer)
        if actor is None:
            actor = loaded.actors[writer] = self._find_actor(loaded, writer) or _owner_of(edit)
        if actor != _owner_of(edit):
            raise Invalid(
                f"writer id {writer} does not belong to {edit.actor!r}",
                reason=Reason.FOREIGN_WRITER,
                metadata={"writer": str(writer), "actor": edit.actor},
            )

    def _find_actor(self, loaded: LoadedDocument, writer: int) -> str:
        row = loaded.row
        if writer not in loaded.vector:
            return ""
        entries = self._database.entries(
            row.life, row.base_number, row.number, limit=own.EDITS_BY_WRITER, newest_first=True
        )
        edits = (entry.to_edit() for entry in entries)
        # A Yjs client may have brought edits of an agent, which are recorded as its own.
        brought = (limits.WEB_CAUSE, limits.RESENT_CAUSE)
        return next((_owner_of(edit) for edit in edits if edit.writer == writer and edit.cause not in brought), "")

    def _encode_new_part(self, loaded: LoadedDocument, known: Mapping[int, int]) -> bytes:
        """Encode the new part of an update that repeats known clocks: the repeated part may be forged."""
        try:
            return loaded.crdt.encode(state_vectors.encode(known))
        except CrdtError as error:
            self._cache.drop(loaded.id.guid)
            raise Invalid(f"pycrdt refuses the update: {error}", reason=Reason.MALFORMED_UPDATE) from error

    def _check_quota(self, loaded: LoadedDocument, update: bytes, origin: UpdateSender) -> None:
        if loaded.row.number >= LAST_NUMBER - own.PEER_WRITERS:
            raise _quota("the document cannot accept more updates")
        if origin not in _BOUND or loaded.size_bytes + len(update) <= limits.DOCUMENT_BYTES:
            return
        if loaded.state_number < loaded.row.number:
            self.store_state(loaded)
        if loaded.size_bytes + len(update) > limits.DOCUMENT_BYTES:
            raise _quota(f"a document can have at most {limits.DOCUMENT_BYTES} bytes")

    def _apply(self, loaded: LoadedDocument, update: bytes, admitted: ValidatedUpdate) -> bytes | None:
        """Apply an update; return the new deletions, encoded, or None if nothing changed."""
        try:
            deleted = loaded.crdt.apply(update)
            if len(admitted.after) <= own.CHECKED_WRITERS or (deleted is None and admitted.written):
                loaded.crdt.check_vector(admitted.after)
        except CrdtError as error:
            self._cache.drop(loaded.id.guid)
            raise Invalid(f"pycrdt refuses the update: {error}", reason=Reason.MALFORMED_UPDATE) from error
        if loaded.pairs is not None:
            loaded.pairs.add(admitted.update, loaded.vector)
        loaded.vector = admitted.after
        return deleted

    def _store(
        self,
        loaded: LoadedDocument,
        update: bytes,
        admitted: ValidatedUpdate,
        deleted: bytes,
        edit: context_pb2.Edit,
        edits: Sequence[context_pb2.Edit],
        now_unix_ms: int,
    ) -> context_pb2.Edit:
        row = loaded.row
        row.merged_unix_ms = max(row.merged_unix_ms, now_unix_ms)
        known = list(self._recent_deletions(loaded)) if any(_is_deleting(other) for other in edits) else []
        deletes = deletions.count(deletions.decode(deleted)) if deleted != _NO_DELETES else 0
        found = list(_edits_of(admitted, deletes, edit, edits, known))
        for other in found:
            row.number += 1
            other.merged_unix_ms = row.merged_unix_ms
            other.ClearField("number")
            self._database.add(row.life, row.number, other, update if other is found[-1] else None)
        row.log_bytes += len(update)
        loaded.tail_updates += 1
        loaded.tail_bytes += len(update)
        stored = context_pb2.Edit()
        stored.CopyFrom(found[-1])
        stored.number = row.number
        return stored

    def _recent_deletions(self, loaded: LoadedDocument) -> Iterable[tuple[object, ...]]:
        row = loaded.row
        entries = self._database.entries(
            row.life, row.base_number, row.number, limit=own.DELETING_EDITS_COMPARED, newest_first=True
        )
        for entry in entries:
            other = entry.to_edit()
            if _is_deleting(other):
                yield _identity(other)

    def store_state(self, loaded: LoadedDocument) -> None:
        """Store the document's current state, so that it loads faster. Raises Unavailable: CONTEXT_DAMAGED."""
        row = loaded.row
        try:
            loaded.crdt.check_vector(loaded.vector)
            state = loaded.crdt.encode()
        except CrdtError as error:
            self._cache.drop(loaded.id.guid)
            raise stop_for_damage(loaded.id.guid) from error
        self._database.put_state(row.life, row.number, state)
        self._database.drop_states(row.life, row.base_number, row.number)
        loaded.state_number, loaded.state_bytes = row.number, len(state)
        loaded.tail_updates = loaded.tail_bytes = 0


def _owner_of(edit: context_pb2.Edit) -> str:
    """Return who may continue under the writer id of an edit. That of a run's edit belongs to all workers."""
    return limits.RUN_CAUSE if edit.cause == limits.RUN_CAUSE else edit.actor


def _author_of(admitted: ValidatedUpdate, edit: context_pb2.Edit, edits: Sequence[context_pb2.Edit]) -> int | None:
    """Return the only writer of an update; None if there are several or none is known."""
    writers = set(admitted.written) | {other.writer for other in edits}
    return writers.pop() if len(writers) == 1 else edit.writer or None if not writers else None


def _edits_of(
    admitted: ValidatedUpdate,
    deletes: int,
    edit: context_pb2.Edit,
    edits: Sequence[context_pb2.Edit],
    known_deleting: Sequence[tuple[object, ...]],
) -> Iterable[context_pb2.Edit]:
    """Yield the new edits among `edits`, and copies of `edit` for new clocks that `edits` do not cover."""
    left = dict(admitted.written)
    known = set(known_deleting)
    for other in sorted(edits[-own.EDITS_OF_DIFF :], key=lambda other: (other.writer, other.clock)):
        if _is_deleting(other):
            if deletes and _identity(other) not in known:
                yield _copy(other)
            continue
        start, end = left.get(other.writer, (0, 0))
        first, last = max(start, other.clock), min(end, other.end_clock)
        if first >= last:
            continue
        if start < first:
            yield _part(edit, other.writer, start, first, 0)
        yield _part(other, other.writer, first, last, other.deletes)
        left[other.writer] = (last, end)
    rest = [(writer, start, end) for writer, (start, end) in left.items() if start < end]
    if len(rest) > own.EDITS_OF_DIFF:
        rest = rest[: own.EDITS_OF_DIFF]
    if not rest and not edits:
        rest = [(edit.writer, admitted.after.get(edit.writer, 0), admitted.after.get(edit.writer, 0))]
    for writer, start, end in rest:
        yield _part(edit, writer, start, end, 0 if edits else deletes)
    if not rest and edits:
        # The last row holds the update's bytes, so one is added if no clocks are left.
        yield _part(edit, 0, 0, 0, 0)


def _is_deleting(edit: context_pb2.Edit) -> bool:
    return edit.deletes > 0 and edit.clock >= edit.end_clock


def _identity(edit: context_pb2.Edit) -> tuple[object, ...]:
    return (edit.writer, edit.clock, edit.deletes, edit.actor, edit.time_unix_ms, edit.node_id)


def _copy(edit: context_pb2.Edit) -> context_pb2.Edit:
    copy = context_pb2.Edit()
    copy.CopyFrom(edit)
    return copy


def _part(edit: context_pb2.Edit, writer: int, clock: int, end_clock: int, deletes: int) -> context_pb2.Edit:
    copy = _copy(edit)
    copy.writer, copy.clock, copy.end_clock, copy.deletes = writer, clock, end_clock, deletes
    return copy


def _quota(message: str) -> QuotaExceeded:
    return QuotaExceeded(message, reason=Reason.CONTEXT_QUOTA, metadata={"limit": str(limits.DOCUMENT_BYTES)})


def is_position_checked(loaded: LoadedDocument, update: bytes) -> bool:
    """Whether client updates of this document are checked for positions; they must be decoded with structs then."""
    return not loaded.is_unplaced and max(loaded.size_bytes, len(update)) <= own.PLACED_BYTES


def check_positions(loaded: LoadedDocument, admitted: ValidatedUpdate, known: Mapping[int, int]) -> None:
    """Check the positions in a client's update before it is applied, and record them.

    Raises:
        Invalid: MALFORMED_UPDATE, TOO_DEEP: an element is where it cannot be; TYPE_CLASH: a root would be both a list
            and a text. Nothing was recorded then.
    """
    if (places := _places(loaded)) is not None:
        places.add(admitted.update, known, may_clash=False)


def _places(loaded: LoadedDocument) -> ElementPositions | None:
    if loaded.places is None and is_position_checked(loaded, b""):
        loaded.places = _positions_of(loaded)
        loaded.is_unplaced = loaded.places is None
    return loaded.places


def track_positions(
    loaded: LoadedDocument, admitted: ValidatedUpdate, known: Mapping[int, int], *, has_structs: bool
) -> None:
    """Record the positions in an update without refusing it."""
    if loaded.places is None:
        return
    if not has_structs:
        loaded.places = None
        return
    try:
        loaded.places.add(admitted.update, known, may_clash=True)
    except Invalid:
        loaded.places = None


def _positions_of(loaded: LoadedDocument) -> ElementPositions | None:
    """Compute the positions of a document; None if it contains elements that would be refused."""
    places = ElementPositions()
    try:
        places.add(decode(loaded.crdt.encode(), with_structs=True), {}, may_clash=True)
    except Invalid, CrdtError:
        return None
    return places


# Checks that only updates of Yjs clients need: these clients know nothing of epochs, and count UTF-16 units.


def _check_yjs_epoch(loaded: LoadedDocument, update: Update) -> None:
    """Raise Conflict (EPOCH_CONFLICT) if an update brings edits of the previous epoch: they would be there twice."""
    if loaded.id.epoch == FIRST_EPOCH:
        return
    new = [writer for writer in update.ranges if writer not in loaded.vector]
    if new and not call_pycrdt(seal_in, loaded.crdt).vector.keys().isdisjoint(new):
        raise Conflict(f"the context is now in epoch {loaded.id.epoch}; open it again", reason=Reason.EPOCH_CONFLICT)


def _surrogate_pair_edit(loaded: LoadedDocument, update: Update) -> bytes:
    """Return the edit that must be merged before an update which splits surrogate pairs; empty for other updates.

    Raises:
        Invalid: MALFORMED_UPDATE, it splits a pair that it inserts itself, which no Yjs document does.
        CrdtError: pycrdt failed.
    """
    if loaded.pairs is None:
        whole = decode(loaded.crdt.encode())
        loaded.pairs, loaded.places = SurrogatePairs(), None  # positions would refuse pairs that are deleted by now
        loaded.pairs.add(whole, {})
    halves = loaded.pairs.take_split(update, loaded.vector)
    if not halves:
        loaded.pairs.check(update, loaded.vector)
        return b""
    loaded.places = None
    deletes = deletions.merge(loaded.crdt.deletes(), update.deletes)
    return replace_pairs(Layout(loaded.crdt.encode()), halves, deletes, loaded.vector)
