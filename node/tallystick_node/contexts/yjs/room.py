"""Opens shared documents for Yjs clients, whose edits take the same path as all others.

- A client of an older epoch gets close code 4409 and must open the document again: its replica would bring back the
  edit history that the new epoch removed.
- The state vector of the last sent edit is remembered. If edits were skipped, the client gets a diff from there.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, Protocol

from msgspec import Struct

from tallystick._generated import worker_pb2
from tallystick.errors import Conflict, Invalid, QuotaExceeded, Reason
from tallystick.v1 import context_pb2
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.hub.subscribers import EpochItem, ResyncItem, UpdateItem
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.limits import BASE_WRITER, PRESENCE_STATES, UPDATE_BYTES, WEB_CAUSE
from tallystick_node.contexts.services.documents import DocumentService
from tallystick_node.contexts.updates import delete_sets, state_vectors
from tallystick_node.contexts.updates.decode import decode
from tallystick_node.contexts.updates.validation import is_agent_writer
from tallystick_node.contexts.yjs.messages import AwarenessState
from tallystick_node.core.contexts import ContextRecord


class RemoteEdit(Struct, frozen=True):
    """Edit of another client, as an update."""

    update: bytes


class PresenceChange(Struct, frozen=True):
    """Changed presence of other clients."""

    states: Sequence[AwarenessState]


type Change = RemoteEdit | PresenceChange


class Room(Protocol):
    """Document that one client has open."""

    async def state_vector(self) -> bytes:
        """Return the state vector of this node's document."""
        ...

    async def diff(self, state_vector: bytes) -> bytes:
        """Return the edits that a state vector lacks as one update."""
        ...

    async def contains(self, update: bytes) -> bool:
        """Return whether this node's document has all insertions and deletions of an update.

        Raises:
            Invalid: it is not an update.
        """
        ...

    async def merge(self, updates: Sequence[bytes]) -> bool:
        """Merge updates of this client; return False if some were not merged, since earlier edits are missing here.

        Raises:
            TallystickError: an update was refused, or cannot be merged now.
        """
        ...

    def present(self, states: Sequence[AwarenessState]) -> None:
        """Set the presence of this client.

        Raises:
            Refused: the presence data exceeds a limit.
        """
        ...

    def presences(self) -> Sequence[AwarenessState]:
        """Return the presence of all clients of the document."""
        ...

    def changes(self) -> AsyncIterator[Change]:
        """Yield edits and presence changes of other clients from now on.

        Raises:
            TallystickError: the document was deleted, or has a new epoch.
        """
        ...


class Rooms(Protocol):
    """Opens the documents of this node."""

    def open(self, namespace: str, name: str, actor: str, peer: str) -> AbstractAsyncContextManager[Room]:
        """Open a document for a client at the address `peer`.

        Raises:
            TallystickError: the document does not exist, or the client has too many open.
        """
        ...


PRESENCES: Final = 16
"""Maximum number of awareness ids of one connection."""

FIND_S: Final = 3.0
"""Timeout of asking a majority for a context that this node does not know."""

AGENT_EDITS_S: Final = 2.0
"""How long an update waits if it contains edits of an agent that this node doesn't have yet. Other nodes send them with
their author. After that they are recorded as the Yjs client's."""
_RETRY_EVERY_S: Final = 0.1


class HubRooms:
    """Implements `Rooms` with the documents of this node.

    Args:
        unix_ms: Unix time in milliseconds, for timestamps.
    """

    def __init__(self, contexts: DocumentService, hub: DocumentHub, unix_ms: Callable[[], int]) -> None:
        self._contexts = contexts
        self._hub = hub
        self._unix_ms = unix_ms

    @asynccontextmanager
    async def open(self, namespace: str, name: str, actor: str, peer: str) -> AsyncIterator[DocumentRoom]:
        """Open a document; see `Rooms`."""
        with self._contexts.connections.open(peer):
            ref = context_pb2.ContextRef(namespace=namespace, name=name)
            record = await self._contexts.find(ref, FIND_S)
            room = DocumentRoom(record, self._contexts, self._hub, actor, self._unix_ms)
            try:
                yield room
            finally:
                room.close()


