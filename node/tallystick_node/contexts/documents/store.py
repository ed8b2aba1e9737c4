"""Document store: handles requests in batches, with one commit for each batch.

- Requests are handled in order and answered after the commit, so everything that was answered is on disk. Only updates
  from other nodes may be reported before it (`answers_before_commit`).
- Invalid requests get an error response; they raise no exception.
- If pycrdt fails or panics, the document is loaded from disk again. A read is then answered; a write is
  refused as WORKER_DOWN, so that it is repeated. If a read fails again, the document counts as damaged.
- If the disk is full, the batch is rolled back. Requests that write are answered with DISK_FULL, the others again.
- A damaged database is marked, so that the next opening reports it. After other disk errors the file is kept.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from tallystick._generated import maintenance_pb2, worker_pb2
from tallystick.errors import Invalid, Overloaded, Reason, TallystickError, Unavailable
from tallystick.v1 import state_pb2
from tallystick_node.contexts import limits
from tallystick_node.contexts.documents import open_database
from tallystick_node.contexts.documents.blame import BlameQuery
from tallystick_node.contexts.documents.chunked_messages import ChunkedRequests, ChunkedResponses
from tallystick_node.contexts.documents.compare import Comparer
from tallystick_node.contexts.documents.crdt import Crdt, CrdtError, is_panic
from tallystick_node.contexts.documents.database import RowDamagedError
from tallystick_node.contexts.documents.database_copy import DatabaseCopies, Run
from tallystick_node.contexts.documents.document_cache import DocumentCache, stop_for_damage
from tallystick_node.contexts.documents.epochs import Epochs
from tallystick_node.contexts.documents.history import HistoryCompaction
from tallystick_node.contexts.documents.late_updates import LateUpdates
from tallystick_node.contexts.documents.limits import EARLY_REQUESTS
from tallystick_node.contexts.documents.merge import ORIGINS, UpdateMerger
from tallystick_node.contexts.documents.overlaps import LayoutCache, Overlaps
from tallystick_node.contexts.documents.queries import DocumentReader
from tallystick_node.contexts.documents.restore import Restorer
from tallystick_node.contexts.ids import ContextId
from tallystick_node.storage.disk_failures import diagnose
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, DiskFullError

Answer = Callable[[worker_pb2.Request], worker_pb2.Response]
SendEarly = Callable[[Sequence[worker_pb2.Response]], None]

_DOCUMENTS_PAGE: Final = 1000

WRITING: Final = frozenset(("merge", "forget", "restore", "start_epoch", "squash", "maintenance"))
"""Requests that may write."""


class DocumentStore:
    """Documents stored in one folder. Used by one thread.

    Args:
        folder: where `contexts.db` is stored.
        clock: monotonic time in seconds; chunked transfers expire by it.
        loaded_bytes, loaded_documents: limits of the document cache.
        history_updates, history_bytes: limits of the history of one document.
        random_bytes: returns the given number of random bytes.
        run_beside: runs the job that copies the database; None: on a thread.

    Raises:
        DatabaseDamagedError: `open_database.move_damaged_database` renames it, so that an empty one can be created.
        UnknownFormatError: a newer version wrote the database.
        DiskFullError: there is no space to open it.
        DiskFailedError: another disk or system error.
    """

    def __init__(
        self,
        folder: Path,
        *,
        clock: Callable[[], float] = time.monotonic,
        loaded_bytes: int = limits.LOADED_BYTES,
        loaded_documents: int = limits.LOADED_DOCUMENTS,
        history_updates: int = limits.HISTORY_UPDATES,
        history_bytes: int = limits.HISTORY_BYTES,
        random_bytes: Callable[[int], bytes] = os.urandom,
        run_beside: Run | None = None,
    ) -> None:
        self._folder = folder
        Crdt().close()  # pycrdt imports asyncio with its first document: do it now, not while a client waits
        self._database, self._range_digests, self._log = open_database.open_rows(folder, random_bytes)
        self._copies = DatabaseCopies(folder, run_beside)
        self._cache = DocumentCache(
            self._database, self._range_digests, loaded_bytes=loaded_bytes, loaded_documents=loaded_documents
        )
        self._outgoing = ChunkedResponses(clock)
        self._incoming = ChunkedRequests(clock)
        self._merger = UpdateMerger(self._database, self._cache)
        self._reader = DocumentReader(self._database, self._cache, self._outgoing)
        self._restorer = Restorer(self._database, self._cache, self._merger, self._reader, random_bytes)
        self._layouts = LayoutCache()
        self._blame_query = BlameQuery(self._database, self._cache, self._layouts)
        self._overlaps = Overlaps(self._database, self._cache, self._layouts)
        self._comparer = Comparer(self._database, self._cache, self._range_digests)
        self._late = LateUpdates(self._database, self._cache, self._merger, clock)
        self._epochs = Epochs(self._database, self._cache, self._merger, self._late)
        self._compaction = HistoryCompaction(
            self._database, self._cache, self._merger, history_updates=history_updates, history_bytes=history_bytes
        )
        self._answers: Mapping[str, Answer] = {
            "merge": self._merge,
            "diff": lambda request: worker_pb2.Response(data=self._reader.diff(request.diff)),
            "part": lambda request: worker_pb2.Response(data=self._outgoing.part(request.part)),
            "stage": self._stage,
            "describe": lambda request: worker_pb2.Response(
                described=self._reader.describe(ContextId.of(request.describe.id))
            ),
            "ranges": lambda request: worker_pb2.Response(ranges=self._comparer.compare(request.ranges.compare)),
            "history": lambda request: worker_pb2.Response(history=self._reader.history(request.history)),
            "as_json": lambda request: worker_pb2.Response(data=self._reader.as_json(request.as_json)),
            "blame": lambda request: worker_pb2.Response(blame=self._blame_query.blame(request.blame)),
            "overlaps": lambda request: worker_pb2.Response(overlaps=self._overlaps.list_overlaps(request.overlaps)),
            "restore": lambda request: worker_pb2.Response(done=self._restorer.restore(request.restore)),
            "forget": self._delete,
            "rebuild": self._rebuild,
            "start_epoch": lambda request: worker_pb2.Response(done=self._epochs.start(request.start_epoch)),
            "list_documents": self._list_documents,
            "squash": self._squash,
            "maintenance": self._maintenance,
            "copy_database": lambda request: worker_pb2.Response(done=self._copies.answer(request.copy_database)),
            "stop": lambda _: worker_pb2.Response(done=worker_pb2.Done()),
        }

    @property
    def loaded(self) -> int:
        """Return the number of loaded documents."""
        return len(self._cache)

    def close(self) -> None:
        """Close the database."""
        self._copies.close()
        self._database.close()

    def handle(
        self, requests: Sequence[worker_pb2.Request], send_early: SendEarly | None = None
    ) -> list[worker_pb2.Response]:
        """Return the responses, in the order of the requests.

        Args:
            tell_early: called before the commit with the responses that need not wait for it.

        Raises:
            DatabaseDamagedError, DiskFailedError: no request of the batch was answered, and the store is closed.
        """
        try:
            return self._handle(requests, send_early)
        except (DatabaseDamagedError, DiskFailedError) as error:
            self.close()
            diagnosed = diagnose(error)
            if isinstance(diagnosed, DatabaseDamagedError):
                open_database.mark(self._folder)
            raise diagnosed from error

    def _handle(
        self, requests: Sequence[worker_pb2.Request], send_early: SendEarly | None
    ) -> list[worker_pb2.Response]:
        try:
            answers = [self._answer(request) for request in requests]
            self._add_deletes(requests, answers)
            self._compact_one()
            if send_early is not None and (early := answers_before_commit(requests, answers)):
                send_early(early)
            self._database.commit()
        except DiskFullError:
            self._database.roll_back()
            self._cache.on_rollback()
            self._merger.overlaps.clear()
            self._merger.schemas.clear()
            self._layouts.clear()
            return [self._answer_unwritten(request) for request in requests]
        self._cache.on_commit()
        self._shrink()
        return answers

    def _add_deletes(self, requests: Sequence[worker_pb2.Request], answers: Sequence[worker_pb2.Response]) -> None:
        """Add the digest of deletions to each document's last response, so that any node can check its cursor."""
        last = {
            request.merge.id.guid: answer.merged
            for request, answer in zip(requests, answers, strict=True)
            if answer.HasField("merged") and not answer.merged.lacks_state_vector
        }
        for guid, merged in last.items():
            with contextlib.suppress(TallystickError, CrdtError):  # damaged documents are reported when they are read
                loaded = self._cache.find(guid)
                if loaded is not None and loaded.row.number == merged.number:
                    merged.deletes_digest = loaded.quick_deletes_digest()

    def _compact_one(self) -> None:
        with contextlib.suppress(TallystickError):  # damaged documents are reported when they are read
            self._compaction.compact_one(self._cache.changed_documents())
        self._cache.save()

    def _shrink(self) -> None:
        self._late.shrink()
        gone = self._cache.shrink()
        try:
            self._database.commit()
        except DiskFullError:
            self._database.roll_back()
            for guid, digest in gone.items():
                self._range_digests.mark_stale(guid, digest)

    def _answer(self, request: worker_pb2.Request) -> worker_pb2.Response:
        body = request.WhichOneof("body") or ""
        answer = self._answers.get(body)
        if answer is None:
            response = refusal(Invalid(f"unknown request {body!r}", reason=Reason.INVALID_REQUEST))
        else:
            response = self._answer_or_reload(request, body, answer)
        name_logs(response, self._log)
        response.id = request.id
        return response

    def _answer_or_reload(self, request: worker_pb2.Request, body: str, answer: Answer) -> worker_pb2.Response:
        named = getattr(request, body)
        guid: bytes = named.guid if hasattr(named, "guid") else named.id.guid if hasattr(named, "id") else b""
        try:
            return _answer_once(request, answer)
        except RowDamagedError:
            self._cache.drop(guid)
            return refusal(stop_for_damage(guid))
        except CrdtError as error:
            self._cache.drop(guid)
            failure = error
        try:
            if body not in WRITING:
                return _answer_once(request, answer)
            self._cache.find(guid)
        except TallystickError as error:
            return refusal(error)
        except RowDamagedError, CrdtError:
            self._cache.drop(guid)
            return refusal(stop_for_damage(guid))
        text = f"pycrdt failed, and the document was loaded again; retry the edit: {failure}"
        return refusal(Unavailable(text, reason=Reason.WORKER_DOWN))

    def _answer_unwritten(self, request: worker_pb2.Request) -> worker_pb2.Response:
        if request.WhichOneof("body") not in WRITING:
            return self._answer(request)
        full = Overloaded("the disk of this node is full", reason=Reason.DISK_FULL)
        response = refusal(full)
        response.id = request.id
        return response

    # Request handlers that need more than a line.

    def _merge(self, request: worker_pb2.Request) -> worker_pb2.Response:
        merge = request.merge
        origin = ORIGINS.get(merge.origin)
        if origin is None:
            raise Invalid("an update needs an origin", reason=Reason.INVALID_REQUEST)
        update = self._incoming.take(merge.staged) if merge.HasField("staged") else merge.update
        loaded = self._cache.open(ContextId.of(merge.id))
        if merge.from_epoch:
            merged = self._late.merge(loaded, update, merge.from_epoch, merge.edit, merge.now_unix_ms, merge.schema)
        else:
            merged = self._merger.merge(
                loaded, update, origin, merge.edit, merge.now_unix_ms,
                edits=merge.edits, web_writers=merge.web_writers, schema=merge.schema,
            )  # fmt: skip
        if merge.HasField("staged") and not merged.is_preparation:
            merged.update = b""  # too large for a response: subscribers and peers fetch a diff
        return worker_pb2.Response(merged=merged)

    def _rebuild(self, request: worker_pb2.Request) -> worker_pb2.Response:
        asked = request.rebuild
        base = self._epochs.rebuild(ContextId.of(asked.id), receipts=asked.receipts)
        return worker_pb2.Response(data=self._outgoing.first(base))

    def _stage(self, request: worker_pb2.Request) -> worker_pb2.Response:
        self._incoming.stage(request.stage)
        return worker_pb2.Response(done=worker_pb2.Done())

    def _delete(self, request: worker_pb2.Request) -> worker_pb2.Response:
        if request.forget.is_deleted:
            self._database.end_context(request.forget.guid)
        return worker_pb2.Response(done=worker_pb2.Done(changed=self._cache.delete(request.forget.guid)))

    def _list_documents(self, request: worker_pb2.Request) -> worker_pb2.Response:
        asked = request.list_documents
        limit = min(asked.limit or _DOCUMENTS_PAGE, _DOCUMENTS_PAGE)
        ids = [document.to_proto() for document in self._database.list_documents(asked.after_guid, limit)]
        listed = worker_pb2.DocumentList(ids=ids, documents=self._range_digests.documents, loaded=self.loaded)
        return worker_pb2.Response(documents=listed)

    def _squash(self, request: worker_pb2.Request) -> worker_pb2.Response:
        changed, more = self._compaction.squash(request.squash.guid)
        return worker_pb2.Response(done=worker_pb2.Done(changed=changed, more=more))

    def _maintenance(self, request: worker_pb2.Request) -> worker_pb2.Response:
        asked = request.maintenance
        match asked.WhichOneof("task"):
            case "trim":
                reply = maintenance_pb2.MaintenanceReply(trimmed=self._compaction.trim(asked.id.guid))
            case "list_after":
                edits = self._database.late_edits(asked.id.guid, asked.list_after, limits.PART_BYTES)
                reply = maintenance_pb2.MaintenanceReply(late_edits=edits)
            case "discard_through":
                self._database.discard_late_edits(asked.id.guid, asked.discard_through)
                reply = maintenance_pb2.MaintenanceReply()
            case _:
                raise Invalid("unknown task of maintenance", reason=Reason.INVALID_REQUEST)
        return worker_pb2.Response(maintenance=reply)


