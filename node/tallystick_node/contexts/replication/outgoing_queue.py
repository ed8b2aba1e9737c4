"""Queue of data for one peer: edits in order, announcements of documents, and presence data.

- For each document the highest unacknowledged number is kept, also while the peer is disconnected. A new connection
  begins by announcing these numbers, and the peer requests what it lacks.
- Edits are never dropped from the middle. If the queue is full, all queued edits are dropped, and their documents are
  announced before anything newer.
- Before the first edit of a document, the document is announced, unless the edit is the first of its log: earlier edits
  may never have been sent to this peer, but an acknowledgement of an edit covers them. The edit itself is sent too,
  since a diff lacks values that others have replaced meanwhile, and the peer would miss the overlap.
- An announcement is answered by an acknowledgement of the complete log. One for sent edits does not settle it, even
  with the same number.
- The tables are bounded. Periodic comparisons find what did not fit.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from msgspec import Struct

from tallystick._generated import peer_pb2
from tallystick.v1 import context_pb2
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.replication.limits import (
    CONTEXT_FRAME_BYTES,
    CONTEXT_FRAME_ITEMS,
    CONTEXT_QUEUE_BYTES,
    PRESENCES_QUEUED,
    PUSHED_UPDATE_BYTES,
    UNACKED_DOCUMENTS,
)


class _Unacked(Struct):
    """Numbers of a document that were sent and not acknowledged; 0 if none.

    `pushed` was sent as an edit, `sent` as an edit or diff, and `offered` as an announcement.
    """

    pushed: int
    sent: int
    offered: int = 0
    log: bytes = b""


class OutgoingQueue:
    """Queue of one peer.

    Attributes:
        overflows: how often the queue was dropped because it was full.
    """

    def __init__(self, max_bytes: int = CONTEXT_QUEUE_BYTES, max_documents: int = UNACKED_DOCUMENTS) -> None:
        self._max_bytes = max_bytes
        self._max_documents = max_documents
        self._pushes: deque[tuple[peer_pb2.ContextPush, int]] = deque()
        self._size_bytes = 0
        self._offers: dict[ContextId, None] = {}
        self._unacked: dict[ContextId, _Unacked] = {}
        self._begun: dict[ContextId, None] = {}
        """Documents whose earlier edits were all sent or announced."""
        self._presences: dict[tuple[bytes, int], context_pb2.PresenceState] = {}
        self._open = False
        self._filled = asyncio.Event()
        self.overflows = 0

    @property
    def unacked(self) -> int:
        """Number of documents with unacknowledged edits."""
        return len(self._unacked)

    def open(self, is_wanted: Callable[[ContextId], bool] = lambda _document: True) -> None:
        """Start a connection: announce unacknowledged documents for which `is_wanted` is true, and drop the others."""
        self._open = True
        self._unacked = {document: unacked for document, unacked in self._unacked.items() if is_wanted(document)}
        for document in self._unacked:
            self._offer(document)
        self.wake()

    def close(self) -> None:
        """End a connection and drop the queue; unacknowledged edits are announced on the next one."""
        self._open = False
        self._pushes.clear()
        self._size_bytes = 0
        self._offers.clear()
        self._presences.clear()

    def push(self, push: peer_pb2.ContextPush, size_bytes: int) -> None:
        """Queue an edit or, without an update, an announcement."""
        document = ContextId.of(push.id)
        if document not in self._unacked and len(self._unacked) >= self._max_documents:
            self._begun.pop(document, None)
            return  # a comparison will find it
        before = self._unacked.get(document)
        offered = before.offered if before is not None and before.sent <= push.number else 0
        self._unacked[document] = _Unacked(push.number, push.number, offered, push.log)
        is_begun = document in self._begun or push.number == 1
        self._begin(document)
        if not self._open:
            return
        if not is_begun:
            self._offer(document)
        if not push.update or len(push.update) > PUSHED_UPDATE_BYTES:
            self._offer(document)
        elif self._size_bytes + size_bytes > self._max_bytes:
            self._overflow()
            self._offer(document)
        else:
            self._pushes.append((push, size_bytes))
            self._size_bytes += size_bytes
        self.wake()

    def offer_next_edits(self) -> None:
        """Announce the next edit of each document, because an earlier one may have been merged here but not sent."""
        self._begun.clear()

    def sends(self, document: ContextId, number: int, log: bytes = b"") -> None:
        """Record that a diff up to `number` is being sent, so that its acknowledgement is expected."""
        unacked = self._unacked.get(document)
        if unacked is not None:
            unacked.sent, unacked.log = max(unacked.sent, number), log
        elif len(self._unacked) < self._max_documents:
            self._unacked[document] = _Unacked(0, number, log=log)

    def on_ack(self, document: ContextId, number: int, whole: int = 0) -> int | None:
        """Record that the peer has all sent edits up to `number`, and the complete log up to `whole`.

        Returns the newest edit that this acknowledges: 0 if none was unacknowledged, None if no acknowledgement was
        expected.
        """
        unacked = self._unacked.get(document)
        if unacked is None or number > unacked.sent:
            return None
        if number == unacked.sent and whole >= unacked.offered:
            del self._unacked[document]
        return min(number, unacked.pushed)

    def put_presence(self, guid: bytes, states: Iterable[context_pb2.PresenceState]) -> None:
        """Queue presence data; only the newest state of each writer is kept."""
        if not self._open:
            return
        for state in states:
            if len(self._presences) >= PRESENCES_QUEUED and (guid, state.writer) not in self._presences:
                return
            self._presences[guid, state.writer] = state
        self.wake()

    def remove(self, guid: bytes) -> None:
        """Remove a document that was deleted or whose log restarts."""
        for document in [document for document in self._unacked if document.guid == guid]:
            del self._unacked[document]
            self._offers.pop(document, None)
        for document in [document for document in self._begun if document.guid == guid]:
            del self._begun[document]

    def wake(self) -> None:
        """Wake up the sending task."""
        self._filled.set()

    async def wait(self) -> None:
        """Wait until `wake` is called, or return at once if it was called since the last wait."""
        await self._filled.wait()
        self._filled.clear()

    def take_frame(self) -> peer_pb2.ContextFrame:
        """Remove and return the data for one frame, announcements first; the frame is empty if nothing is queued."""
        frame = peer_pb2.ContextFrame()
        left_bytes = self._take_pushes(frame)
        if self._presences and left_bytes > 0:
            self._take_presences(frame)
        if self._offers or self._pushes or self._presences:
            self.wake()
        return frame

    def _take_pushes(self, frame: peer_pb2.ContextFrame) -> int:
        left_bytes, left_items = CONTEXT_FRAME_BYTES, CONTEXT_FRAME_ITEMS
        while self._offers and left_items:
            document = next(iter(self._offers))
            del self._offers[document]
            unacked = self._unacked.get(document)
            if unacked is not None:
                unacked.offered = unacked.sent
                frame.pushes.add(id=document.to_proto(), number=unacked.sent, log=unacked.log)
                left_items -= 1
        while self._pushes and left_items and (self._pushes[0][1] <= left_bytes or not frame.pushes):
            push, size_bytes = self._pushes.popleft()
            self._size_bytes -= size_bytes
            frame.pushes.append(push)
            left_bytes -= size_bytes
            left_items -= 1
        return left_bytes

    def _take_presences(self, frame: peer_pb2.ContextFrame) -> None:
        by_guid: dict[bytes, peer_pb2.ContextPresence] = {}
        for guid, writer in list(self._presences)[:CONTEXT_FRAME_ITEMS]:
            if guid not in by_guid:
                by_guid[guid] = frame.presences.add(guid=guid)
            by_guid[guid].states.append(self._presences.pop((guid, writer)))

    def _offer(self, document: ContextId) -> None:
        self._offers[document] = None
        unacked = self._unacked.get(document)
        if unacked is not None:
            unacked.offered = unacked.sent

    def _begin(self, document: ContextId) -> None:
        self._begun.pop(document, None)  # least recently used first
        self._begun[document] = None
        if len(self._begun) > self._max_documents:
            del self._begun[next(iter(self._begun))]

    def _overflow(self) -> None:
        self.overflows += 1
        for push, _ in self._pushes:
            self._offer(ContextId.of(push.id))
        self._pushes.clear()
        self._size_bytes = 0
