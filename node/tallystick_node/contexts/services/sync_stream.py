"""Synchronizes one document with one client in both directions (Sync stream).

    requests -> _read -> PendingUpdates -> UpdatePipeline -> StreamReplies ─┐
                                   Subscription (edits of other clients) ───┼─> responses
                                   diff from the client's state vector ─────┘

- The stream tracks the state vector of the client's replica. If updates were skipped (`ResyncItem`) or the client asks,
  it sends a diff from there, so no edit is lost and no queue grows without bound.
- A client does not receive its own edits.
- After `moved`, the client gets only acknowledgements; it must open a new stream for the new epoch.
- A failure of any part ends the stream after the pending replies are sent. No task outlives the stream.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine

from tallystick._generated import worker_pb2
from tallystick.errors import Conflict, Invalid, NotFound, Reason, TallystickError, Unavailable
from tallystick.v1 import common_pb2, context_pb2
from tallystick_node.contexts.hub.subscribers import EpochItem, ResyncItem, UpdateItem
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import BASE_WRITER, DOCUMENT_BYTES, RESENT_CAUSE, UPDATE_BYTES
from tallystick_node.contexts.services.limits import RETRY_EVERY_S, RETRY_S
from tallystick_node.contexts.services.queries import DocumentQueries
from tallystick_node.contexts.services.stream_limits import WriterStream
from tallystick_node.contexts.services.update_pipeline import (
    PendingUpdates,
    QuorumAcks,
    StreamDependencies,
    StreamReplies,
    UpdatePipeline,
)
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.core.contexts import ContextRecord

type Responses = AsyncGenerator[context_pb2.SyncResponse]
type MakeHeader = Callable[[], common_pb2.ResponseHeader]
type InfoOf = Callable[[ContextRecord], context_pb2.ContextInfo]


class SyncStream:
    """Sync stream of one client; `run` serves it from start to end.

    Args:
        record: current registry record of the document.
        opening: first message of the client.
        actor: name of the client.
        info_of: converts a record to its API message.
    """

    def __init__(
        self,
        parts: StreamDependencies,
        record: ContextRecord,
        opening: context_pb2.SyncOpen,
        actor: str,
        info_of: InfoOf,
    ) -> None:
        self._info_of = info_of
        self._parts = parts
        self._record = record
        self._document = ContextId(record.guid, record.epoch)
        self._opening = opening
        self._outbox = StreamReplies()
        self._window = PendingUpdates()
        self._queries = DocumentQueries(parts.hub)
        self._holder = WriterStream(record.guid, opening.incarnation, self._on_writer_taken)
        self._subscription = parts.hub.audience.subscribe(self._document, self._outbox.wake.set)
        self._quorum = QuorumAcks(parts.hub, self._outbox)
        self._editing = UpdatePipeline(
            parts, record, actor, self._holder, self._subscription, self._outbox, self._quorum
        )
        self._resent = _ResentEdits(parts, self._document, actor, opening.state_vector, self._outbox)
        self._lacking_from: bytes | None = None
        """State vector from which to send a diff, or None if none is due."""
        self._held_state_vector = opening.state_vector
        self._held_number = 0
        self._is_moved = False

    async def run(
        self,
        requests: AsyncIterator[context_pb2.SyncRequest],
        header: common_pb2.ResponseHeader,
        cursor: context_pb2.Cursor,
    ) -> Responses:
        """Yield the responses. Raises the error that ended the stream."""
        tasks = [
            asyncio.create_task(self._report_failure(each), name="sync")
            for each in (
                lambda: self._read(requests),
                lambda: self._editing.run(self._window),
                self._quorum.run,
            )
        ]
        try:
            opened = context_pb2.SyncOpened(
                header=header,
                info=self._info_of(self._record),
                cursor=cursor,
                takes_drawn_writers=True,
            )
            yield context_pb2.SyncResponse(opened=opened)
            self._start()
            async with contextlib.aclosing(self._responses()) as responses:
                async for response in responses:
                    yield response
        finally:
            for task in tasks:
                task.cancel()
            try:
                await asyncio.gather(*tasks, return_exceptions=True)
            finally:  # gRPC cancels the wait if the client has cancelled its call
                self.close()

    def close(self) -> None:
        """Unsubscribe and release the writer ids."""
        self._subscription.close()
        self._parts.live.release(self._holder)

    def _start(self) -> None:
        opening = self._opening
        if opening.epoch and opening.epoch < self._record.epoch:
            self._subscription.move(self._document, 0)
        else:
            self._lacking_from = opening.state_vector

    def _on_writer_taken(self) -> None:
        message = "another stream of this replica uses the same writer id"
        self._outbox.fail(Conflict(message, reason=Reason.WRITER_IN_USE))

    # Requests.

    async def _report_failure(self, run: Callable[[], Coroutine[None, None, None]]) -> None:
        try:
            await run()
        except Exception as error:  # noqa: BLE001 - the stream ends by it, in its own task
            self._outbox.fail(error)

    async def _read(self, requests: AsyncIterator[context_pb2.SyncRequest]) -> None:
        async for request in requests:
            match request.WhichOneof("body"):
                case "update" if _is_fragment(request.update):
                    await self._resent.take(request.update)
                case "update":
                    await self._window.put(request.update)
                case "resync":
                    self._lacking_from = request.resync.state_vector
                    self._outbox.wake.set()
                case _:
                    raise Invalid("a stream must be opened once, by its first request", metadata={"field": "body"})
        self._window.end()

    # Responses.

    async def _responses(self) -> Responses:
        outbox = self._outbox
        while True:
            outbox.wake.clear()
            for response in outbox.take():
                yield response
            if self._lacking_from is not None:
                async with contextlib.aclosing(self._diff(self._lacking_from)) as parts:
                    async for response in parts:
                        yield response
                continue
            pushed = self._next_push()
            if pushed is not None:
                yield pushed
                outbox.wake.set()
                continue
            if outbox.wake.is_set():
                continue
            if outbox.failure is not None:
                raise outbox.failure
            if outbox.has_ended:
                return
            await outbox.wake.wait()

    def _next_push(self) -> context_pb2.SyncResponse | None:
        """Return the next edit of others, or epoch change, that the client does not have."""
        while (item := self._subscription.take()) is not None:
            match item:
                case EpochItem():
                    return self._epoch_response(item)
                case ResyncItem() if not self._is_moved:
                    self._lacking_from = self._held_state_vector
                    self._outbox.wake.set()
                    return None
                case UpdateItem() if not self._is_moved and item.number > self._held_number:
                    return self._push_response(item)
        return None

    def _push_response(self, item: UpdateItem) -> context_pb2.SyncResponse:
        self._held_state_vector, self._held_number = item.state_vector, item.number
        cursor = context_pb2.Cursor(
            guid=self._document.guid,
            epoch=self._document.epoch,
            state_vector=item.state_vector,
            node_id=self._parts.hub.node_id,
            number=item.number,
            log=item.log,
        )
        pushed = context_pb2.SyncPushed(update=item.update, edit=item.edit, cursor=cursor)
        return context_pb2.SyncResponse(pushed=pushed)

    def _epoch_response(self, item: EpochItem) -> context_pb2.SyncResponse | None:
        self._is_moved = True
        self._lacking_from = None
        self._quorum.move_to_epoch(item.document, item.number, item.log)
        record = self._parts.following.record(self._document.guid)
        if record is None:
            return None
        return context_pb2.SyncResponse(moved=context_pb2.SyncMoved(info=self._info_of(record)))

    async def _diff(self, state_vector: bytes) -> Responses:
        """Yield what a state vector lacks, in parts, with acknowledgements between them."""
        self._lacking_from = None
        is_begun = False
        deadline_s = asyncio.get_running_loop().time() + RETRY_S
        while not is_begun:
            try:
                # Authors are left out of a complete document: they would amount to its whole history.
                diff = self._queries.diff(self._document, state_vector, with_edits=bool(state_vector))
                async with contextlib.aclosing(diff) as parts:
                    async for part in parts:
                        is_begun = True
                        if part.is_last:
                            self._held_state_vector, self._held_number = part.cursor.state_vector, part.cursor.number
                        yield _part(part.data, part.cursor, part.edits, is_last=part.is_last)
                        for response in self._outbox.take():
                            yield response
            except Unavailable:
                if is_begun or self._outbox.failure is not None or asyncio.get_running_loop().time() >= deadline_s:
                    raise
                await asyncio.sleep(RETRY_EVERY_S)
            except TallystickError:
                if self._is_moved or self._has_moved():  # a diff of the old epoch is useless now
                    return
                raise

    def _has_moved(self) -> bool:
        record = self._parts.following.record(self._document.guid)
        return record is not None and record.epoch != self._document.epoch


def _part(
    data: bytes, cursor: context_pb2.Cursor, edits: list[context_pb2.Edit], *, is_last: bool
) -> context_pb2.SyncResponse:
    part = context_pb2.SyncPart(data=data, is_last=is_last)
    if is_last:
        part.cursor.CopyFrom(cursor)
        part.edits.extend(edits)
    return context_pb2.SyncResponse(part=part)


def _is_fragment(update: context_pb2.SyncUpdate) -> bool:
    """Return whether a message is for `_ResentEdits`."""
    return not update.writer and update.cause == RESENT_CAUSE


class _ResentEdits:
    """Collects and merges the fragments of one stream.

    - They come as one update in fragments, each with the writer id 0 and `RESENT_CAUSE`. An empty one ends it.
    - The update has edits of any writers, as that of a Yjs client may have, and passes the same checks. It is recorded
      under the sender's actor with `RESENT_CAUSE`, since its authors are not known any more.
    - Any failure ends the stream. The replica keeps the edits, and tries again.

    Args:
        state_vector: of the replica; it names the writers whose edits the replica may bring.
    """

    def __init__(
        self, parts: StreamDependencies, document: ContextId, actor: str, state_vector: bytes, outbox: StreamReplies
    ) -> None:
        self._parts, self._document, self._actor = parts, document, actor
        self._state_vector, self._outbox = state_vector, outbox
        self._data = bytearray()

    async def take(self, fragment: context_pb2.SyncUpdate) -> None:
        """Add a fragment. After the last one, merge the update and acknowledge it.

        Raises:
            Refused: the update is too large, or as `DocumentHub.merge`.
            Unavailable: BEHIND, the document has another epoch, or lacks edits that the update does not bring.
        """
        if len(self._data) + len(fragment.update) > DOCUMENT_BYTES:
            message = f"the edits that are sent again have more than {DOCUMENT_BYTES} bytes"
            raise Invalid(message, reason=Reason.TOO_LARGE, metadata={"limit": str(DOCUMENT_BYTES)})
        self._data += fragment.update
        if fragment.update:
            return
        update, self._data = bytes(self._data), bytearray()
        if fragment.epoch != self._document.epoch or not await self._merge(update, fragment.time_unix_ms):
            raise Unavailable("the edits that are sent again don't fit this node's document", reason=Reason.BEHIND)
        self._outbox.ack(fragment.number, context_pb2.ACK_LEVEL_LOCAL, context_pb2.Cursor())

    async def _merge(self, update: bytes, time_unix_ms: int) -> bool:
        hub = self._parts.hub
        record = self._parts.following.record(self._document.guid)
        if record is None:
            raise NotFound("the context was deleted", reason=Reason.CONTEXT_NOT_FOUND)
        merge = worker_pb2.Merge(
            origin=worker_pb2.ORIGIN_WEB,
            edit=context_pb2.Edit(
                actor=self._actor, cause=RESENT_CAUSE, time_unix_ms=time_unix_ms, node_id=hub.node_id
            ),
            schema=record.schema,
            web_writers=sorted(state_vectors.decode(self._state_vector).keys() - {BASE_WRITER}),
        )
        while True:
            if len(update) > UPDATE_BYTES:
                merge.staged = await hub.upload(self._document.guid, update)
            else:
                merge.update = update
            merged = await hub.merge(self._document, merge, None)
            if not merged.is_preparation:
                return not merged.lacks_state_vector
