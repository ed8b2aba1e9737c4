"""Receives updates of others on one stream, and applies them to the replica.

- Updates are applied in the order in which the node sends them. If some are missing, the difference is requested
  (`SyncResync`).
- After a stream has resumed, the difference is requested again until the node has all that the replica had then.
- Nothing is applied while a local transaction is open.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from tallystick._connection.calls import AttemptError
from tallystick._connection.retry import Failure
from tallystick.contexts import deletions
from tallystick.contexts.changes import Author
from tallystick.contexts.full_resync import FullResync
from tallystick.contexts.lib0 import covers, read_state_vector
from tallystick.contexts.limits import DOCUMENT_BYTES
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.send import ReopenStream
from tallystick.contexts.store import StoredReplica
from tallystick.contexts.sync_status import SyncStatus
from tallystick.contexts.sync_stream import OPEN_S, Stream
from tallystick.contexts.writer_ids import WriterIdPool
from tallystick.errors import Corrupt, TallystickError
from tallystick.v1 import context_pb2

SHORT_BYTES: Final = 1024
"""Size up to which state vectors are compared after every update, longer ones after each `COMPARE_EVERY`th."""
COMPARE_EVERY: Final = 64
EMPTY_UPDATE: Final = b"\x00\x00"
COMPARE_AGAIN_S: Final = 0.25
"""Time between two comparisons of a replica with a node that lacks some of its edits."""


class _Content(NamedTuple):
    """The edits of a document. `deletions` is an update without items."""

    state_vector: bytes
    deletions: bytes


class UpdateReceiver:
    """Receiver of one stream."""

    def __init__(self, stream: Stream, state: ReplicaState, status: SyncStatus) -> None:
        self._stream, self._state, self._status = stream, state, status
        self._is_resyncing = False
        self._pushes = 0
        self._clocks: dict[int, int] = {}
        self._parts = bytearray()
        self._resumed_with: _Content | None = None

    async def replace_document(self, info: context_pb2.ContextInfo, supply: WriterIdPool) -> None:
        """Fetch the full document, and replace the current one.

        Raises:
            AttemptError: the stream has ended.
            Corrupt: pycrdt can't apply it.
            ReopenStream: it is of a new generation, to which nodes must first convert pending edits.
        """
        state, status = self._state, self._status
        exchange = status.exchange or FullResync()
        content, cursor = await self._read_whole()
        writer = supply.fresh(read_state_vector(cursor.state_vector))
        kept = await state.history() if exchange.needs_history else StoredReplica()
        await state.idle()
        # No `await` from here on, so that no edit comes in between.
        if exchange.must_move_first(state, info.epoch):
            status.exchange = None
            raise ReopenStream
        plan = exchange.plan(state, kept, content, info.epoch)
        if exchange.is_moved and state.move is not None and state.move.needs_round(plan.handed_back_id):
            status.exchange = None
            raise ReopenStream
        changes = state.begin(
            guid=info.guid, epoch=info.epoch, schema=info.schema, content=content, writer=writer, from_id=plan.from_id
        )
        status.exchange, status.node_may_lag = None, False
        state.reapply(plan.edits, plan.resent, changes)
        self._caught_up(cursor)

    async def _read_whole(self) -> tuple[bytes, context_pb2.Cursor]:
        data = bytearray()
        while True:
            response = await self._stream.read(OPEN_S)
            if response.WhichOneof("body") != "part":
                continue
            data += response.part.data
            if len(data) > DOCUMENT_BYTES:
                raise AttemptError(Failure(Corrupt("the node sent an incomplete document")))
            if response.part.is_last:
                return bytes(data) or EMPTY_UPDATE, response.part.cursor

    async def take_part(self, part: context_pb2.SyncPart) -> None:
        """Collect a part of the missing updates, and apply them after the last part.

        Raises:
            Corrupt: pycrdt can't apply them, or they are too large.
        """
        self._parts += part.data
        if len(self._parts) > DOCUMENT_BYTES:
            raise Corrupt("the node sent an incomplete update")
        if not part.is_last:
            return
        update = bytes(self._parts)
        self._parts.clear()
        await self._state.idle()
        if self._status.node_may_lag:
            self._status.node_may_lag = self._node_lags(update, part.cursor.state_vector)
        if update not in (b"", EMPTY_UPDATE):
            self._state.apply_remote(update, _common_author(part.edits))
        self._caught_up(part.cursor)

    def _node_lags(self, difference: bytes, state_vector: bytes) -> bool:
        """Return whether the node lacks edits that the replica had at first. A difference has all of its deletions."""
        if self._resumed_with is None:
            own = self._state.replica.state_vector()
            self._resumed_with = _Content(own, self._state.replica.doc.get_update(own))
        if not covers(read_state_vector(state_vector), read_state_vector(self._resumed_with.state_vector)):
            return True
        return not deletions.include([deletions.of(difference, state_vector)], self._resumed_with.deletions)

    async def compare_while_node_lags(self) -> None:
        """Request the difference until the node has caught up with the replica."""
        state, status = self._state, self._status
        with suppress(TallystickError):  # the context is closed
            await state.until(lambda: status.is_online)
            await state.until_stored(by_quorum=False)  # The node can't have the waiting edits before that.
            while status.node_may_lag and not status.is_draining:
                if status.resend_failure is None and not self._parts:
                    await self._resync()
                await asyncio.sleep(COMPARE_AGAIN_S)

    async def apply_pushed(self, pushed: context_pb2.SyncPushed) -> None:
        """Apply an update, or request the difference if earlier ones are missing. Raises `Corrupt` if pycrdt can't."""
        await self._state.idle()
        edit = pushed.edit
        if edit.writer and self._clocks.get(edit.writer, 0) < edit.clock:
            await self._resync()
            return
        self._state.apply_remote(pushed.update, _author_of(edit), edit.writer)
        self._clocks[edit.writer] = max(self._clocks.get(edit.writer, 0), edit.end_clock)
        if self._is_behind(pushed.cursor.state_vector):
            await self._resync()
            return
        self._status.record_cursor(pushed.cursor)

    def _is_behind(self, state_vector: bytes) -> bool:
        """Return whether the replica lacks edits of the node's document. Long state vectors are compared rarely."""
        self._pushes += 1
        if len(state_vector) > SHORT_BYTES and self._pushes % COMPARE_EVERY:
            return False
        held = read_state_vector(self._state.replica.state_vector())
        return not covers(held, read_state_vector(state_vector))

    async def _resync(self) -> None:
        if self._is_resyncing:
            return
        self._is_resyncing = True
        self._parts.clear()
        message = context_pb2.SyncResync(state_vector=self._state.replica.state_vector())
        await self._stream.send(context_pb2.SyncRequest(resync=message))

    def _caught_up(self, cursor: context_pb2.Cursor) -> None:
        self._is_resyncing = False
        self._clocks = read_state_vector(cursor.state_vector)
        self._status.caught_up(cursor)
        self._state.notify_waiters()


def _author_of(edit: context_pb2.Edit) -> Author:
    return Author(edit.actor, edit.cause, edit.time_unix_ms, edit.node_id)


def _common_author(edits: Sequence[context_pb2.Edit]) -> Author:
    """Return the author of all edits, or an empty one if there are several."""
    actors = {edit.actor for edit in edits}
    if len(actors) != 1:
        return Author()
    return _author_of(edits[0]) if len(edits) == 1 else Author(actors.pop(), time_unix_ms=edits[-1].time_unix_ms)
