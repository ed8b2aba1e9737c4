"""Merges the updates of one Sync stream in order, and acknowledges or refuses each.

    PendingUpdates -> check size and writer id -> DocumentHub -> acknowledge | refuse | retry

- The queue is bounded, so a client cannot send faster than this node merges.
- A refused update does not end the stream. Later updates of the same writer that depend on it are refused too.
- An update that cannot be merged now is retried for a limited time: the worker is down, the context is read-only, or
  earlier edits are missing. Then the stream ends, and the client sends again to another node. Merging twice is
  harmless.
- An update of an earlier epoch that cannot be converted exactly is refused, if its client hands such edits back.
- An acknowledgement never covers an update that is still pending.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from tallystick._generated import worker_pb2
from tallystick.errors import Conflict, Invalid, NotFound, Reason, Refused, TallystickError, Unavailable, error_for
from tallystick.v1 import context_pb2, state_pb2
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.hub.subscribers import Subscription
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import UPDATE_BYTES
from tallystick_node.contexts.services.limits import (
    RETRY_EVERY_S,
    RETRY_S,
    SEALED_S,
    WAITING_ACKS,
    WINDOW_BYTES,
    WINDOW_UPDATES,
)
from tallystick_node.contexts.services.reconciler import ContextReconciler
from tallystick_node.contexts.services.registry import ContextRegistry, check_writer
from tallystick_node.contexts.services.stream_limits import ActiveWriterIds, WriterStream
from tallystick_node.core import limits as core_limits
from tallystick_node.core.checks import check_bytes
from tallystick_node.core.contexts import ContextRecord


class PendingUpdates:
    """Bounded queue between the reader of the stream and `UpdatePipeline`."""

    def __init__(self) -> None:
        self._updates: deque[context_pb2.SyncUpdate] = deque()
        self._size_bytes = 0
        self._changed = asyncio.Event()
        self._ended = False

    async def put(self, update: context_pb2.SyncUpdate) -> None:
        """Append an update once there is free space."""
        while len(self._updates) >= WINDOW_UPDATES or (self._updates and self._size_bytes >= WINDOW_BYTES):
            self._changed.clear()
            await self._changed.wait()
        self._updates.append(update)
        self._size_bytes += len(update.update)
        self._changed.set()

    def end(self) -> None:
        """Mark that no more updates will be added."""
        self._ended = True
        self._changed.set()

    async def take(self) -> list[context_pb2.SyncUpdate]:
        """Wait for updates and return all of them; an empty list means the end."""
        while not self._updates and not self._ended:
            self._changed.clear()
            await self._changed.wait()
        taken = list(self._updates)
        self._updates.clear()
        self._size_bytes = 0
        self._changed.set()
        return taken


OWNER_S: Final = 5.0
"""Timeout of asking a majority for the owner of a writer id, or for the schema."""


class StreamDependencies(Struct, frozen=True):
    """Objects that all streams share.

    Attributes:
        is_exact: returns whether every member converts the late updates of all clients exactly, or not at all.
    """

    registry: ContextRegistry
    following: ContextReconciler
    hub: DocumentHub
    live: ActiveWriterIds
    is_exact: Callable[[], bool]


class _Update(Struct):
    """Update in progress. `cursor` is that of this node's document after the merge."""

    message: context_pb2.SyncUpdate
    is_settled: bool = False
    document: ContextId | None = None
    cursor: context_pb2.Cursor | None = None


