"""Identifies a stored document, and the client that asks for it."""

from __future__ import annotations

from typing import NamedTuple, Self

from tallystick._generated import peer_pb2


class ContextId(NamedTuple):
    """Guid of a document and one of its epochs. Can be used as a key."""

    guid: bytes
    epoch: int

    @classmethod
    def of(cls, message: peer_pb2.ContextId) -> Self:
        """Convert from a message."""
        return cls(message.guid, message.epoch)

    def to_proto(self) -> peer_pb2.ContextId:
        """Convert to a message."""
        return peer_pb2.ContextId(guid=self.guid, epoch=self.epoch)


class Caller(NamedTuple):
    """Client that makes a request.

    Attributes:
        actor: name of the client.
        peer: address of its connection.
        timeout_s: maximum time that a wait may take.
    """

    actor: str
    peer: str
    timeout_s: float