def _answer_once(request: worker_pb2.Request, answer: Answer) -> worker_pb2.Response:
    """Return the response, or the refusal. Raises CrdtError for any panic, and RowDamagedError."""
    try:
        return answer(request)
    except TallystickError as error:
        return refusal(error)
    except BaseException as error:
        if not is_panic(error):
            raise
        raise CrdtError(f"panic: {error}") from error


def refusal(error: TallystickError) -> worker_pb2.Response:
    """Return the response for an error."""
    return worker_pb2.Response(
        error=state_pb2.Error(reason=error.reason, message=error.message, metadata=error.metadata)
    )


def name_logs(response: worker_pb2.Response, log: bytes) -> None:
    """Add the name of the update logs to a response that contains their numbers."""
    match response.WhichOneof("body"):
        case "merged":
            response.merged.log = log
        case "done" if response.done.HasField("merged"):
            response.done.merged.log = log
        case "described":
            response.described.cursor.log = log
        case "data" if response.data.HasField("cursor"):
            response.data.cursor.log = log
        case _:
            return


def answers_before_commit(
    requests: Sequence[worker_pb2.Request], answers: Sequence[worker_pb2.Response]
) -> list[worker_pb2.Response]:
    """Return copies of the responses to send before the commit, in order.

    - Updates from other nodes are sent to subscribers before the commit, since the sender has them on disk. Edits of
      this node's clients wait for the commit.
    - Deletions also wait. If the process ends before the commit, the number of an edit may be used again; a cursor with
      that number then still asks for the edit by its state vector, but deletions do not show there.
    - The order is kept: nothing after the first edit that has to wait is sent early.
    - Acknowledgements to other nodes wait for the commit.
    """
    early: list[worker_pb2.Response] = []
    if len(requests) > EARLY_REQUESTS:
        return early
    for request, answer in zip(requests, answers, strict=True):
        if request.WhichOneof("body") not in WRITING or answer.HasField("error"):
            continue
        if not answer.HasField("merged"):
            break
        merged = answer.merged
        if not merged.is_novel:
            continue
        if request.merge.origin != worker_pb2.ORIGIN_PEER or merged.edit.clock >= merged.edit.end_clock:
            break
        notice = worker_pb2.Response(is_early=True)
        notice.MergeFrom(answer)
        early.append(notice)
    return early
