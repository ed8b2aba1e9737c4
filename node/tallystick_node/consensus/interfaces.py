"""Protocols for the parts around consensus: the state machine and the transport."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol

from msgspec import Struct

from tallystick._generated.peer_pb2 import RaftMessage
from tallystick_node.consensus.members import Members


class CommittedEntry(Struct, frozen=True):
    """An entry that a majority has on disk.

    Attributes:
        index: position in the Raft log.
        term: term in which it was proposed.
        commands: the proposed commands, in order. An empty command changes nothing.
        members: the new members of the cluster, encoded, if the entry changes them. The state machine stores them
            unchanged.
    """

    index: int
    term: int
    commands: tuple[bytes, ...]
    members: bytes | None = None


class StateNotLoadedError(Exception):
    """Nothing was applied yet, because data that the entries need is still being loaded.

    Attributes:
        ready: done when the same entries can be applied again. An exception in it must stop the node.
    """

    def __init__(self, ready: asyncio.Future[None]) -> None:
        super().__init__("what the entries need is being read")
        self.ready = ready


class StateMachine[Result](Protocol):
    """Applies committed entries, each once and in order, and stores the applied index with them.

    - A refused command is a result. An exception stops the node, except `DiskFullError` and `StateNotLoadedError`:
      those must leave the state unchanged, and the same entries are applied again later.
    - The journal keeps all entries after `durable_index`, since later ones may be lost in a power cut.
    """

    @property
    def applied_index(self) -> int:
        """Index of the last applied entry, or 0."""
        ...

    @property
    def durable_index(self) -> int:
        """Index of the last applied entry that is synced to disk."""
        ...

    @property
    def members(self) -> bytes | None:
        """The newest `CommittedEntry.members` that were applied, or None."""
        ...

    def digest_at(self, index: int) -> bytes | None:
        """Return a digest of everything applied up to an index, or None if unknown. It is the same on all replicas."""
        ...

    def apply(self, entries: Sequence[CommittedEntry]) -> Sequence[Sequence[Result]]:
        """Apply the entries, and return a result for each command of each entry."""
        ...


class Transport(Protocol):
    """Sends messages to each peer in order. When a link breaks, the last ones may be lost."""

    def send(self, peer_id: str, message: RaftMessage) -> None:
        """Queue a message without blocking. It is dropped if the link is down."""
        ...

    def update_members(self, members: Members) -> None:
        """Connect to these members only, and accept messages of no others.

        Called when the members or the version of the cluster (`Replica.version`) change, and when a change is
        committed.
        """
        ...


class Receiver(Protocol):
    """Called by the transport, on the event loop."""

    def peer_connected(self, peer_id: str) -> None:
        """Record that messages can reach this peer."""
        ...

    def peer_disconnected(self, peer_id: str) -> None:
        """Record that the link to this peer broke. Messages that were sent may be lost."""
        ...

    def receive(self, peer_id: str, message: RaftMessage) -> None:
        """Take a message from a peer whose identity the transport has verified."""
        ...
