"""Applies the access rules to a Yjs client that has opened a document."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Final

from websockets.asyncio.server import ServerConnection

from tallystick_node.access.guard import Admission, Principal
from tallystick_node.access.needs import Need
from tallystick_node.access.rules import Mode
from tallystick_node.contexts.yjs.connection import serve_client
from tallystick_node.contexts.yjs.messages import AwarenessState
from tallystick_node.contexts.yjs.room import Change, Room

KNOWN_S: Final = 3.0
"""Time for which a node waits for edits that a reader has from another node, before it takes them for the reader's."""

_LOOK_EVERY_S: Final = 0.2
_EMPTY: Final = b"\0\0"


class GuardedRoom:
    """A `Room` whose edits need the right `write`.

    Each Yjs client sends what it has when it connects. A reader's update is dropped if the document has all of it.
    """

    def __init__(self, room: Room, caller: Principal, call: Admission, write: Need) -> None:
        self._room = room
        self._caller = caller
        self._call = call
        self._write = (write,)
        self._has_written = False
        self.state_vector = room.state_vector
        self.contains = room.contains

    async def serve(self, socket: ServerConnection) -> None:
        """Do as `serve_client`, and raise `Denied` as soon as the access is revoked or the token expires."""
        revoked = asyncio.create_task(self._call.revoked())
        serving = asyncio.create_task(serve_client(socket, self))
        serving.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # avoids an asyncio warning
        try:
            await asyncio.wait((serving, revoked), return_when=asyncio.FIRST_COMPLETED)
            if not serving.done():
                raise revoked.result()
            serving.result()
        finally:
            revoked.cancel()
            serving.cancel()
            await asyncio.wait((serving, revoked))

    async def merge(self, updates: Sequence[bytes]) -> bool:
        """Merge updates; see `Room`. Raises `Denied` if one has an edit that the client may not make."""
        edits = []
        for update in updates:
            if not await self._is_no_edit(update):
                await self._call.admit_more(self._write)
                self._has_written = True
                edits.append(update)
        return await self._room.merge(edits)

    async def _is_no_edit(self, update: bytes) -> bool:
        mode = self._caller.guard.active.rules.mode
        if update == _EMPTY:
            return True
        if self._has_written or mode is Mode.OFF:
            return False
        loop = asyncio.get_running_loop()
        until_s = loop.time() + (KNOWN_S if mode is Mode.ENFORCE else 0)  # a dry run must not delay edits
        while self._caller.refusal(self._write) is not None:
            if await self._room.contains(update):
                return True
            if loop.time() >= until_s:
                break
            await asyncio.sleep(_LOOK_EVERY_S)
        return False

    async def diff(self, state_vector: bytes) -> bytes:
        """Return the edits that a state vector lacks as one update."""
        update = await self._room.diff(state_vector)
        self._before_sending()
        return update

    async def changes(self) -> AsyncIterator[Change]:
        """Yield edits and presence changes of other clients; see `Room`."""
        async for change in self._room.changes():
            self._before_sending()
            yield change

    def present(self, states: Sequence[AwarenessState]) -> None:
        """Set the presence of this client, which a reader may do too."""
        self._room.present(states)

    def presences(self) -> Sequence[AwarenessState]:
        """Return the presence of all clients of the document."""
        return self._room.presences()

    def _before_sending(self) -> None:
        self._call.recheck()  # the task that waits for a revocation may not have run yet
        if self._call.stream is not None:
            self._call.stream.sent += 1
