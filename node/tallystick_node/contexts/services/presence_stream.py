"""Serves one Presence stream.

For a slow client only the newest state of each writer is queued. The client's own state is removed when the stream
ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Final

from tallystick.errors import Invalid, NotFound, Overloaded, Reason
from tallystick.v1 import context_pb2
from tallystick_node.contexts.hub.presence import Presence
from tallystick_node.contexts.limits import PRESENCE_STATES

_WAITING: Final = 4 * PRESENCE_STATES
"""Maximum number of writers with queued states, including those that have left."""


class PresenceStream:
    """Presence stream of one client; `run` serves it from start to end.

    Args:
        writer: writer id of the client, or 0 if it only reads.
        actor: name of the client.
    """

    def __init__(self, presence: Presence, guid: bytes, writer: int, actor: str) -> None:
        self._presence = presence
        self._guid = guid
        self._writer = writer
        self._actor = actor
        self._waiting: dict[int, context_pb2.PresenceState] = {}
        self._wake = asyncio.Event()
        self._failure: BaseException | None = None
        self._ended = False

    async def run(
        self, requests: AsyncIterator[context_pb2.PresenceRequest]
    ) -> AsyncGenerator[list[context_pb2.PresenceState]]:
        """Yield all current states, then those that change. Raises the error that ended the stream."""
        presence, guid = self._presence, self._guid
        presence.listen(guid, self._on_presence, self._on_deleted)
        reading = asyncio.create_task(self._read(requests), name="presence")
        try:
            self._waiting = {state.writer: state for state in presence.states(guid) if state.writer != self._writer}
            yield self._take()
            while not self._ended or self._waiting:
                if self._failure is not None:
                    raise self._failure
                if self._waiting:
                    yield self._take()
                    continue
                self._wake.clear()
                await self._wake.wait()
        finally:
            presence.unlisten(guid, self._on_presence)
            reading.cancel()
            if self._writer:  # before the wait, which gRPC cancels if the client has cancelled its call
                presence.leave(guid, self._writer, self)
            await asyncio.gather(reading, return_exceptions=True)

    def _take(self) -> list[context_pb2.PresenceState]:
        taken = list(self._waiting.values())
        self._waiting.clear()
        return taken

    def _on_presence(self, _guid: bytes, states: Sequence[context_pb2.PresenceState]) -> None:
        for state in states:
            if state.writer != self._writer:
                self._waiting[state.writer] = state
        if len(self._waiting) > _WAITING:
            self._failure = Overloaded("the client reads the presence data too slowly")
        self._wake.set()

    def _on_deleted(self) -> None:
        self._failure = NotFound("the context was deleted", reason=Reason.CONTEXT_NOT_FOUND)
        self._wake.set()

    async def _read(self, requests: AsyncIterator[context_pb2.PresenceRequest]) -> None:
        try:
            async for request in requests:
                self._set(request)
        except Exception as error:  # noqa: BLE001 - the stream ends by it, in its own task
            self._failure = error
        self._ended = True
        self._wake.set()

    def _set(self, request: context_pb2.PresenceRequest) -> None:
        if request.WhichOneof("body") != "state":
            raise Invalid("a stream must be opened once, by its first request", metadata={"field": "body"})
        state = request.state
        if not self._writer or state.writer != self._writer:
            raise Invalid("this stream publishes the presence of another writer id", metadata={"field": "writer"})
        own = context_pb2.PresenceState(writer=state.writer, clock=state.clock, state=state.state, actor=self._actor)
        self._presence.set(self._guid, [own], is_local=True, owner=self)
