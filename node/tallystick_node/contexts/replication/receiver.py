"""Merges the edits that a peer sends, acknowledges them once they are on disk, and requests missing ones.

- Frames are handled one after another; the edits of one frame are merged concurrently, in order.
- The worker validates each edit and diff of a peer. If one is invalid or lacks earlier edits, it is not merged, and a
  diff is requested.
- Edits are merged only if the document has that epoch in this node's registry. Edits of an older epoch are ignored;
  those of a newer one are requested once this node has applied it.
- While the worker is down or overloaded, the merge is retried and the stream waits. The sender then drops edits that
  exceed its queue, and announces their documents.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import Final

from msgspec import Struct, field

from tallystick._generated import peer_pb2, worker_pb2
from tallystick.errors import Overloaded, Reason, Refused, TallystickError, Unavailable
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.interfaces import LocalDocuments, LocalPresence
from tallystick_node.contexts.replication.coverage import Coverage
from tallystick_node.contexts.replication.limits import (
    ASKED_AT_ONCE,
    CONTEXT_FRAME_BYTES,
    CONTEXT_FRAME_ITEMS,
    CONTEXT_QUEUE_BYTES,
    DIFF_BYTES,
    DIFF_EDITS_BYTES,
    DIFFS_AT_ONCE,
    MERGE_RETRIES_S,
    MISSING_DOCUMENTS,
)
from tallystick_node.contexts.replication.missing_updates import MissingUpdates, TooManyMissingError
from tallystick_node.peers.send_queue import BadFrameError

_log: Final = logging.getLogger(__name__)

_RETRY_MIN_S: Final = 0.05
_RETRY_MAX_S: Final = 1.0
_LOOK_EVERY_S: Final = 0.25
"""Interval at which due requests are checked."""
_LATER: Final = frozenset({Reason.WORKER_DOWN, Reason.OVERLOADED, Reason.DISK_FULL})


class ReceiverCounters(Struct):
    """Counts of all incoming streams of edits."""

    pushes: int = 0
    novel: int = 0
    diffs: int = 0
    lacking: int = 0
    """Edits whose predecessors were missing here."""
    refused: int = 0
    """Invalid edits, diffs and presence data."""
    lost: int = 0
    """Documents that were unreadable here and are fetched again."""


class ReceiverDependencies(Struct, frozen=True):
    """Objects that all incoming streams of a node share.

    Attributes:
        epoch_of: returns the epoch of a document in this node's log; 0 if it does not exist.
        next_handle: returns an unused handle for uploading a diff to the worker.
        begin: has the worker create a document, or start its current epoch.
        on_lost: called with the guid of a damaged document that was removed here.
    """

    documents: LocalDocuments
    here: LocalPresence
    epoch_of: Callable[[bytes], int]
    coverage: Coverage
    next_handle: Callable[[], int]
    begin: Callable[[bytes], None]
    on_lost: Callable[[bytes], None]
    counters: ReceiverCounters = field(default_factory=ReceiverCounters)


class _Staged(Struct):
    """Diff of which only some parts have arrived. The handle is -1 if the upload failed."""

    handle: int
    size_bytes: int = 0


class Receiver:
    """Handles the data of one incoming stream.

    Args:
        receiving: objects that all streams share.
        peer_id: id of the sending node.
        replies: queue for acknowledgements and requests.
    """

    def __init__(self, receiving: ReceiverDependencies, peer_id: str, replies: Replies) -> None:
        self._dependencies = receiving
        self._documents = receiving.documents
        self._counters = receiving.counters
        self._peer_id = peer_id
        self._replies = replies
        self._missing = MissingUpdates()
        self._staged: dict[ContextId, _Staged] = {}
        self._look = asyncio.Event()

    @property
    def missing(self) -> int:
        """Number of documents with missing edits."""
        return len(self._missing)

    def ask(self, document: ContextId) -> None:
        """Request the edits that this node lacks of a document; ignored if too many documents have missing edits."""
        with contextlib.suppress(TooManyMissingError):
            self._missing.record_missing(document, 0, self._now_s())
        self._look.set()

    def on_epoch_applied(self, document: ContextId | None) -> None:
        """Request missing edits of a document now, because this node has applied its epoch. None: of all documents."""
        now_s = self._now_s()
        for each in self._missing if document is None else (document,):
            self._missing.retry_now(each, now_s)
        self._look.set()

    async def take(self, frame: peer_pb2.ContextFrame) -> None:
        """Handle one frame of the peer.

        Raises:
            BadFrameError: a diff exceeds the limits.
            TooMuchOwedError: too many documents have missing edits.
        """
        for presence in frame.presences:
            self._store_presence(presence)
        await asyncio.gather(*(self._take_push(push) for push in frame.pushes))
        for part in frame.diffs:
            await self._take_part(part)

    async def run(self) -> None:
        """Request missing edits until cancelled."""
        while True:
            due = self._missing.next_due(self._now_s(), ASKED_AT_ONCE)
            if due:
                await asyncio.gather(*(self._ask_for(document) for document in due))
                continue
            self._look.clear()
            try:
                async with asyncio.timeout(_LOOK_EVERY_S if self._missing else None):
                    await self._look.wait()
            except TimeoutError:
                continue

    async def close(self) -> None:
        """Discard incomplete diffs."""
        for staged in self._staged.values():
            await self._drop_stage(staged)
        self._staged.clear()

    # Edits.

    async def _take_push(self, push: peer_pb2.ContextPush) -> None:
        document = ContextId.of(push.id)
        self._counters.pushes += 1
        epoch = self._dependencies.epoch_of(document.guid)
        if epoch > document.epoch:
            return
        if epoch < document.epoch or not push.update:
            self._on_offer(document, push.number, push.log)
            return
        merged = await self._merge(document, worker_pb2.Merge(update=push.update, edit=push.edit))
        if merged is None:
            self._fails(document, push.number)
            return
        self._dependencies.coverage.record_update(
            self._peer_id, document, push.number, push.log, is_novel=merged.is_novel
        )
        self._counters.novel += merged.is_novel
        number = self._missing.record_merged(document, push.number)
        if number:
            self._replies.ack(document, number)

    def _on_offer(self, document: ContextId, number: int, log: bytes) -> None:
        if self._dependencies.coverage.holds(self._peer_id, document, number, log):
            self._replies.ack(document, number, whole=number)
        else:
            self._fails(document, number)

    def _fails(self, document: ContextId, number: int) -> None:
        self._missing.record_missing(document, number, self._now_s())
        self._look.set()

    async def _merge(self, document: ContextId, merge: worker_pb2.Merge) -> worker_pb2.Merged | None:
        """Merge an update; return None if it could not be merged and a diff must be requested."""
        merge.origin = worker_pb2.ORIGIN_PEER
        try:
            merged = await self._merge_or_later(document, merge)
        except Refused as error:
            self._counters.refused += 1
            self._log_refused(document, error)
            return None
        except TallystickError as error:
            self._log_refused(document, error)
            return None
        if merged.lacks_state_vector:
            self._counters.lacking += 1
            return None
        return merged

    async def _merge_or_later(self, document: ContextId, merge: worker_pb2.Merge) -> worker_pb2.Merged:
        until_s, wait_s = self._now_s() + MERGE_RETRIES_S, _RETRY_MIN_S
        while True:
            try:
                return await self._documents.merge(document, merge)
            except (Unavailable, Overloaded) as error:
                # An uploaded diff is lost when its worker ends, so merging it again would fail.
                if error.reason not in _LATER or merge.HasField("staged") or self._now_s() > until_s:
                    raise
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, _RETRY_MAX_S)

    # Diffs.

    async def _take_part(self, part: peer_pb2.ContextDiff) -> None:
        document = ContextId.of(part.id)
        staged = self._staged.get(document)
        self._missing.postpone(document, self._now_s())
        size_bytes = (staged.size_bytes if staged else 0) + len(part.data)
        if size_bytes > DIFF_BYTES or sum(edit.ByteSize() for edit in part.edits) > 2 * DIFF_EDITS_BYTES:
            raise BadFrameError(f"the missing edits have more than {DIFF_BYTES} bytes")
        if not part.is_last:
            await self._stage(document, part.data)
            return
        if not part.data or self._dependencies.epoch_of(document.guid) != document.epoch:  # failed, or outdated
            if not part.data:
                self._missing.retry_soon(document, self._now_s())
            self._staged.pop(document, None)
            if staged is not None:
                await self._drop_stage(staged)
            return
        if staged is None:
            merged = await self._merge(document, worker_pb2.Merge(update=part.data, edits=part.edits))
        else:
            await self._stage(document, part.data)
            self._staged.pop(document, None)
            if staged.handle < 0:
                return  # a part was lost with the worker
            merged = await self._merge(document, worker_pb2.Merge(staged=staged.handle, edits=part.edits))
        if merged is not None:
            self._on_diff(document, part.number, part.log, merged)

    def _on_diff(self, document: ContextId, number: int, log: bytes, merged: worker_pb2.Merged) -> None:
        self._counters.diffs += 1
        self._counters.novel += merged.is_novel
        self._dependencies.coverage.record_diff(self._peer_id, document, number, log, is_novel=merged.is_novel)
        reached = self._missing.record_diff(document, number, self._now_s())
        if reached:
            self._replies.ack(document, reached, whole=number)
        self._look.set()

    async def _stage(self, document: ContextId, data: bytes) -> None:
        staged = self._staged.get(document)
        if staged is None:
            if len(self._staged) >= DIFFS_AT_ONCE:
                raise BadFrameError(f"more than {DIFFS_AT_ONCE} transfers of missing edits at once")
            staged = self._staged[document] = _Staged(self._dependencies.next_handle())
        staged.size_bytes += len(data)
        if staged.handle < 0:
            return
        stage = worker_pb2.Stage(handle=staged.handle, data=data)
        try:
            await self._documents.ask(document.guid, worker_pb2.Request(stage=stage))
        except TallystickError as error:
            self._log_refused(document, error)
            staged.handle = -1

    async def _drop_stage(self, staged: _Staged) -> None:
        if staged.handle < 0:
            return
        stage = worker_pb2.Stage(handle=staged.handle, drop=True)
        try:
            await self._documents.ask(b"", worker_pb2.Request(stage=stage))
        except TallystickError:  # the worker discards it after a while anyway
            return

    # Missing edits.

    async def _ask_for(self, document: ContextId) -> None:
        epoch = self._dependencies.epoch_of(document.guid)
        if epoch > document.epoch:
            self._missing.drop(document)
        if epoch != document.epoch:
            self._missing.retry_later(document, self._now_s())
            return
        describe = worker_pb2.Describe(id=document.to_proto())
        try:
            response = await self._documents.ask(document.guid, worker_pb2.Request(describe=describe))
            state_vector = response.described.cursor.state_vector
        except TallystickError as error:
            if error.reason is Reason.CONTEXT_DAMAGED:
                await self._refetch_damaged(document)
            elif error.reason is not Reason.CONTEXT_NOT_FOUND:
                if error.reason is Reason.EPOCH_CONFLICT:
                    self._dependencies.begin(document.guid)
                self._missing.retry_later(document, self._now_s())
                return
            state_vector = b""
        self._replies.behind(document, state_vector)

    async def _refetch_damaged(self, document: ContextId) -> None:
        """Remove a damaged document here, and request it completely from the peer."""
        forget = worker_pb2.Forget(guid=document.guid)
        extra = {"event": "context_lost", "guid": document.guid.hex(), "peer_id": self._peer_id}
        _log.warning("downloading a damaged document again", extra=extra)
        try:
            await self._documents.ask(document.guid, worker_pb2.Request(forget=forget))
        except TallystickError as error:
            self._log_refused(document, error)
            return
        self._counters.lost += 1
        self._dependencies.begin(document.guid)
        self._dependencies.on_lost(document.guid)

    def _store_presence(self, presence: peer_pb2.ContextPresence) -> None:
        if not self._dependencies.epoch_of(presence.guid):
            return
        try:
            self._dependencies.here.set(presence.guid, presence.states, is_local=False)
        except Refused as error:
            self._counters.refused += 1
            _log.info("refused presence data of a peer", extra={"event": "presence_refused", "why": str(error)})

    def _log_refused(self, document: ContextId, error: TallystickError) -> None:
        extra = {
            "event": "context_not_merged",
            "peer_id": self._peer_id,
            "guid": document.guid.hex(),
            "why": error.reason.value,
        }
        _log.info("could not merge edits of a peer", extra=extra)

    def _now_s(self) -> float:
        return asyncio.get_running_loop().time()


class Replies:
    """Pending replies of one stream.

    - Acknowledgements are cumulative, so only the newest of each document is kept, as is the newest state vector of
      requests. The numbers for sent edits and for the complete log are kept apart.
    - If a peer does not read its replies, its stream is ended.
    """

    def __init__(self) -> None:
        self._acks: dict[ContextId, tuple[int, int]] = {}
        self._behind: dict[ContextId, bytes] = {}
        self._size_bytes = 0
        self._filled = asyncio.Event()

    def ack(self, document: ContextId, number: int, whole: int = 0) -> None:
        """Acknowledge the peer's sent edits of a document up to `number`, and its complete log up to `whole`.

        Raises:
            TooMuchOwedError: the peer does not read its replies.
        """
        if document not in self._acks and len(self._acks) >= MISSING_DOCUMENTS:
            raise TooManyMissingError(f"{MISSING_DOCUMENTS} acknowledgements are unread")
        last, last_whole = self._acks.get(document, (0, 0))
        self._acks[document] = number, max(whole, last_whole) if number >= last else whole  # else its log restarted
        self._filled.set()

    def behind(self, document: ContextId, state_vector: bytes) -> None:
        """Request the edits that a state vector lacks; dropped if the queue is full, since requests are repeated."""
        if document in self._behind or self._size_bytes + len(state_vector) <= CONTEXT_QUEUE_BYTES:
            self._size_bytes += len(state_vector) - len(self._behind.get(document, b""))
            self._behind[document] = state_vector
            self._filled.set()

    async def take(self) -> peer_pb2.ContextReply:
        """Wait for pending replies, and return one message with them."""
        while not self._acks and not self._behind:
            self._filled.clear()
            await self._filled.wait()
        reply = peer_pb2.ContextReply()
        for document in list(self._acks)[:CONTEXT_FRAME_ITEMS]:
            number, whole = self._acks.pop(document)
            reply.acks.add(id=document.to_proto(), number=number, whole=whole)
        left_bytes = CONTEXT_FRAME_BYTES
        for document in list(self._behind)[:CONTEXT_FRAME_ITEMS]:
            state_vector = self._behind.pop(document)
            self._size_bytes -= len(state_vector)
            left_bytes -= len(state_vector)
            reply.behind.add(id=document.to_proto(), state_vector=state_vector)
            if left_bytes <= 0:
                break
        return reply
