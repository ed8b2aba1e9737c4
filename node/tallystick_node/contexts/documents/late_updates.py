"""Converts updates that arrive late from the previous epoch, and merges them into the current one.

A client may send an edit to several nodes, and each converts it. So all of them must make the same ids from it, with
the same content. The base of an epoch says which of two methods they use:

- `Renumbering` gives the same result however the edits were grouped into updates.
- `replay` gives the same result only for the same updates. It serves epochs that were started while a node had a peer
  version below 6, or from a document that was too large to renumber.

Both depend on the writer's earlier updates, which are therefore stored.

`merge_exactly` uses only `Renumbering`, and only for updates that depend on nothing but the seal and their writer's
earlier ones. It leaves all others to their author, unless the seal contains them already. `merge` serves older clients.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from tallystick.errors import Compacted, Invalid, QuotaExceeded, Reason, Unavailable
from tallystick.v1 import context_pb2
from tallystick.worker.v1 import worker_pb2
from tallystick_node.contexts.documents.crdt import Crdt, CrdtError
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument
from tallystick_node.contexts.documents.merge import UpdateMerger
from tallystick_node.contexts.documents.replay import replay
from tallystick_node.contexts.documents.seal import Sealed, sealed_of
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import CARRIED_UPDATES, CONVERTER_IDLE_S, RUN_CAUSE
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.contexts.updates.decode import decode
from tallystick_node.contexts.updates.delete_sets import Deletes
from tallystick_node.contexts.updates.renumbering import Renumbering
from tallystick_node.contexts.updates.validation import UpdateSender, ValidatedUpdate, validate_update

_NO_UPDATE: Final = b"\x00\x00"


class _Converted(NamedTuple):
    """An update in the current epoch. `is_needed`: the conversion of the writer's next updates depends on it."""

    update: bytes
    is_needed: bool


class _Renumbered:
    """Converts by `Renumbering`, for any number of writers."""

    def __init__(self, renumbering: Renumbering) -> None:
        self._renumbering = renumbering

    def load(self, writer: int, carried: Iterable[tuple[bytes, bytes]]) -> None:
        for update, _ in carried:
            self._renumbering.convert(update, decode(update, with_structs=True), writer)

    def known(self, writer: int) -> tuple[dict[int, int], Deletes | None]:
        return self._renumbering.vector_for(writer), None  # converting a deletion again does no harm

    def convert(self, writer: int, update: bytes, admitted: ValidatedUpdate) -> _Converted:
        return _Converted(self._renumbering.convert(update, admitted.update, writer), bool(admitted.written))


class _Replayed:
    """Converts by `replay`, in one writer's copies of the old epoch and of this one."""

    def __init__(self, old_state: bytes, base: bytes, writer: int) -> None:
        self._old, self._mirror = Crdt(), Crdt(writer)
        self._old.apply_all((old_state,))
        self._mirror.apply_all((base,))

    def load(self, _writer: int, carried: Iterable[tuple[bytes, bytes]]) -> None:
        for old_update, new_update in carried:
            self._old.apply_all((old_update,))
            self._mirror.apply_all((new_update,))

    def known(self, _writer: int) -> tuple[dict[int, int], Deletes | None]:
        return self._old.vector(), self._old.deletes()

    def convert(self, _writer: int, update: bytes, admitted: ValidatedUpdate) -> _Converted:
        if not admitted.is_novel:
            return _Converted(_NO_UPDATE, is_needed=False)
        try:
            return _Converted(replay(self._old, self._mirror, (update,)), is_needed=True)
        except CrdtError as error:
            raise Invalid(f"pycrdt refuses the update: {error}", reason=Reason.MALFORMED_UPDATE) from error


class _Converter(NamedTuple):
    """The method of one epoch.

    Attributes:
        row: id and `life` of the document.
        turns: by writer, the number of its stored updates that the method has seen.
    """

    row: tuple[ContextId, int]
    method: _Renumbered | _Replayed
    turns: dict[int, int]


