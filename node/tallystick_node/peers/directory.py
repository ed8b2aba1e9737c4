"""Addresses of the nodes with which this one has links.

These are the members in its log and, without a leader, also those that peers report. A node that was disconnected while
the members changed may know none of the current ones as such, nor the leader, and learns their addresses from the first
peer that accepts its link. Reported nodes do not count as members.

A removal that stays uncommitted may have been dropped by a newer leader, which may be the very node that it removes. So
that node gets links again after a while.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from tallystick_node.consensus.members import Members

STALLED_LOOKS: Final = 12
"""Calls of `look_at_removals` after which the node of an uncommitted removal gets links again."""


class LinkTargets(Protocol):
    """Outgoing links (`PeerLinks`)."""

    def update(self, members: Mapping[str, str]) -> None:
        """Set the nodes to connect to, with their peer endpoints."""


class AllowedPeers(Protocol):
    """Incoming links (`PeerServicer`)."""

    def update(self, member_ids: list[str]) -> None:
        """Set the nodes that may connect."""


class PeerDirectory:
    """Keeps the links in line with the known nodes.

    Args:
        members: members in this node's log, or the configured ones.
        has_leader: returns whether this node has a leader.
        also: further links to the same nodes.
    """

    def __init__(
        self,
        members: Members,
        linked: LinkTargets,
        allowed: AllowedPeers,
        has_leader: Callable[[], bool],
        *,
        also: LinkTargets | None = None,
    ) -> None:
        self._members = members
        self._link_targets = linked
        self._allowed_peers = allowed
        self._also_notify = also
        self._has_leader = has_leader
        self._strangers: dict[str, str] = {}
        self._not_yet_removed: dict[str, str] = {}
        self._looks = 0

    @property
    def endpoints(self) -> dict[str, str]:
        """Peer endpoints by node id."""
        known = {member.node_id: member.peer_endpoint for member in self._members.all}
        return {**self._strangers, **self._not_yet_removed, **known}

    def update(self, members: Members) -> None:
        """Set the members from the log. Reported nodes are forgotten once these change.

        A node that starts gets the same members again after its first links, whose peers may have reported the leader.
        """
        if members.all != self._members.all:
            self._strangers = {}
        self._members = members
        self._update_targets()

    def add_reported_members(self, members: Members) -> None:
        """Connect to unknown nodes that a peer reports as members, if this node has no leader."""
        strangers = {
            member.node_id: member.peer_endpoint
            for member in members.all
            if self._members.get(member.node_id) is None and member.peer_endpoint
        }
        if strangers and strangers != self._strangers and not self._has_leader():
            self._strangers = strangers
            self._update_targets()

    def look_at_removals(self, committed: Members) -> None:
        """Connect to the nodes whose removal has long been uncommitted. Call it regularly."""
        pending = {
            each.node_id: each.peer_endpoint for each in committed.all if self._members.get(each.node_id) is None
        }
        self._looks = self._looks + 1 if pending else 0
        stalled = pending if self._looks >= STALLED_LOOKS else {}
        if stalled != self._not_yet_removed:
            self._not_yet_removed = stalled
            self._update_targets()

    def _update_targets(self) -> None:
        self._link_targets.update(self.endpoints)
        self._allowed_peers.update(list(self.endpoints))
        if self._also_notify is not None:
            self._also_notify.update(self.endpoints)
