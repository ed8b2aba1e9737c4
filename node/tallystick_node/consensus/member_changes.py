"""Check changes of the members on the leader, which pysyncobj does not do (fault 15).

- Members change one at a time: the previous change, and an entry of this leader's own term, must be committed. Without
  the second condition, two leaders could each commit a change (the error in the single-server change of Ongaro's
  thesis, found in 2015).
- A new node starts as a learner. It is promoted once it has nearly the entire log, so that no majority waits for it,
  and at least the entry that added it, since a node gives no vote before its own log has it as a member.
- The leader does not remove or replace itself. It transfers its leadership and answers NO_LEADER, and the client
  retries with the next leader.
- A member is replaced in one step, and stays a member as a learner. So it is not lost if no later step follows.
"""

from __future__ import annotations

from copy import replace
from typing import Final, Protocol

from msgspec import Struct, field

from tallystick._generated.peer_pb2 import MemberChange
from tallystick.errors import Reason
from tallystick_node.consensus.members import MAX_MEMBERS, Members, member_from_proto

LEARNER_LAG_ENTRIES: Final = 1000
"""Number of log entries that a learner may lack when it is promoted."""


class Folders(Protocol):
    """Known data folders of the members."""

    def data_id(self, node_id: str) -> str:
        """Return the newest data folder id of a node, also of a removed one, or "" if unknown."""
        ...

    def has_lost_data(self, node_id: str) -> bool:
        """Return whether a node came back with less than it had acknowledged."""
        ...


class NoFolders:
    """Implements `Folders` without any known folder."""

    def data_id(self, node_id: str) -> str:
        del node_id
        return ""

    def has_lost_data(self, node_id: str) -> bool:
        del node_id
        return False


class LeaderView(Struct, frozen=True):
    """Status of the leader that the checks need.

    Attributes:
        leader_id: the leader's node id.
        members: newest ones in its log, committed or not.
        is_settled: the members, and an entry of the leader's own term, are committed.
        last_index: last index of its log.
        match_indexes: last index on the disk of each other member.
        members_index: index of the entry that set the members.
        folders: data folders of the members.
    """

    leader_id: str
    members: Members
    is_settled: bool
    last_index: int
    match_indexes: dict[str, int]
    members_index: int
    folders: Folders = field(default_factory=NoFolders)


def apply_member_change(change: MemberChange, leadership: LeaderView) -> Members | Reason:
    """Return the members after a change, or the reason why it is refused."""
    if not leadership.is_settled:
        return Reason.MEMBER_CHANGE_PENDING
    if change.kind == MemberChange.KIND_ADD:
        return _added(change, leadership)
    if leadership.members.get(change.member.node_id) is None:
        return Reason.MEMBER_NOT_FOUND
    if change.kind == MemberChange.KIND_PROMOTE:
        return _promoted(change.member.node_id, leadership)
    if change.kind == MemberChange.KIND_REMOVE:
        return _removed(change.member.node_id, leadership)
    if change.kind == MemberChange.KIND_REPLACE:
        return _replaced(change.member.node_id, leadership)
    return Reason.INVALID_MEMBERS


def _added(change: MemberChange, leadership: LeaderView) -> Members | Reason:
    members, node_id = leadership.members, change.member.node_id
    if members.get(node_id) is not None:
        return Reason.MEMBER_EXISTS
    if not node_id or len(members.all) >= MAX_MEMBERS:
        return Reason.INVALID_MEMBERS
    former_id = leadership.folders.data_id(node_id)
    return members.with_member(replace(member_from_proto(change.member), is_learner=True, replaced_data_id=former_id))


def _promoted(node_id: str, leadership: LeaderView) -> Members | Reason:
    if leadership.members.is_voter(node_id):
        return Reason.MEMBER_EXISTS
    match_index = leadership.match_indexes.get(node_id, 0)
    if leadership.folders.has_lost_data(node_id):
        return Reason.LEARNER_BEHIND
    if match_index < max(leadership.members_index, leadership.last_index - LEARNER_LAG_ENTRIES):
        return Reason.LEARNER_BEHIND
    return leadership.members.with_promoted(node_id)


def _removed(node_id: str, leadership: LeaderView) -> Members | Reason:
    return _why_not_removable(node_id, leadership) or leadership.members.without(node_id)


def _replaced(node_id: str, leadership: LeaderView) -> Members | Reason:
    """Return the members with this one as a new learner.

    A learner that has lost no data stays as it is, so that a repeated request does not restart it.
    """
    folders, member = leadership.folders, leadership.members.get(node_id)
    if member is not None and member.is_learner and not folders.has_lost_data(node_id):
        return leadership.members
    return _why_not_removable(node_id, leadership) or leadership.members.with_replaced(
        node_id, folders.data_id(node_id)
    )


def _why_not_removable(node_id: str, leadership: LeaderView) -> Reason | None:
    if leadership.members.voter_ids == (node_id,):
        return Reason.INVALID_MEMBERS
    return Reason.NO_LEADER if node_id == leadership.leader_id else None
