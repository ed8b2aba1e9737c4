"""Replacing a replica's document by a node's: which edits must be made again in the new one, or handed back."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from copy import replace

import pycrdt
from msgspec import Struct

from tallystick.contexts.changes import Change, ChangeKind
from tallystick.contexts.edit_changes import EditChanges, changes_of_updates, first_id, without_insertions
from tallystick.contexts.epoch_move import EpochMove
from tallystick.contexts.lib0 import Reader, read_state_vector
from tallystick.contexts.reapply import PendingEdit, Reapplier, Roots, content_with
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.store import AckLevel, Row, StoredReplica
from tallystick.contexts.typed_document import convert_panics
from tallystick.contexts.views.kinds import Kind
from tallystick.errors import Conflict, Reason, TallystickError, error_for


class Replacement(Struct, frozen=True):
    """What happens to the outbox when the document is replaced.

    Attributes:
        from_id: edits from this id on leave the outbox.
        edits: those of them that the new document lacks, each with its actions or its error.
        resent: those that the node has already, and that are sent again as they are until a majority has them.
    """

    from_id: int
    edits: Sequence[PendingEdit] = ()
    resent: Sequence[Row] = ()

    @property
    def handed_back_id(self) -> int:
        """Id of the newest edit that is handed back, or 0."""
        return max((edit.row.id for edit in self.edits if edit.error is not None), default=0)


class FullResync(Struct):
    """The full document must be fetched.

    Attributes:
        before: document that the edits from `again_from` on were made on.
        again_from: id from which all pending edits are made again, since their writer id is unusable; 0: none.
        refused: the edit that a node refused, and the refusal. The edits after it are made again.
        is_moved: nodes have answered all edits of the replica's `EpochMove`.
    """

    before: bytes | None = None
    again_from: int = 0
    refused: tuple[Row, TallystickError] | None = None
    is_moved: bool = False

    @property
    def needs_history(self) -> bool:
        """Whether `plan` needs the content of the store."""
        return self.is_moved or bool(self.again_from)

    def must_move_first(self, state: ReplicaState, epoch: int) -> bool:
        """Return whether a document of this generation is of no use yet: nodes must first answer the pending edits."""
        return epoch != state.epoch and len(state.outbox) > 0 and not self.needs_history

    def plan(self, state: ReplicaState, kept: StoredReplica, content: bytes, epoch: int) -> Replacement:
        """Decide on each pending edit, without changing anything.

        Args:
            kept: the content of the store, if `needs_history`.
            content, epoch: the new document.

        Raises:
            Corrupt: pycrdt can't apply a document or an edit.
        """
        if self.is_moved and state.move is not None:
            return _after_move(state, state.move, kept, content, epoch)
        if self.refused is not None and epoch == state.epoch:
            return _after_refusal(state, *self.refused, content)
        if self.again_from:
            return self._after_reuse(state, kept, content, epoch)
        return Replacement(state.outbox.made_id + 1)

    def _after_reuse(self, state: ReplicaState, kept: StoredReplica, content: bytes, epoch: int) -> Replacement:
        error = Conflict("a copy of this replica wrote with the same writer id", reason=Reason.WRITER_IN_USE)
        from_id = self.again_from if epoch == state.epoch else 0
        stay, rows = _split(state.outbox.rows, self.again_from)
        before, roots = self.before or b"", state.roots()
        edits = _pending(before, rows, roots)
        if not from_id:  # a generation began meanwhile, so the earlier edits can't stay as they are
            edits, stay = [*_only_described(before, stay, roots, error), *edits], []
        _describe_as_made(edits, kept, roots, None if from_id else error)
        for edit in edits:
            if edit.row.id <= state.sent_id and not (from_id and _only_sets_keys(edit, roots)):
                edit.error, edit.may_be_stored = error, True
        _decide(edits, Reapplier(before, content_with(content, [row.update for row in stay]), roots), error)
        return Replacement(from_id, edits)


def _only_sets_keys(edit: PendingEdit, roots: Roots) -> bool:
    """Return whether making an edit twice adds nothing to the document."""
    return all(step.keys and roots.kinds.get(step.root) is not Kind.COUNTER for step in edit.changes.steps)


def _after_refusal(state: ReplicaState, refused: Row, error: TallystickError, content: bytes) -> Replacement:
    stay, rows = _split(state.outbox.rows, refused.id)
    with convert_panics():
        state_vector = pycrdt.get_state(content)
    resent = {row.id: row for row in rows[1:] if row.id <= state.sent_id and _fits_as_it_is(row, state_vector)}
    rows = [row for row in rows if row.id not in resent]
    before, roots = content_with(content, [row.update for row in (*stay, *resent.values())]), state.roots()
    edits = _pending(before, rows, roots)
    if edits:
        edits[0].error, edits[0].may_be_stored = error, refused.level >= AckLevel.LOCAL
        dependent = error_for(error.reason, f"the edit builds on one that was refused: {error.message}", error.metadata)
        _decide(edits, Reapplier(before, before, roots), dependent)
    return Replacement(refused.id, edits, list(resent.values()))


def _fits_as_it_is(row: Row, state_vector: bytes) -> bool:
    """Return whether a document has all items that an edit inserts or deletes."""
    clocks = read_state_vector(state_vector)
    with convert_panics():
        rest = pycrdt.get_update(row.update, state_vector)
    if first_id(rest) is not None:
        return False
    reader = Reader(rest[1:])
    for _ in range(reader.uint()):
        held = clocks.get(reader.uint(), 0)
        if max((reader.uint() + reader.uint() for _ in range(reader.uint())), default=0) > held:
            return False
    return True


def _after_move(state: ReplicaState, move: EpochMove, kept: StoredReplica, content: bytes, epoch: int) -> Replacement:
    rows = [row for row in move.rows if row.id in move.refused] + _split(state.outbox.rows, move.last_id + 1)[1]
    if not rows:
        return Replacement(0)
    error = Conflict(
        f"the context was compacted to epoch {epoch}, and the edit of epoch {state.epoch} has no certain place in it",
        reason=Reason.EPOCH_CONFLICT,
        metadata={"epoch": str(epoch)},
    )
    roots, logged = state.roots(), {row.id for row in kept.rows}
    lacking = {row_id for row in rows for row_id in _ids(row)}
    before = content_with(kept.base, [row.update for row in kept.rows if not (row.is_local and row.id in lacking)])
    in_base = {row.id for row in kept.pending} - logged
    edits = _only_described(before, [row for row in rows if row.id in in_base], roots, error)
    edits += _pending(before, [row for row in rows if row.id not in in_base], roots)
    _describe_as_made(edits, kept, roots, error)
    for edit in edits:
        refusal = move.refused.get(edit.row.id)
        if refusal is not None and refusal.may_be_stored:
            edit.error, edit.may_be_stored = refusal.error, True
    converted = [row.writer for row in move.rows if row.id not in move.refused] if epoch == state.epoch + 1 else []
    _decide(edits, Reapplier(before, content, roots, converted[-1] if converted else 0), error)
    return Replacement(0, edits)


def _split(rows: Sequence[Row], from_id: int) -> tuple[list[Row], list[Row]]:
    return [row for row in rows if row.id < from_id], [row for row in rows if row.id >= from_id]


def _pending(before: bytes, rows: Sequence[Row], roots: Roots) -> list[PendingEdit]:
    found = changes_of_updates(before, [row.update for row in rows], roots.types) if rows else []
    return [PendingEdit(row, changes) for row, changes in zip(rows, found, strict=True)]


def _only_described(content: bytes, rows: Sequence[Row], roots: Roots, error: TallystickError) -> list[PendingEdit]:
    """Return edits that are part of a document already, to be handed back. What they deleted is no longer known."""
    before = without_insertions(content, [row.update for row in rows]) if rows else b""
    edits = _pending(before, rows, roots)
    return [PendingEdit(edit.row, EditChanges((), edit.changes.changes), error, was_merged=True) for edit in edits]


def _describe_as_made(
    edits: Sequence[PendingEdit], kept: StoredReplica, roots: Roots, error: TallystickError | None
) -> None:
    """Give the edits the changes that their author saw, by replaying the store's log in its order.

    Updates that arrived after an edit may repeat its deletions: a node that stored the edit sends them back. On top of
    those updates the edit deletes nothing. A new generation may still have that content, so such an edit gets `error`.
    """
    ids = {row_id for edit in edits for row_id in _ids(edit.row)}
    places = [place for place, row in enumerate(kept.rows) if row.id in ids]
    if not places:
        return
    before = content_with(kept.base, [row.update for row in kept.rows[: places[0]]])
    log = kept.rows[places[0] : places[-1] + 1]
    found = changes_of_updates(before, [row.update for row in log], roots.types)
    made = {row.id: each.changes if row.is_local else () for row, each in zip(log, found, strict=True)}
    for edit in edits:
        if all(row_id in made for row_id in _ids(edit.row)):
            changes = tuple(change for row_id in _ids(edit.row) for change in made[row_id])
            if _count_removed(changes) > _count_removed(edit.changes.changes):
                edit.error = edit.error or error
            edit.changes, edit.was_merged = replace(edit.changes, changes=changes), False


def _ids(row: Row) -> range:
    """Return the ids that a row of the outbox spans. It has the local edits among them."""
    return range(row.first_id or row.id, row.id + 1)


def _count_removed(changes: Iterable[Change]) -> int:
    return sum(change.count or 1 for change in changes if change.kind in (ChangeKind.DELETE, ChangeKind.REMOVE))


def _decide(edits: Sequence[PendingEdit], reapplier: Reapplier, otherwise: TallystickError) -> None:
    for edit in edits:
        reapplier.decide(edit, otherwise)
