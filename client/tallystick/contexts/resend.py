"""Gives a node the edits that the replica has and the cluster has lost, for example by a restore from a backup.

- Such edits are not in the outbox: a majority has acknowledged them, or they are those of other replicas. Later edits
  refer to them, so no node could merge those either.
- The check waits `RESEND_AFTER_S`. A node that is only behind has caught up with its peers by then, which also send it
  the authors. Edits that are sent from here are recorded under this replica's actor.
- It uses a stream of its own, since the node holds back the replica's stream at the first edit that it can't merge.
- What is missing is one update, with edits of any writers. It is sent in fragments with the writer id 0 and
  `RESENT_CAUSE`, and an empty fragment ends it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.endpoint import Endpoint
from tallystick._warnings import WarningCode, warn
from tallystick.contexts import deletions
from tallystick.contexts.lib0 import Reader, covers, read_state_vector
from tallystick.contexts.limits import DOCUMENT_BYTES, UPDATE_BYTES
from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.sync_status import SyncStatus
from tallystick.contexts.sync_stream import OPEN_S, Stream
from tallystick.contexts.writer_reuse import WriterReuseDetector
from tallystick.errors import Corrupt, TallystickError, Unavailable, error_for
from tallystick.v1 import context_pb2

logger: Final = logging.getLogger(__name__)

RESEND_AFTER_S: Final = 5.0
"""Time after a stream has resumed at which the node's document is compared with the replica. It is longer than
`CHECK_EVERY_S`, so that replicas which leave a node together bring their own edits first."""
RESEND_AGAIN_S: Final = 60.0
"""Longest time between two attempts. It doubles after each one that fails."""
MERGE_S: Final = 30.0
"""How long a node may take to merge what was missing."""

RESENT_CAUSE: Final = "resent"


class _Held(Struct, frozen=True):
    """What the replica had at one moment.

    Attributes:
        deletions: an update that has only its deletions.
        pending: the updates in its outbox, with their writer ids.
    """

    state_vector: bytes
    deletions: bytes
    pending: Sequence[tuple[int, bytes]]


class Resender:
    """Compares one replica with the node of its stream, and sends what the node lacks.

    Args:
        opening: first message of the streams, without the fields that describe the replica's document.
        reuse: records under which writer ids edits are sent.
    """

    def __init__(
        self,
        calls: Calls,
        opening: context_pb2.SyncOpen,
        state: ReplicaState,
        status: SyncStatus,
        reuse: WriterReuseDetector,
    ) -> None:
        self._calls, self._opening, self._state, self._status = calls, opening, state, status
        self._reuse = reuse
        self._is_due = asyncio.Event()

    def on_resumed(self) -> None:
        """Record that a stream has resumed, so that its node must be compared."""
        self._is_due.set()

    async def run(self, connected: Callable[[], Endpoint | None]) -> None:
        """Compare and send until cancelled. That may outlast the replica's stream, which ends if nothing is merged.

        Args:
            connected: returns the endpoint of that stream.
        """
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            if (endpoint := connected()) is not None:
                await self._complete(endpoint, connected)

    async def _complete(self, endpoint: Endpoint, connected: Callable[[], Endpoint | None]) -> None:
        """Return once the node lacks nothing but the edits in the outbox, or the replica has left it."""
        pause_s = RESEND_AFTER_S
        while True:
            await asyncio.sleep(pause_s)
            if connected() is not endpoint:
                return
            try:
                if await self._attempt(endpoint):
                    self._status.resend_failure = None
                    return
            except (
                AttemptError,
                Corrupt,
                Unavailable,
            ) as error:  # the replica's own stream deals with a node that fails
                logger.debug("could not compare %r with its node: %s", self._opening.context.name, error)
            pause_s = min(2 * pause_s, RESEND_AGAIN_S)

    async def _attempt(self, endpoint: Endpoint) -> bool:
        """Return whether the node has everything now."""
        state = self._state
        held = await self._held()  # first, so that the node's answer covers all that it has acknowledged until now
        if held is None:
            return False
        opening = context_pb2.SyncOpen(guid=state.guid, epoch=state.epoch, state_vector=held.state_vector)
        opening.MergeFrom(self._opening)
        async with Stream(self._calls, endpoint) as stream:
            await stream.send(context_pb2.SyncRequest(open=opening))
            answer = await _read_difference(stream)
            if answer is None:
                return False
            difference, theirs = answer
            if not _lacks_items(held, theirs):
                if not covers(read_state_vector(theirs), read_state_vector(held.state_vector)):
                    return False  # edits in the outbox may have deleted values by replacing them: compare later
                if not _lacks_deletions(held, deletions.of(difference, theirs)):
                    return True
            update = await self._missing(theirs, opening.epoch)
            return update is not None and await self._send(stream, update, opening.epoch)

    async def _missing(self, theirs: bytes, epoch: int) -> bytes | None:
        """Return all that a node with this state vector lacks; None if the document is about to be replaced.

        That includes the edits in the outbox, since those of other replicas may refer to them.
        """
        if (held := await self._held()) is None or self._state.epoch != epoch:
            return None
        update = self._state.replica.doc.get_update(theirs or b"\x00")
        self._state.outbox.mark_all_sent()
        self._state.on_sent(self._state.outbox.made_id)  # Otherwise a compaction could have them made again.
        for writer in dict.fromkeys(writer for writer, _ in held.pending):
            await self._reuse.sends(writer)
        return update

    async def _held(self) -> _Held | None:
        """Return what the replica has; None if its document is about to be replaced."""
        state, status = self._state, self._status
        while state.replica.is_editing:
            await state.replica.ended.wait()
        if status.exchange is not None or status.is_draining or state.is_moving or state.replica.is_broken:
            return None
        vector = state.replica.state_vector()
        pending = [(row.writer, row.update) for row in state.outbox.rows]
        return _Held(vector, state.replica.doc.get_update(vector), pending)

    async def _send(self, stream: Stream, update: bytes, epoch: int) -> bool:
        fragments = [update[start : start + UPDATE_BYTES] for start in range(0, len(update), UPDATE_BYTES)]
        try:
            for number, fragment in enumerate([*fragments, b""], 1):
                message = context_pb2.SyncUpdate(number=number, update=fragment, cause=RESENT_CAUSE, epoch=epoch)
                message.time_unix_ms = self._calls.runtime.unix_ms()
                await stream.send(context_pb2.SyncRequest(update=message))
            while not (response := await stream.read(MERGE_S)).HasField("ack"):
                if response.HasField("refused"):
                    error = response.refused.error
                    self._on_failure(error_for(error.reason, error.message, error.metadata))
                    return False
        except AttemptError as attempt:
            self._on_failure(attempt.failure.error)
            return False
        warn(
            logger,
            "%s lacked edits of the context %r, as it does after a restore; the local copy has supplied them",
            stream.endpoint.address,
            self._opening.context.name,
            code=WarningCode.EDITS_MISSING,
        )
        return True

    def _on_failure(self, error: TallystickError) -> None:
        if self._status.resend_failure is None:
            warn(
                logger,
                "the cluster lacks edits of the context %r that the local copy has, and did not accept them. "
                "This is tried again: %s",
                self._opening.context.name,
                error,
                code=WarningCode.EDITS_MISSING,
            )
        self._status.resend_failure = error
        self._state.notify_waiters()


async def _read_difference(stream: Stream) -> tuple[bytes, bytes] | None:
    """Return the node's first update, which has all its deletions, and its state vector; None after a compaction."""
    data = bytearray()
    while len(data) <= DOCUMENT_BYTES:
        response = await stream.read(OPEN_S)
        if response.HasField("moved"):
            return None
        data += response.part.data
        if response.part.is_last:
            return bytes(data), response.part.cursor.state_vector
    raise Corrupt("the node sent an incomplete update")


def _lacks_items(held: _Held, theirs: bytes) -> bool:
    """Return whether a node with this state vector lacks items that the outbox won't bring."""
    wanted = read_state_vector(held.state_vector)
    for writer, update in held.pending:
        reader = Reader(update)
        if reader.uint():  # it has items of one writer: their number, the writer id, and the first clock
            reader.uint(), reader.uint()
            wanted[writer] = min(wanted.get(writer, 0), reader.uint())
    return not covers(read_state_vector(theirs), wanted)


def _lacks_deletions(held: _Held, theirs: bytes) -> bool:
    """Return whether a node with these deletions lacks some that the outbox won't bring."""
    if held.deletions == theirs:
        return False
    pending = (deletions.of(update, held.state_vector) for _, update in held.pending)
    return not deletions.include([theirs, *pending], held.deletions)
