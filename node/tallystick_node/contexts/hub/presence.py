"""Presence (Yjs awareness) states of the clients that have a document open. Nothing is stored.

- A state is replaced by one with a higher clock; one with an equal clock can only remove it, as in Yjs's awareness.
- A state expires if it is not repeated within `PRESENCE_TTL_S`, and is removed when its stream ends.
- Only states of this node's own clients are sent to other nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from msgspec import Struct, field

from tallystick.errors import Invalid, QuotaExceeded, Reason
from tallystick.v1 import context_pb2
from tallystick_node.contexts.limits import PRESENCE_BYTES, PRESENCE_STATES, PRESENCE_TTL_S

PRESENCE_DOCUMENTS: Final = 10_000
"""Maximum number of documents with presence data or listeners."""

type PresenceListener = Callable[[bytes, Sequence[context_pb2.PresenceState]], None]
"""Receives a document's guid and the changed states. An empty state means that the client left."""


def _nothing() -> None:
    """Default for `on_deleted`: do nothing."""


class _Held(Struct):
    state: context_pb2.PresenceState
    received_s: float
    is_local: bool
    owner: object


class _Document(Struct):
    states: dict[int, _Held] = field(default_factory=dict)
    listeners: dict[PresenceListener, Callable[[], None]] = field(default_factory=dict)


class Presence:
    """Presence states by document, with listeners for changes.

    Args:
        clock: monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._documents: dict[bytes, _Document] = {}
        self._on_local: list[PresenceListener] = []

    def on_local(self, listener: PresenceListener) -> None:
        """Call a listener for each state that a client of this node sets, repetitions included."""
        self._on_local.append(listener)

    def states(self, guid: bytes) -> list[context_pb2.PresenceState]:
        """Return the current states of a document."""
        document = self._documents.get(guid)
        return [held.state for held in document.states.values()] if document else []

    def local_states(self) -> list[tuple[bytes, list[context_pb2.PresenceState]]]:
        """Return the states of this node's clients by document, to be sent to a newly connected node."""
        found = [
            (guid, [held.state for held in document.states.values() if held.is_local])
            for guid, document in self._documents.items()
        ]
        return [(guid, states) for guid, states in found if states]

    def listen(self, guid: bytes, listener: PresenceListener, on_deleted: Callable[[], None] = _nothing) -> None:
        """Call a listener for each change in a document, and `on_deleted` when the document is deleted.

        Raises:
            QuotaExceeded: PRESENCE_QUOTA.
        """
        self._document(guid).listeners[listener] = on_deleted

    def unlisten(self, guid: bytes, listener: PresenceListener) -> None:
        """Remove a listener."""
        document = self._documents.get(guid)
        if document is not None:
            document.listeners.pop(listener, None)
            self._drop_if_empty(guid, document)

    def set(
        self,
        guid: bytes,
        states: Iterable[context_pb2.PresenceState],
        *,
        is_local: bool,
        owner: object = None,
    ) -> None:
        """Set, repeat or remove (with an empty state) the presence of clients.

        Args:
            owner: stream that sent the states. A state is removed when the last stream that sent it ends.

        Raises:
            Invalid: a state has no writer id.
            QuotaExceeded: PRESENCE_QUOTA, a state is too large or there are too many. The states before it are set.
        """
        document = self._document(guid)
        changed: list[context_pb2.PresenceState] = []
        repeated: list[context_pb2.PresenceState] = []
        try:
            for state in states:
                if self._set(document, state, owner, is_local=is_local):
                    changed.append(state)
                elif is_local:
                    repeated.append(state)
        finally:
            self._notify(guid, document, changed)
            if is_local and (changed or repeated):
                self._notify_peers(guid, [*changed, *repeated])
            self._drop_if_empty(guid, document)

    def leave(self, guid: bytes, writer: int, owner: object = None) -> None:
        """Remove the state of a local writer whose stream ended, unless another stream has taken it over."""
        document = self._documents.get(guid)
        held = document.states.get(writer) if document else None
        if held is not None and held.is_local and held.owner is owner:
            gone = context_pb2.PresenceState(writer=writer, clock=held.state.clock + 1, actor=held.state.actor)
            self.set(guid, [gone], is_local=True)

    def remove(self, guid: bytes) -> None:
        """Remove a deleted document and notify its listeners."""
        document = self._documents.pop(guid, None)
        for on_deleted in document.listeners.values() if document else ():
            on_deleted()

    def expire(self) -> None:
        """Remove states that were not repeated in time. Call it about once a second."""
        oldest_s = self._clock() - PRESENCE_TTL_S
        for guid, document in list(self._documents.items()):
            old = [held for held in document.states.values() if held.received_s < oldest_s]
            for held in old:
                del document.states[held.state.writer]
            gone = [
                context_pb2.PresenceState(writer=held.state.writer, clock=held.state.clock + 1, actor=held.state.actor)
                for held in old
            ]
            self._notify(guid, document, gone)
            self._drop_if_empty(guid, document)

    def _set(self, document: _Document, state: context_pb2.PresenceState, owner: object, *, is_local: bool) -> bool:
        """Store a state; return whether that is a change."""
        if not state.writer:
            raise Invalid("presence data needs a writer id", metadata={"field": "writer"})
        if len(state.state) > PRESENCE_BYTES:
            raise _too_much(f"the presence data has {len(state.state)} bytes", PRESENCE_BYTES)
        held = document.states.get(state.writer)
        if not state.state:
            if held is None or held.state.clock > state.clock:
                return False
            del document.states[state.writer]
            return True
        if held is None:
            if len(document.states) >= PRESENCE_STATES:
                raise _too_much("too many clients have this document open", PRESENCE_STATES)
        elif held.state.clock >= state.clock:
            if held.state.clock == state.clock:
                held.received_s, held.owner = self._clock(), owner
            return False
        document.states[state.writer] = _Held(state, self._clock(), is_local, owner)
        return held is None or held.state.state != state.state

    def _notify(self, guid: bytes, document: _Document, states: Sequence[context_pb2.PresenceState]) -> None:
        if states:
            for listener in list(document.listeners):
                listener(guid, states)

    def _notify_peers(self, guid: bytes, states: Sequence[context_pb2.PresenceState]) -> None:
        for listener in self._on_local:
            listener(guid, states)

    def _document(self, guid: bytes) -> _Document:
        document = self._documents.get(guid)
        if document is None:
            if len(self._documents) >= PRESENCE_DOCUMENTS:
                raise _too_much("a client has too many documents open", PRESENCE_DOCUMENTS)
            document = self._documents[guid] = _Document()
        return document

    def _drop_if_empty(self, guid: bytes, document: _Document) -> None:
        if not document.states and not document.listeners:
            self._documents.pop(guid, None)


def _too_much(what: str, limit: int) -> QuotaExceeded:
    return QuotaExceeded(f"{what}; the limit is {limit}", reason=Reason.PRESENCE_QUOTA, metadata={"limit": str(limit)})
