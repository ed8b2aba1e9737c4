"""Read-only queries of documents: content now or in the past, size and history.

A document that is not stored is read as an empty one, since the replicated log determines which documents exist.
"""

from __future__ import annotations

from tallystick._generated import worker_pb2
from tallystick.errors import Compacted, Invalid, NotFound, Reason
from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents import limits as own
from tallystick_node.contexts.documents.chunked_messages import ChunkedResponses
from tallystick_node.contexts.documents.crdt import Crdt
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.document_cache import DocumentCache, LoadedDocument
from tallystick_node.contexts.documents.to_json import render, render_as_views
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates import state_vectors, validation


class DocumentReader:
    """Answers queries from the documents of a cache."""

    def __init__(self, database: DocumentDatabase, cache: DocumentCache, outgoing: ChunkedResponses) -> None:
        self._database = database
        self._cache = cache
        self._outgoing = outgoing

    def diff(self, diff: worker_pb2.Diff) -> worker_pb2.Data:
        """Return the edits a state vector lacks. Raises Invalid, Overloaded, and as `DocumentCache.open` and `at`."""
        loaded = self._cache.open(ContextId.of(diff.id))
        # Decoded and encoded again, so that pycrdt never parses bytes of a client.
        vector = state_vectors.decode(diff.state_vector)
        if diff.HasField("after_number"):
            if (updates := self._tail(loaded, diff.after_number)) is None:
                updates = [loaded.crdt.encode(state_vectors.encode(vector))]
            data = self._outgoing.first(context_pb2.RunUpdates(updates=updates).SerializeToString())
            data.cursor.state_vector, data.cursor.number = loaded.crdt.state_vector(), loaded.row.number
            return data
        crdt = self.at(loaded, diff.at) if diff.HasField("at") else loaded.crdt
        data = self._outgoing.first(crdt.encode(state_vectors.encode(vector)))
        if not diff.HasField("at"):
            data.cursor.CopyFrom(cursor_of(loaded))
        if diff.with_edits:
            data.edits.extend(self._edits_behind(loaded, vector))
        return data

    def _tail(self, loaded: LoadedDocument, after: int) -> list[bytes] | None:
        """Return the updates after a number, or None if they are trimmed or too many."""
        row, updates, size_bytes = loaded.row, list[bytes](), 0
        if not row.base_number < after <= row.number <= after + own.TAIL_UPDATES:
            return None
        for entry in self._database.entries(row.life, after, row.number):
            if entry.data is not None:
                if (size_bytes := size_bytes + len(entry.data)) > own.TAIL_BYTES:
                    return None
                updates.append(entry.data)
        return updates

    def _edits_behind(self, loaded: LoadedDocument, vector: dict[int, int]) -> list[context_pb2.Edit]:
        row = loaded.row
        found = []
        for entry in self._database.entries(
            row.life, row.base_number, row.number, limit=own.EDITS_LOOKED_AT, newest_first=True
        ):
            edit = entry.to_edit()
            if edit.end_clock > vector.get(edit.writer, 0) or (edit.deletes and edit.clock == edit.end_clock):
                found.append(edit)
            if len(found) == own.EDITS_OF_DIFF:
                break
        return found[::-1]

    def describe(self, document: ContextId) -> worker_pb2.Described:
        """Return size and cursor of a document. Raises as `DocumentCache.open`."""
        loaded = self._cache.open(document)
        size = loaded.size_bytes
        if size <= own.EXACT_BYTES:
            size = len(loaded.crdt.encode())
        stored = loaded.row.log_bytes + self._database.state_bytes(loaded.row.life)
        return worker_pb2.Described(
            size=context_pb2.ContextSize(
                document_bytes=size,
                stored_bytes=stored,
                updates=loaded.row.number - loaded.row.base_number,
                writers=len(loaded.vector),
                tombstones=deletions.count(loaded.crdt.deletes()),
            ),
            cursor=cursor_of(loaded),
            digest=loaded.take_digest() if loaded.vector else b"",
        )

    def as_json(self, request: worker_pb2.AsJson) -> worker_pb2.Data:
        """Return the roots of a document as JSON text. Raises Invalid, Overloaded, and as `DocumentCache.open` and
        `at`."""
        if request.content:
            crdt = content_of(request.content)
            return self._outgoing.first(render(crdt))
        loaded = self._cache.open(ContextId.of(request.id))
        if request.HasField("at"):
            return self._outgoing.first(render(self.at(loaded, request.at)))
        if request.as_views:
            return self._outgoing.first(render_as_views(loaded.crdt, request.roots))
        data = self._outgoing.first(render(loaded.crdt))
        data.cursor.CopyFrom(cursor_of(loaded))
        return data

    def at(self, loaded: LoadedDocument, at: context_pb2.At) -> Crdt:
        """Return a copy of a document as it was at a number or time.

        Raises:
            NotFound: SEQ_NOT_FOUND, the update log does not have this number yet.
            Compacted: it is older than the history.
            Invalid: `at` names a version. The content of versions is in the replicated log, so the caller has it.
        """
        row = loaded.row
        if at.WhichOneof("at") == "number":
            number = at.number
            if number > row.number:
                raise NotFound(f"the update log ends at {row.number}", reason=Reason.SEQ_NOT_FOUND)
        elif at.WhichOneof("at") == "time_unix_ms":
            number = self._database.number_at(row, at.time_unix_ms)
        else:
            raise Invalid("a number or a time is required", reason=Reason.INVALID_REQUEST)
        if number < row.base_number:
            raise Compacted(f"the history starts at {row.base_number}", metadata={"oldest": str(row.base_number)})
        return self._cache.at(row, number)

    def history(self, history: worker_pb2.History) -> context_pb2.HistoryResponse:
        """Return a page of edits. Raises as `DocumentCache.open`."""
        row = self._cache.open(ContextId.of(history.id)).row
        limit = min(history.limit or own.HISTORY_PAGE, own.HISTORY_PAGE_AT_MOST)
        after = max(history.after_number, row.base_number)
        entries = self._database.entries(row.life, after, row.number, actor=history.actor, limit=limit + 1)
        edits = [entry.to_edit() for entry in entries]
        return context_pb2.HistoryResponse(
            edits=edits[:limit], more=len(edits) > limit, first_number=row.base_number + 1
        )


def content_of(update: bytes) -> Crdt:
    """Create a document from an update that contains a complete one. Raises Invalid, QuotaExceeded, CrdtError."""
    bounds = validation.UpdateLimits(update_bytes=own.DIFF_BYTES, writers=own.PEER_WRITERS)
    if validation.validate_update(update, {}, origin=validation.UpdateSender.PEER, bounds=bounds).lacks:
        raise Invalid("the update is not a complete document", reason=Reason.MALFORMED_UPDATE)
    crdt = Crdt()
    crdt.apply_all((update,))
    return crdt


def cursor_of(loaded: LoadedDocument) -> context_pb2.Cursor:
    """Return the cursor of a document, to which the node adds its own id. Raises CrdtError."""
    return context_pb2.Cursor(
        guid=loaded.id.guid,
        epoch=loaded.id.epoch,
        state_vector=loaded.crdt.state_vector(),
        deletes_digest=loaded.deletes_digest(),
        number=loaded.row.number,
    )