class UpdatePipeline:
    """Merges the updates of one stream.

    Args:
        actor: required owner of the writer ids.
        subscription: the stream's own subscription, which does not receive these updates.
    """

    def __init__(
        self,
        parts: StreamDependencies,
        record: ContextRecord,
        actor: str,
        holder: WriterStream,
        subscription: Subscription,
        outbox: StreamReplies,
        quorum: QuorumAcks,
    ) -> None:
        self._registry = parts.registry
        self._following = parts.following
        self._hub = parts.hub
        self._live = parts.live
        self._is_exact = parts.is_exact
        self._guid = record.guid
        self._opened_epoch = record.epoch
        self._namespace = record.namespace
        self._actor = actor
        self._holder = holder
        self._subscription = subscription
        self._outbox = outbox
        self._quorum = quorum
        self._newest = 0
        self._acknowledged = 0
        self._refused_writers: dict[int, tuple[int, TallystickError]] = {}

    async def run(self, window: PendingUpdates) -> None:
        """Merge updates until the queue ends.

        Raises:
            Invalid: the numbers of the updates do not increase.
            NotFound: the context was deleted.
            Unavailable: an update could not be merged within the time limit.
        """
        while messages := await window.take():
            await self._outbox.wait_space()
            updates = [_Update(message) for message in messages]
            for update in updates:
                await self._check(update)
            await self._merge_all(updates)
        self._outbox.end()

    async def _check(self, update: _Update) -> None:
        message = update.message
        if message.number <= self._newest:
            raise Invalid(
                f"update {message.number} came after {self._newest}: the numbers of a stream must increase",
                metadata={"field": "number"},
            )
        self._newest = message.number
        try:
            if message.writer not in self._holder.writers:
                await check_writer(self._registry, message.writer, self._namespace, self._actor, OWNER_S)
                self._live.claim(self._holder, message.writer)
            check_bytes("update", message.update, UPDATE_BYTES)
            check_bytes("cause", message.cause.encode(), core_limits.CAUSE_BYTES)
        except Refused as error:
            self._refuse(update, error)

    async def _merge_all(self, updates: Sequence[_Update]) -> None:
        begun_s = asyncio.get_running_loop().time()
        while waiting := [update for update in updates if not update.is_settled]:
            why = await self._merge_once(waiting)
            self._acknowledge(updates)
            if why is None:
                continue
            longest_s = SEALED_S if why.reason is Reason.CONTEXT_SEALED else RETRY_S
            if asyncio.get_running_loop().time() - begun_s >= longest_s:
                raise why
            await asyncio.sleep(RETRY_EVERY_S)
        self._acknowledge(updates)

    async def _merge_once(self, updates: Sequence[_Update]) -> TallystickError | None:
        """Try to merge the updates once; return the reason if some must be retried."""
        record = self._following.record(self._guid)
        if record is None:
            raise NotFound("the context was deleted", reason=Reason.CONTEXT_NOT_FOUND)
        if not self._is_exact() and any(
            self._is_late(each, record) and not each.message.hands_back for each in updates
        ):
            # A member of 0.4.0 could apply the same edit by position, after this node has refused it.
            return Unavailable("this late edit has to wait until all nodes are upgraded", reason=Reason.BEHIND)
        merges = [self._start(update, record) for update in updates]
        await asyncio.wait(merges)
        why: TallystickError | None = None
        for update, merge in zip(updates, merges, strict=True):
            error = merge.exception()
            if error is None and merge.result().is_unconverted:
                if why is None:  # else it may only lack an update before it, which is retried
                    self._hand_back(update, record)
            elif error is None:
                why = self._take(update, ContextId(self._guid, record.epoch), merge.result()) or why
            elif isinstance(error, Invalid) and await self._registry.is_outdated(error, record, OWNER_S):
                why = Unavailable("this node has just received a newer schema", reason=Reason.BEHIND)
            else:
                why = self._take_error(update, error) or why
        return why

    def _is_late(self, update: _Update, record: ContextRecord) -> bool:
        return (update.message.epoch or self._opened_epoch) < record.epoch

    def _hand_back(self, update: _Update, record: ContextRecord) -> None:
        message = (
            f"the edit was made in epoch {update.message.epoch or self._opened_epoch}, and cannot be converted to "
            f"epoch {record.epoch} of the context, which was compacted meanwhile"
        )
        self._refuse(update, Conflict(message, reason=Reason.EPOCH_CONFLICT, metadata={"epoch": str(record.epoch)}))

    def _start(self, update: _Update, record: ContextRecord) -> asyncio.Task[worker_pb2.Merged]:
        message = update.message
        edit = context_pb2.Edit(
            writer=message.writer,
            actor=self._actor,
            cause=message.cause,
            time_unix_ms=message.time_unix_ms,
            node_id=self._hub.node_id,
        )
        merge = worker_pb2.Merge(
            update=message.update,
            origin=worker_pb2.ORIGIN_CLIENT,
            edit=edit,
            schema=record.schema,
        )
        if self._is_late(update, record):
            merge.from_epoch = message.epoch or self._opened_epoch
        document = ContextId(self._guid, max(record.epoch, message.epoch))
        return self._hub.start_merge(document, merge, self._subscription)

    def _take(self, update: _Update, document: ContextId, merged: worker_pb2.Merged) -> TallystickError | None:
        if merged.lacks_state_vector:
            refused = self._refused_writers.get(update.message.writer)
            if refused is None:
                return Unavailable("the update refers to edits that this node does not have yet", reason=Reason.BEHIND)
            number, error = refused
            message = f"it follows update {number}, which was refused: {error.message}"
            self._refuse(update, error_for(error.reason, message, error.metadata))
            return None
        update.is_settled = True
        update.document = document
        update.cursor = context_pb2.Cursor(
            guid=document.guid,
            epoch=document.epoch,
            state_vector=merged.state_vector,
            deletes_digest=merged.deletes_digest,
            node_id=self._hub.node_id,
            number=merged.number,
            log=merged.log,
        )
        return None

    def _take_error(self, update: _Update, error: BaseException) -> TallystickError | None:
        if isinstance(error, NotFound):
            raise error
        if isinstance(error, Conflict) and error.reason is Reason.EPOCH_CONFLICT:  # the epoch changed meanwhile
            self._following.create_if_missing(self._guid)
            return Unavailable(error.message, reason=Reason.BEHIND)
        if isinstance(error, Refused):
            self._refuse(update, error)
            return None
        if isinstance(error, Unavailable):
            return error
        raise error

    def _refuse(self, update: _Update, error: TallystickError) -> None:
        update.is_settled = True
        if update.message.writer in self._holder.writers:
            self._refused_writers[update.message.writer] = (update.message.number, error)
        self._outbox.refuse(update.message.number, error)

    def _acknowledge(self, updates: Sequence[_Update]) -> None:
        """Acknowledge the newest merged update that has no pending update before it."""
        newest: _Update | None = None
        for update in updates:
            if not update.is_settled:
                break
            if update.cursor is not None:
                newest = update
        if newest is None or newest.cursor is None or newest.document is None:
            return
        number, cursor = newest.message.number, newest.cursor
        if number <= self._acknowledged:
            return
        self._acknowledged = number
        self._outbox.ack(number, context_pb2.ACK_LEVEL_LOCAL, cursor)
        self._quorum.add(number, newest.document, cursor)


