"""Members of the cluster: voters, and learners, which get the log and count for no majority.

A members entry in the log lists all members. Each node uses the newest one in its log, committed or not (Ongaro's
thesis, 4.1). Only one node changes at a time, so that any majority of the old members and any majority of the new ones
have a node in common. `member_changes.py` checks that.
"""

from __future__ import annotations

from collections.abc import Iterable
from copy import replace
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

from tallystick._generated import log_pb2

MAX_MEMBERS: Final = 16
"""Limit for voters and learners together, since the leader sends the entire log to each."""

FIRST_VERSION: Final = 1
"""Version of a cluster whose members entry has none."""
FIRST_GROUP: Final = 1
"""Group of the revisions of a cluster whose members entry has none."""


EFFECTS_ID_BYTES: Final = 16


class Member(Struct, frozen=True):
    """One node of the cluster.

    Attributes:
        client_endpoint, peer_endpoint: `host:port` for clients and for other nodes. Consensus does not use them.
        is_learner: the node gets the log, and counts for no majority.
        replaced_data_id: its data folder when it was replaced or removed, with which it is refused; empty if unknown.
    """

    node_id: str
    client_endpoint: str = ""
    peer_endpoint: str = ""
    is_learner: bool = False
    replaced_data_id: str = ""

    def to_proto(self) -> log_pb2.Member:
        """Convert to a protobuf message."""
        return log_pb2.Member(
            node_id=self.node_id,
            client_endpoint=self.client_endpoint,
            peer_endpoint=self.peer_endpoint,
            is_learner=self.is_learner,
            replaced_data_id=self.replaced_data_id,
        )


@dataclass(frozen=True, slots=True)
class Members:
    """All nodes of the cluster, in ascending order of their ids.

    Attributes:
        version: newest minor peer version that every member reads. Additions of later ones are not written yet.
        group: number of this cluster's history. Revisions of different groups cannot be compared.
        effects_id: random id for the effect keys of steps, which a restored cluster keeps; empty before version 2.
        as_configured: no member was added or removed yet. Then each node uses the members in its configuration, so that
            addresses can be changed there.
        node_ids: ids of voters and learners.
        voter_ids: ids of the voters, of which majorities consist.
    """

    all: tuple[Member, ...]
    version: int = FIRST_VERSION
    group: int = FIRST_GROUP
    effects_id: bytes = b""
    as_configured: bool = field(default=False, compare=False)
    node_ids: tuple[str, ...] = field(init=False, repr=False, compare=False)
    voter_ids: tuple[str, ...] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Compute the ids once, since consensus reads them for each message."""
        object.__setattr__(self, "node_ids", tuple(member.node_id for member in self.all))
        object.__setattr__(self, "voter_ids", tuple(member.node_id for member in self.all if not member.is_learner))

    @classmethod
    def of(
        cls,
        members: Iterable[Member],
        version: int = FIRST_VERSION,
        group: int = FIRST_GROUP,
        effects_id: bytes = b"",
    ) -> Members:
        """Create members from nodes in any order."""
        return cls(tuple(sorted(members, key=lambda member: member.node_id)), version, group, effects_id)

    def get(self, node_id: str) -> Member | None:
        """Return one member, or None."""
        return next((member for member in self.all if member.node_id == node_id), None)

    def is_voter(self, node_id: str) -> bool:
        """Return whether a node counts for majorities."""
        return node_id in self.voter_ids

    def with_member(self, member: Member) -> Members:
        """Return the members with this one added, or in place of one with the same id."""
        return self._of((*self.without(member.node_id).all, member))

    def without(self, node_id: str) -> Members:
        """Return the members without this node."""
        return self._of(each for each in self.all if each.node_id != node_id)

    def with_promoted(self, node_id: str) -> Members:
        """Return the members with this learner as a voter."""
        promoted = (replace(each, is_learner=False) if each.node_id == node_id else each for each in self.all)
        return self._of(promoted)

    def numbered(self, version: int, group: int, effects_id: bytes = b"") -> Members:
        """Return the same members with another version, group and id for effects."""
        return replace(self, version=version, group=group, effects_id=effects_id)

    def with_replaced(self, node_id: str, data_id: str) -> Members:
        """Return the members with this one as a new learner, which is refused with its old data folder."""
        replaced = (
            replace(each, is_learner=True, replaced_data_id=data_id) if each.node_id == node_id else each
            for each in self.all
        )
        return self._of(replaced)

    def _of(self, members: Iterable[Member]) -> Members:
        return Members.of(members, self.version, self.group, self.effects_id)

    def is_majority(self, node_ids: Iterable[str]) -> bool:
        """Return whether these nodes include more than half of the voters."""
        voters = set(self.voter_ids)
        return 2 * len(voters.intersection(node_ids)) > len(voters)

    def encode(self) -> bytes:
        """Encode the members for the state machine."""
        return self.to_proto().SerializeToString(deterministic=True)

    def to_proto(self) -> log_pb2.Members:
        """Convert to a protobuf message."""
        return log_pb2.Members(
            members=[member.to_proto() for member in self.all],
            version=self.version if self.version > FIRST_VERSION else 0,
            group=self.group if self.group > FIRST_GROUP else 0,
            as_configured=self.as_configured,
            effects_id=self.effects_id,
        )


def decode_members(data: bytes) -> Members:
    """Decode the result of `Members.encode`.

    Raises:
        google.protobuf.message.DecodeError: the bytes are damaged.
    """
    return from_proto(log_pb2.Members.FromString(data))


def from_proto(message: log_pb2.Members) -> Members:
    """Convert the message of a members entry."""
    members = Members.of(
        (member_from_proto(member) for member in message.members),
        message.version or FIRST_VERSION,
        message.group or FIRST_GROUP,
        message.effects_id,
    )
    return replace(members, as_configured=message.as_configured)


def member_from_proto(member: log_pb2.Member) -> Member:
    """Convert the message of one member."""
    return Member(
        member.node_id, member.client_endpoint, member.peer_endpoint, member.is_learner, member.replaced_data_id
    )
