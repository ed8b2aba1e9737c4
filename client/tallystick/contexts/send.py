"""Sends the local edits of a context on one stream, and handles their acknowledgements and refusals.

- If a node acknowledges nothing for `ACK_S` seconds, the stream is closed, and another node is used.
- If an edit is refused, the document is fetched again, and the edits after it are made again.
- When the document has a new generation, edits of the old one are sent first, on a stream of their own (`EpochMove`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from tallystick._connection.calls import AttemptError
from tallystick._connection.retry import Failure
from tallystick._model.cursor import Cursor
from tallystick.contexts.epoch_move import EpochMove
from tallystick.contexts.full_resync import FullResync
from tallystick.contexts.limits import UPDATE_BYTES
from tallystick.contexts.replica import too_large
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.store import AckLevel, Row, Store
from tallystick.contexts.sync_status import SyncStatus
from tallystick.contexts.sync_stream import Stream
from tallystick.contexts.unsent_edits import EditGroup
from tallystick.contexts.writer_reuse import WriterReuseDetector
from tallystick.errors import Reason, Refused, TallystickError, Unavailable, error_for
from tallystick.v1 import context_pb2

PASSING: Final = (Reason.WRITER_IN_USE, Reason.EPOCH_CONFLICT)
"""Temporary refusals: the node still has the previous stream of the writer id, or lacks the newest generation."""
ACK_S: Final = 8.0
"""How long a node may take to acknowledge an edit before another one is tried."""


class ReopenStream(Exception):
    """Raised to close a stream and open the next one at once."""


class UpdateSender:
    """Sender of one stream.

    Args:
        reuse: records under which writer ids edits are sent.
        store: the local store of the replica.
        clock: monotonic time in seconds.
    """

    def __init__(
        self,
        stream: Stream,
        state: ReplicaState,
        store: Store,
        status: SyncStatus,
        reuse: WriterReuseDetector,
        clock: Callable[[], float],
    ) -> None:
        self._stream, self._state, self._store = stream, state, store
        self._status, self._reuse, self._clock = status, reuse, clock
        self._move: EpochMove | None = None  # set if this stream sends edits of the old generation
        self._has_sent = False

    async def run(self) -> None:
        """Send local edits until cancelled, or until the stream must be closed."""
        state = self._state
        if state.move is not None and self._move is None:
            self._stream.break_off(f"{self._stream.endpoint.address} does not have the new generation yet")
            return
        while True:
            group = (self._move or state.outbox).next_group(self._clock())
            if group is not None:
                self._has_sent = True
                if len(group.update) > UPDATE_BYTES and self._move is None:
                    self._give_up(group.rows[0], too_large(len(group.update)))
                    self._stream.break_off("an edit is too large to send")
                    return
                try:
                    await self._reuse.sends(group.rows[0].writer)
                except Unavailable as error:
                    self._stream.break_off(f"cannot record what was sent: {error.message}")
                    return
                state.on_sent(group.last_id)
                if self._move is not None:  # Late edits have a queue of their own, and may now be stored too.
                    state.outbox.mark_all_sent()
                await self._stream.send(context_pb2.SyncRequest(update=_message(group)))
                continue
            since_s = (state.outbox if self._move is None else self._move.queue).oldest_unacknowledged_s()
            if since_s is not None and self._clock() - since_s > ACK_S:
                self._stream.break_off(f"{self._stream.endpoint.address} acknowledged nothing for {ACK_S} s")
                return
            state.more.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(ACK_S if since_s is not None else None):
                    await state.more.wait()

    def on_ack(self, ack: context_pb2.SyncAck) -> None:
        """Handle an acknowledgement. Raises `ReopenStream` if a move to a new generation begins or ends with it."""
        level = AckLevel.QUORUM if ack.level == context_pb2.ACK_LEVEL_QUORUM else AckLevel.LOCAL
        if self._move is not None:
            if level is AckLevel.QUORUM and ack.cursor.guid:
                self._status.after = Cursor.of(ack.cursor)  # the node of the new document must have these edits
            self._move.on_ack(ack.number, level)
            self._state.on_converted(self._move.local_id)
            self._check_moved(self._move)
        elif ack.cursor.epoch > self._state.epoch:  # it overtook the notice of the new generation
            raise ReopenStream
        else:
            self._status.record_cursor(ack.cursor)
            self._state.on_ack(ack.number, level)
            self._state.squash()  # also called here, since a client that only writes receives no updates

    async def on_refused(self, refused: context_pb2.SyncRefused) -> None:
        """Handle a refused edit.

        Raises:
            ReopenStream: the edit was handled; open the next stream.
            AttemptError: the edit is not the cause; retry later.
        """
        error = error_for(refused.error.reason, refused.error.message, refused.error.metadata)
        is_late = self._move is not None and error.reason is Reason.EPOCH_CONFLICT
        if error.reason in PASSING and not is_late:
            raise AttemptError(Failure(Unavailable(error.message, reason=error.reason, metadata=error.metadata)))
        if not isinstance(error, Refused) or error.reason is Reason.CONTEXT_NOT_FOUND:
            raise AttemptError(Failure(error))
        if self._move is not None:
            self._move.on_refused(refused.number, error)
            self._state.is_remaking = True
            self._state.more.set()
            self._check_moved(self._move)
            return
        group = self._state.outbox.group(refused.number)
        if group is None:
            return
        if len(group.rows) > 1:
            for row in group.rows:
                row.goes_alone = True
        else:
            self._give_up(group.rows[0], error)
        raise ReopenStream

    def _give_up(self, row: Row, error: TallystickError) -> None:
        """Give up an edit: fetch the document without it, and make the edits after it again."""
        self._state.is_remaking = True
        self._status.exchange = FullResync(refused=(row, error))

    def on_new_epoch(self) -> None:
        """Handle a new generation of the document: from now on, this stream has nodes convert the pending edits.

        Raises:
            ReopenStream: there are none, or this stream has sent edits already.
        """
        state = self._state
        if self._move is not None:
            return
        state.move = move = state.move or EpochMove()
        if self._has_sent and len(state.outbox):
            raise ReopenStream
        self._move, self._status.is_draining = move, True
        move.begin_stream(state.outbox.rows, state.sent_id)
        state.more.set()
        self._check_moved(move)

    def _check_moved(self, move: EpochMove) -> None:
        """Close the stream once it has all its answers, and request the new document if no edit must be sent again."""
        if move.is_answered:
            self._status.exchange = FullResync(is_moved=True) if move.is_done else None
            raise ReopenStream


def _message(group: EditGroup) -> context_pb2.SyncUpdate:
    first = group.rows[0]
    return context_pb2.SyncUpdate(
        number=group.number,
        writer=first.writer,
        update=group.update,
        cause=first.cause,
        epoch=first.epoch,
        time_unix_ms=first.time_unix_ms,
        hands_back=True,
    )