class StreamReplies:
    """Replies that wait to be sent, and the end of the stream.

    - A refusal is sent before an acknowledgement that covers it. An acknowledgement covers all earlier updates except
      refused ones.
    - Acknowledgements are cumulative, so only the newest of each level is kept. The number of refusals is limited by
      `wait_space`.

    Attributes:
        wake: set when a reply, an edit of another client or the end of the stream needs attention.
        failure: error that ends the stream.
        has_ended: whether all updates of the client are processed and no more will come.
    """

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        self.failure: BaseException | None = None
        self.has_ended = False
        self._refused: deque[context_pb2.SyncRefused] = deque()
        self._acks: dict[context_pb2.AckLevel.ValueType, context_pb2.SyncAck] = {}
        self._has_capacity = asyncio.Event()

    def ack(self, number: int, level: context_pb2.AckLevel.ValueType, cursor: context_pb2.Cursor) -> None:
        """Acknowledge the client's updates up to `number` at a level."""
        self._acks[level] = context_pb2.SyncAck(number=number, level=level, cursor=cursor)
        self.wake.set()

    def refuse(self, number: int, error: TallystickError) -> None:
        """Refuse one update."""
        described = state_pb2.Error(reason=error.reason, message=error.message, metadata=error.metadata)
        self._refused.append(context_pb2.SyncRefused(number=number, error=described))
        self.wake.set()

    def fail(self, error: BaseException) -> None:
        """End the stream with an error once pending replies are sent."""
        self.failure = self.failure or error
        self.wake.set()

    def end(self) -> None:
        """Set `has_ended`."""
        self.has_ended = True
        self.wake.set()

    async def wait_space(self) -> None:
        """Wait until few enough refusals are pending."""
        while len(self._refused) >= WINDOW_UPDATES:
            self._has_capacity.clear()
            await self._has_capacity.wait()

    def take(self) -> list[context_pb2.SyncResponse]:
        """Remove and return the pending replies."""
        refused = [context_pb2.SyncResponse(refused=refused) for refused in self._refused]
        acks = [context_pb2.SyncResponse(ack=self._acks[level]) for level in sorted(self._acks)]
        self._refused.clear()
        self._acks.clear()
        self._has_capacity.set()
        return [*refused, *acks]


