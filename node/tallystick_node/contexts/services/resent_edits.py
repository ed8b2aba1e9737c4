"""Merges edits that the cluster has lost and a replica sends again, for example after a restore from a backup.

- They come as one update in fragments, each with the writer id 0 and `RESENT_CAUSE`. An empty one ends it.
- The update has edits of any writers, as that of a Yjs client may have, and passes the same checks. It is recorded
  under the sender's actor with `RESENT_CAUSE`, since its authors are not known any more.
- Any failure ends the stream. The replica keeps the edits, and tries again.
"""

from __future__ import annotations

from tallystick.errors import Invalid, NotFound, Reason, Unavailable
from tallystick.v1 import context_pb2
from tallystick.worker.v1 import worker_pb2
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import BASE_WRITER, DOCUMENT_BYTES, RESENT_CAUSE, UPDATE_BYTES
from tallystick_node.contexts.services.stream_replies import StreamReplies
from tallystick_node.contexts.services.update_pipeline import StreamDependencies
from tallystick_node.contexts.updates import state_vectors


def is_fragment(update: context_pb2.SyncUpdate) -> bool:
    """Return whether a message is for `ResentEdits`."""
    return not update.writer and update.cause == RESENT_CAUSE


class ResentEdits:
    """Collects and merges the fragments of one stream.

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
            takes_subdocuments=self._parts.is_upgraded(),
        )
        while True:
            if len(update) > UPDATE_BYTES:
                merge.staged = await hub.upload(self._document.guid, update)
            else:
                merge.update = update
            merged = await hub.merge(self._document, merge, None)
            if not merged.is_preparation:
                return not merged.lacks_state_vector