class LateUpdates:
    """Converts late updates for the documents in a cache. The converter of the last one stays in memory."""

    def __init__(
        self, database: DocumentDatabase, cache: DocumentCache, merger: UpdateMerger, clock: Callable[[], float]
    ) -> None:
        self._database = database
        self._cache = cache
        self._merger = merger
        self._clock = clock
        self._last: _Converter | None = None
        self._last_seal: tuple[tuple[ContextId, int], Sealed | None] | None = None
        self._unable: tuple[ContextId, int] | None = None  # the last document that `Renumbering` can't serve here
        self._used_s = 0.0

    def shrink(self) -> None:
        """Free the converter if it has not been used for `CONVERTER_IDLE_S`."""
        if (self._last or self._last_seal) and self._clock() - self._used_s > CONVERTER_IDLE_S:
            self._last = self._last_seal = None

    def merge_exactly(
        self,
        loaded: LoadedDocument,
        update: bytes,
        epoch: int,
        edit: context_pb2.Edit,
        now_unix_ms: int,
        schema: bytes = b"",
        *,
        may_clash: bool = False,
    ) -> worker_pb2.Merged:
        """Convert and merge an update of an earlier epoch, if every node that does so gets the same result.

        Otherwise nothing changes, and the result `is_unconverted`. Raises as `UpdateMerger.merge`, and `Compacted`
        for the edit of a run if it is unknown whether the document has it.
        """
        self._used_s = self._clock()
        is_of_run = edit.cause == RUN_CAUSE
        if is_sealed := self._is_sealed(loaded, update, epoch, is_atomic=is_of_run):
            return self._merger.merge(loaded, _NO_UPDATE, UpdateSender.CLIENT, edit, now_unix_ms)
        if is_of_run:  # The run makes its edit again, so no node may convert this one.
            if is_sealed is None:
                raise Compacted(f"this node doesn't know what epoch {epoch} of the context ended with")
            return worker_pb2.Merged(number=loaded.row.number, is_unconverted=True)
        if epoch == loaded.id.epoch - 1 and self._can_renumber(loaded, edit.writer):
            merged = self.merge(loaded, update, edit, now_unix_ms, schema, may_clash=may_clash)
            if not merged.lacks_state_vector:
                return merged
        return worker_pb2.Merged(number=loaded.row.number, is_unconverted=True)

    def _can_renumber(self, loaded: LoadedDocument, writer: int) -> bool:
        row = (loaded.id, loaded.row.life)
        if self._unable == row or self._database.turns(loaded.row.life, writer) >= CARRIED_UPDATES:
            return False
        if self._last is not None and self._last.row == row:
            return isinstance(self._last.method, _Renumbered)
        old_state, base = self._database.epoch(loaded.row.life) or (b"", b"")
        if old_state and sealed_of(base).renumbering is not None:
            with contextlib.suppress(Unavailable):
                self._last = self._converter(loaded, writer)
                return True
        self._unable = row
        return False

    def _is_sealed(self, loaded: LoadedDocument, update: bytes, epoch: int, *, is_atomic: bool) -> bool | None:
        """Return whether an epoch had all of an update when it ended, or None if this node doesn't know.

        An update `is_atomic` if it is never sent in parts, so that its ids prove its deletions too.
        """
        key = (loaded.id, epoch)
        if self._last_seal is None or self._last_seal[0] != key or self._last_seal[1] is None:
            self._last_seal = key, self._seal_of(loaded, epoch)
        sealed = self._last_seal[1]
        if sealed is None:
            return None
        decoded = decode(update)
        ends = {writer: ranges[-1][1] for writer, ranges in decoded.ranges.items()}
        if not state_vectors.includes(sealed.vector, ends):
            return False
        if (is_atomic and ends) or not deletions.subtract(decoded.deletes, sealed.deletes or {}):
            return True
        return None if sealed.deletes is None else False

    def _seal_of(self, loaded: LoadedDocument, epoch: int) -> Sealed | None:
        stored = self._database.seal(ContextId(loaded.id.guid, epoch))
        if stored is not None:
            vector, deletes = stored
            return Sealed(state_vectors.decode(vector), None if deletes is None else deletions.decode(deletes), None)
        started = self._database.epoch(loaded.row.life) if epoch == loaded.id.epoch - 1 else None
        return None if started is None else sealed_of(started[1])

    def merge(
        self,
        loaded: LoadedDocument,
        update: bytes,
        edit: context_pb2.Edit,
        now_unix_ms: int,
        schema: bytes = b"",
        *,
        may_clash: bool = False,
    ) -> worker_pb2.Merged:
        """Convert an update that a writer made in the previous epoch, and merge the result into this one.

        Raises:
            Unavailable: BEHIND, this node does not have the state at the seal.
            Conflict: EPOCH_CONFLICT, the update changes XML, which cannot be replayed.
            Invalid, QuotaExceeded: as `UpdateMerger.merge`.
        """
        writer = edit.writer
        self._last = converter = self._converter(loaded, writer)
        self._used_s = self._clock()
        known, known_deletes = converter.method.known(writer)
        admitted = validate_update(
            update,
            known,
            origin=UpdateSender.CLIENT,
            writer=writer,
            known_deletes=known_deletes,
            with_structs=True,
            takes_subdocuments=False,
        )
        if admitted.lacks:
            return worker_pb2.Merged(number=loaded.row.number, lacks_state_vector=state_vectors.encode(known))
        if converter.turns[writer] >= CARRIED_UPDATES:
            raise QuotaExceeded(
                f"at most {CARRIED_UPDATES} updates of a writer can be converted to a new epoch",
                reason=Reason.CONTEXT_QUOTA,
            )
        self._last = None  # if the result is refused, the converter has seen an update that is not stored
        made = converter.method.convert(writer, update, admitted)
        merged = self._merger.merge(
            loaded, made.update, UpdateSender.CLIENT, edit, now_unix_ms, schema=schema, may_clash=may_clash
        )
        if merged.is_novel:
            merged.update = merged.update or made.update
        if made.is_needed:
            converter.turns[writer] += 1
            self._cache.mark_changed(loaded)
            self._database.carry(loaded.row.life, writer, converter.turns[writer], update, made.update)
        self._last = converter
        return merged

    def _converter(self, loaded: LoadedDocument, writer: int) -> _Converter:
        """Return a converter that has seen exactly the stored updates of a writer: a batch may be rolled back."""
        life = loaded.row.life
        turns = self._database.turns(life, writer)
        last = self._last if self._last is not None and self._last.row == (loaded.id, life) else None
        if last is not None and last.turns.get(writer) == turns:
            return last
        self._last = None
        if last is None or writer in last.turns or isinstance(last.method, _Replayed):
            last = _Converter((loaded.id, life), self._method(life, writer), {})
        last.method.load(writer, self._database.carried(life, writer))
        last.turns[writer] = turns
        return last

    def _method(self, life: int, writer: int) -> _Renumbered | _Replayed:
        old_state, base = self._database.epoch(life) or (b"", b"")
        if old_state:
            digest = sealed_of(base).renumbering
            if digest is None:
                return _Replayed(old_state, base, writer)
            if (renumbering := Renumbering(old_state)).digest == digest:
                return _Renumbered(renumbering)
        raise Unavailable("this node does not have the content that the epoch started with", reason=Reason.BEHIND)