class _Waiting(NamedTuple):
    number: int
    document: ContextId
    cursor: context_pb2.Cursor


class QuorumAcks:
    """Acknowledges updates of one stream once a majority has them.

    Beyond `WAITING_ACKS` pending updates, several are acknowledged together. When the document moves to a new epoch,
    all of them are waited for there, by the number of the edits that this node carried over.
    """

    def __init__(self, hub: DocumentHub, outbox: StreamReplies) -> None:
        self._hub = hub
        self._outbox = outbox
        self._waiting: deque[_Waiting] = deque()
        self._added = asyncio.Event()
        self._reaching: asyncio.Task[None] | None = None

    def add(self, number: int, document: ContextId, cursor: context_pb2.Cursor) -> None:
        """Add the client's updates up to `number`, which are on this node's disk as `cursor.number`."""
        if len(self._waiting) >= WAITING_ACKS:
            self._waiting.pop()
        self._waiting.append(_Waiting(number, document, cursor))
        self._added.set()

    def move_to_epoch(self, document: ContextId, number: int, log: bytes) -> None:
        """Wait for all pending updates in the new epoch, whose log has them up to `number`."""
        if self._reaching is not None:
            self._reaching.cancel()
        if self._waiting:
            last = self._waiting[-1]
            cursor = context_pb2.Cursor(
                guid=document.guid, epoch=document.epoch, node_id=self._hub.node_id, number=number, log=log
            )
            self._waiting = deque([_Waiting(last.number, document, cursor)])

    async def run(self) -> None:
        """Acknowledge updates until cancelled. Raises NotFound if the document is deleted."""
        while True:
            while not self._waiting:
                self._added.clear()
                await self._added.wait()
            first = self._waiting[0]
            reaching = self._hub.reached_quorum(first.document, first.cursor.number, first.cursor.log)
            self._reaching = asyncio.create_task(reaching)
            try:
                await asyncio.wait((self._reaching,))
            finally:
                self._reaching.cancel()
            if not self._reaching.cancelled():  # else `move_to_epoch` replaced the pending updates
                self._reaching.result()
                self._acknowledge(first)

    def _acknowledge(self, first: _Waiting) -> None:
        reached = self._hub.acks.quorum(first.document)
        reply = first
        while self._waiting and self._waiting[0].number >= first.number:
            waiting = self._waiting[0]
            if waiting is not first and (waiting.document != first.document or waiting.cursor.number > reached):
                break
            reply = self._waiting.popleft()
        self._outbox.ack(reply.number, context_pb2.ACK_LEVEL_QUORUM, reply.cursor)
