"""Converts updates that arrive late from the previous epoch, and merges them into the current one.

A client may send an edit to several nodes, and each converts it. So all of them must make the same ids from it, with
the same content. `Renumbering` does that however the edits were grouped into updates. It depends on the writer's
earlier updates, which are therefore stored.

An update is converted only if the base was made by `Renumbering`, and if it depends on nothing but the seal and its
writer's earlier updates. All others are left to their author, unless the seal contains them already.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from tallystick._generated import worker_pb2
from tallystick.errors import Compacted
from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument
from tallystick_node.contexts.documents.merge import UpdateMerger
from tallystick_node.contexts.documents.seal import Sealed, sealed_of
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import CARRIED_UPDATES, CONVERTER_IDLE_S, RUN_CAUSE
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.contexts.updates.decode import decode
from tallystick_node.contexts.updates.renumbering import Renumbering
from tallystick_node.contexts.updates.validation import UpdateSender, validate_update

_NO_UPDATE: Final = b"\x00\x00"


class _Converter(NamedTuple):
    """The conversion of one epoch.

    Attributes:
        row: id and `life` of the document.
        turns: by writer, the number of its stored updates that `renumbering` has seen.
    """

    row: tuple[ContextId, int]
    renumbering: Renumbering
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

    def merge(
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
        unconverted, writer = worker_pb2.Merged(number=loaded.row.number, is_unconverted=True), edit.writer
        if is_of_run:  # The run makes its edit again, so no node may convert this one.
            if is_sealed is None:
                raise Compacted(f"this node doesn't know what epoch {epoch} of the context ended with")
            return unconverted
        converter = self._converter(loaded, writer) if epoch == loaded.id.epoch - 1 else None
        if converter is None or (converted := self._convert(converter, update, writer)) is None:
            return unconverted
        made, is_needed = converted
        merged = self._merger.merge(
            loaded, made, UpdateSender.CLIENT, edit, now_unix_ms, schema=schema, may_clash=may_clash
        )
        if merged.is_novel:
            merged.update = merged.update or made
        if is_needed:
            converter.turns[writer] += 1
            self._cache.mark_changed(loaded)
            self._database.carry(loaded.row.life, writer, converter.turns[writer], update, made)
        self._last = converter
        return merged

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

    def _convert(self, converter: _Converter, update: bytes, writer: int) -> tuple[bytes, bool] | None:
        """Return an update in the current epoch, and whether the writer's next ones depend on it.

        Returns None if it builds on other edits than those of the seal and of its writer.
        """
        admitted = validate_update(
            update,
            converter.renumbering.vector_for(writer),
            origin=UpdateSender.CLIENT,
            writer=writer,
            with_structs=True,
            takes_subdocuments=False,
        )
        if admitted.lacks:
            return None
        self._last = None  # if the result is refused, the converter has seen an update that is not stored
        return converter.renumbering.convert(update, admitted.update, writer), bool(admitted.written)

    def _converter(self, loaded: LoadedDocument, writer: int) -> _Converter | None:
        """Return a converter that has seen exactly the stored updates of a writer: a batch may be rolled back.

        Returns None if this node can't convert the writer's next update.
        """
        life = loaded.row.life
        row, turns = (loaded.id, life), self._database.turns(life, writer)
        if self._unable == row or turns >= CARRIED_UPDATES:
            return None
        last = self._last if self._last is not None and self._last.row == row else None
        if last is not None and last.turns.get(writer) == turns:
            return last
        self._last = None
        if last is None or writer in last.turns:
            if (renumbering := self._renumbering(life)) is None:
                self._unable = row
                return None
            last = _Converter(row, renumbering, {})
        for update, _ in self._database.carried(life, writer):
            last.renumbering.convert(update, decode(update, with_structs=True), writer)
        last.turns[writer] = turns
        self._last = last
        return last

    def _renumbering(self, life: int) -> Renumbering | None:
        """Return what the base was made with; None if it is a copy, or if this node lacks the content at the seal."""
        old_state, base = self._database.epoch(life) or (b"", b"")
        if not old_state or (digest := sealed_of(base).renumbering) is None:
            return None
        renumbering = Renumbering(old_state)
        return renumbering if renumbering.digest == digest else None