class DocumentRoom:
    """Implements `Room` with a document of this node."""

    def __init__(
        self, record: ContextRecord, contexts: DocumentService, hub: DocumentHub, actor: str, unix_ms: Callable[[], int]
    ) -> None:
        self._record = record
        self._document = ContextId(record.guid, record.epoch)
        self._contexts = contexts
        self._hub = hub
        self._actor = actor
        self._unix_ms = unix_ms
        self._wake = asyncio.Event()
        self._subscription = hub.audience.subscribe(self._document, self._wake.set)
        self._changed: dict[int, context_pb2.PresenceState] = {}
        self._mine: dict[int, None] = {}
        self._claimed: list[int] = []
        self._known_state_vector = b""
        hub.presence.listen(record.guid, self._presence_changed)

    async def state_vector(self) -> bytes:
        """Return the state vector of this node's document."""
        return (await self._contexts.described(self._record)).cursor.state_vector

    async def diff(self, state_vector: bytes) -> bytes:
        """Return the edits that a state vector lacks as one update."""
        update, cursor = await self._contexts.whole(self._document, state_vector)
        self._known_state_vector = cursor.state_vector
        return update

    async def contains(self, update: bytes) -> bool:
        """Return whether the document has all of an update; see `Room`. Threads parse, since it may be large."""
        theirs, vector = await asyncio.to_thread(decode, update), await self.state_vector()
        ends = {writer: ranges[-1][1] for writer, ranges in theirs.ranges.items() if ranges}
        if not state_vectors.includes(state_vectors.decode(vector), ends):
            return False
        if not theirs.deletes:
            return True
        rest, _ = await self._contexts.whole(self._document, vector)  # each diff has all deletions
        return not delete_sets.subtract(theirs.deletes, (await asyncio.to_thread(decode, rest)).deletes)

    async def merge(self, updates: Sequence[bytes]) -> bool:
        """Merge updates of this client; see `Room`.

        All are tried at once, so that they share a sync of the disk. Those that fail are tried again, one by one.
        """
        results = await asyncio.gather(*map(self._merge, updates), return_exceptions=True)
        for update, is_merged in zip(updates, results, strict=True):
            if is_merged is not True and not await self._merge_patiently(update):
                return False
        return True

    async def _merge_patiently(self, update: bytes) -> bool:
        until_s = asyncio.get_running_loop().time() + AGENT_EDITS_S
        while True:
            try:
                return await self._merge(update)
            except Invalid as error:
                if await self._contexts.is_outdated(error, self._record, FIND_S):
                    continue
                writer = int(error.metadata.get("writer", BASE_WRITER))
                if error.reason is not Reason.FOREIGN_WRITER or writer == BASE_WRITER:
                    raise
                if asyncio.get_running_loop().time() < until_s:
                    await asyncio.sleep(_RETRY_EVERY_S)
                else:
                    self._claimed.append(writer)

    async def _merge(self, update: bytes) -> bool:
        self._record = self._contexts.following.record(self._document.guid) or self._record  # for its schema
        merge = worker_pb2.Merge(
            origin=worker_pb2.ORIGIN_WEB,
            edit=context_pb2.Edit(actor=self._actor, cause=WEB_CAUSE, time_unix_ms=self._unix_ms()),
            schema=self._record.schema,
            web_writers=self._claimed,
        )
        while True:
            if len(update) > UPDATE_BYTES:
                merge.staged = await self._hub.upload(self._document.guid, update)
            else:
                merge.update = update
            merged = await self._hub.merge(self._document, merge, self._subscription)
            if not merged.is_preparation:
                return not merged.lacks_state_vector

    def present(self, states: Sequence[AwarenessState]) -> None:
        """Set the presence of this client; states that it repeats for other clients are ignored.

        Yjs clients repeat all that they receive, also that an agent has left.
        """
        present = {state.writer for state in self._hub.presence.states(self._document.guid)}
        own = [
            state
            for state in states
            if state.client in self._mine or not (state.client in present or is_agent_writer(state.client))
        ]
        for state in own:
            if state.state:
                self._mine[state.client] = None
            if len(self._mine) > PRESENCES:
                raise QuotaExceeded(
                    f"more than {PRESENCES} presence states on one connection",
                    reason=Reason.PRESENCE_QUOTA,
                    metadata={"limit": str(PRESENCES)},
                )
        self._hub.presence.set(
            self._document.guid,
            [
                context_pb2.PresenceState(writer=each.client, clock=each.clock, state=each.state, actor=self._actor)
                for each in own
            ],
            is_local=True,
            owner=self,
        )

    def presences(self) -> Sequence[AwarenessState]:
        """Return the presence of all clients of the document."""
        return [self._awareness(state) for state in self._hub.presence.states(self._document.guid)]

    async def changes(self) -> AsyncIterator[Change]:
        """Yield edits and presence changes of other clients; see `Room`."""
        while True:
            self._wake.clear()
            while (item := self._subscription.take()) is not None:
                match item:
                    case UpdateItem():
                        self._known_state_vector = item.state_vector
                        yield RemoteEdit(item.update)
                    case ResyncItem():
                        yield RemoteEdit(await self._caught_up())
                    case EpochItem():
                        raise _epoch_conflict(item.document.epoch)
            if self._changed:
                changed, self._changed = self._changed, {}
                yield PresenceChange(
                    [self._awareness(state) for state in changed.values() if state.writer not in self._mine]
                )
            await self._wake.wait()

    def close(self) -> None:
        """Unsubscribe, and remove the client's presence."""
        self._subscription.close()
        self._hub.presence.unlisten(self._document.guid, self._presence_changed)
        for writer in self._mine:
            self._hub.presence.leave(self._document.guid, writer, self)

    def _awareness(self, state: context_pb2.PresenceState) -> AwarenessState:
        # Yjs drops a state whose clock stands still for 30 s, and agents advance theirs only with a new state.
        seconds = self._unix_ms() // 1000 if is_agent_writer(state.writer) else 0
        return AwarenessState(state.writer, state.clock + seconds, state.state)

    async def _caught_up(self) -> bytes:
        update, cursor = await self._contexts.whole(self._document, self._known_state_vector)
        self._known_state_vector = cursor.state_vector
        return update

    def _presence_changed(self, _guid: bytes, states: Sequence[context_pb2.PresenceState]) -> None:
        for state in states:
            self._changed[state.writer] = state
        if len(self._changed) > 2 * PRESENCE_STATES:  # slow client: drop the states of clients that have left meanwhile
            here = self._hub.presence.states(self._document.guid)
            self._changed = {state.writer: state for state in here}
        self._wake.set()


def _epoch_conflict(epoch: int) -> Conflict:
    return Conflict(f"the context is now in epoch {epoch}; open it again", reason=Reason.EPOCH_CONFLICT)
