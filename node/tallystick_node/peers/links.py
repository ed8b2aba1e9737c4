"""All outgoing links of a node, which are the `Transport` of consensus, and the nodes that they lead to.

- A peer has one link at a time: a new one starts after the old one has ended, so that the receiver is notified in
  order.
- Messages for non-members are dropped and counted: consensus may send one to a node that was removed in the same step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol

import grpc

from tallystick._common.long_lived import LongLivedTasks
from tallystick._generated.peer_pb2 import LinkStatus, RaftMessage
from tallystick_node.consensus.interfaces import Receiver
from tallystick_node.consensus.members import Members
from tallystick_node.host.interface import Host
from tallystick_node.peers.counters import LinkCounters, Refusal
from tallystick_node.peers.grpc_setup import PeerCredentials
from tallystick_node.peers.identity import LocalNode
from tallystick_node.peers.link import PeerLink
from tallystick_node.peers.servicer import PeerServicer
from tallystick_node.versions import OLDEST_VERSION

STALLED_CHECKS: Final = 12
"""Regular checks after which an uncommitted removal, or an unknown caller without a leader, leads to new links."""


class PeerLinks:
    """One link to each other member.

    Attributes:
        dropped: number of messages for non-members.

    Args:
        local: this node.
        members: peer endpoints (`host:port`) by node id. This node's own is ignored.
        credentials: certificates; None: links run without TLS.
        receiver: gets notified of connected and broken links, on the event loop.
        on_removed: called on the event loop with a peer's id when it reports that this node is not a member;
            about once a second while that continues.
        on_status: called with a peer's status when it accepts a link.
        host: opens the connections.
        version: returns the minor peer version that the cluster uses.
    """

    def __init__(
        self,
        local: LocalNode,
        members: Mapping[str, str],
        credentials: PeerCredentials | None,
        receiver: Receiver,
        *,
        on_removed: Callable[[str], None] | None = None,
        on_status: Callable[[LinkStatus], None] | None = None,
        host: Host,
        version: Callable[[], int] = lambda: OLDEST_VERSION,
    ) -> None:
        self._local = local
        self._credentials = credentials
        self._receiver = receiver
        self._on_removed = on_removed
        self._on_status = on_status
        self._host = host
        self._version = version
        self._links: dict[str, PeerLink] = {}
        self._tasks = LongLivedTasks()
        self.dropped = 0
        self.update(members)

    @property
    def connected(self) -> frozenset[str]:
        """Peers that have accepted a stream."""
        return frozenset(peer_id for peer_id, link in self._links.items() if link.is_connected)

    @property
    def channels(self) -> dict[str, grpc.aio.Channel]:
        """The channel to each connected peer."""
        return {peer_id: link.channel for peer_id, link in self._links.items() if link.is_connected and link.channel}

    @property
    def down(self) -> frozenset[str]:
        """Peers that did not answer, or that refuse this node. One that was not dialled yet is not among them."""
        return frozenset(
            peer_id
            for peer_id, link in self._links.items()
            if link.has_failed and link.refusal is not Refusal.SUPERSEDED
        )

    @property
    def transports(self) -> dict[str, str]:
        """Transport for messages to each connected peer: "tcp" or "grpc"."""
        return {peer_id: link.transport for peer_id, link in self._links.items() if link.is_connected}

    @property
    def removed_by(self) -> frozenset[str]:
        """Peers whose last answer was that this node is no longer a member."""
        return frozenset(peer_id for peer_id, link in self._links.items() if link.is_removed)

    def refused_by(self, *refusals: Refusal) -> frozenset[str]:
        """Return the peers that refused the last connection for one of these reasons."""
        return frozenset(peer_id for peer_id, link in self._links.items() if link.refusal in refusals)

    @property
    def counters(self) -> Mapping[str, LinkCounters]:
        """Counters by peer."""
        return {peer_id: link.counters for peer_id, link in self._links.items()}

    def send(self, peer_id: str, message: RaftMessage) -> None:
        """Queue a message without blocking. It is dropped while the link is down, or if the peer is no member."""
        link = self._links.get(peer_id)
        if link is None:
            self.dropped += 1
        else:
            link.send(message)

    def update(self, members: Mapping[str, str], *, reconnects: bool = False) -> None:
        """Set the members, as for the constructor.

        Links to former members end soon after, and links to new ones start. A link is replaced if its endpoint changed,
        or if the peer is too old for the cluster's version. With `reconnects`, each connected link is replaced.
        """
        wanted = {peer_id: endpoint for peer_id, endpoint in members.items() if peer_id != self._local.node_id}
        ended = {
            peer_id: link
            for peer_id, link in self._links.items()
            if wanted.get(peer_id) != link.endpoint or (link.is_connected and (reconnects or link.is_too_old))
        }
        for peer_id in ended:
            del self._links[peer_id]
            self._tasks.cancel(f"peer link to {peer_id}")
        for peer_id, endpoint in wanted.items():
            if peer_id not in self._links:
                before = ended.get(peer_id)
                self._links[peer_id] = self._make_link(peer_id, endpoint, before.counters if before else None)
                self._tasks.start(f"peer link to {peer_id}", self._links[peer_id].run, restarts=True)

    async def run(self) -> None:
        """Keep all links open until cancelled. An exception of the receiver ends all links, and is raised here."""
        await self._tasks.run()

    def _make_link(self, peer_id: str, endpoint: str, counters: LinkCounters | None) -> PeerLink:
        return PeerLink(
            self._local,
            peer_id,
            endpoint,
            self._credentials,
            self._receiver,
            counters=counters,
            on_removed=self._on_removed,
            on_status=self._on_status,
            host=self._host,
            version=self._version,
        )


class _LinkTargets(Protocol):
    """Outgoing links: `PeerLinks`, or those of the shared contexts."""

    def update(self, members: Mapping[str, str]) -> None:
        """Set the nodes to connect to, with their peer endpoints."""


class PeerDirectory:
    """Keeps the links in line with the known nodes.

    These are the members in the log and, without a leader, also those that peers report. A node that was disconnected
    while the members changed may know none of the current ones as such, nor the leader, and learns their addresses from
    the first peer that accepts its link. Reported nodes do not count as members.

    A removal that stays uncommitted may have been dropped by a newer leader, which may be the very node that it
    removes. So that node gets links again after a while.

    Args:
        members: members in this node's log, or the configured ones.
        has_leader: returns whether this node has a leader.
        also: further links to the same nodes.
    """

    def __init__(
        self,
        members: Members,
        links: PeerLinks,
        servicer: PeerServicer,
        has_leader: Callable[[], bool],
        *,
        also: _LinkTargets | None = None,
    ) -> None:
        self._members = members
        self._link_targets = links
        self._servicer = servicer
        self._also_notify = also
        self._has_leader = has_leader
        self._reported: dict[str, str] = {}
        self._not_yet_removed: dict[str, str] = {}
        self._checks = 0
        self._checks_without_leader = 0
        self._strangers_refused = 0

    @property
    def endpoints(self) -> dict[str, str]:
        """Peer endpoints by node id."""
        known = {member.node_id: member.peer_endpoint for member in self._members.all}
        return {**self._reported, **self._not_yet_removed, **known}

    def update(self, members: Members) -> None:
        """Set the members from the log. Reported nodes are forgotten once these change.

        A node that starts gets the same members again after its first links, whose peers may have reported the leader.
        """
        if members.all != self._members.all:
            self._reported = {}
        self._members = members
        self._update_targets()

    def add_reported_members(self, members: Members) -> None:
        """Connect to unknown nodes that a peer reports as members, if this node has no leader."""
        reported = {
            member.node_id: member.peer_endpoint
            for member in members.all
            if self._members.get(member.node_id) is None and member.peer_endpoint
        }
        if reported and reported != self._reported and not self._has_leader():
            self._reported = reported
            self._update_targets()

    def check_removals(self, committed: Members) -> None:
        """Connect to the nodes whose removal has long been uncommitted. Call it regularly."""
        pending = {
            each.node_id: each.peer_endpoint for each in committed.all if self._members.get(each.node_id) is None
        }
        self._checks = self._checks + 1 if pending else 0
        stalled = pending if self._checks >= STALLED_CHECKS else {}
        if stalled != self._not_yet_removed:
            self._not_yet_removed = stalled
            self._update_targets()

    def check_strangers(self) -> None:
        """Ask the peers for their members again if unknown nodes call while there is no leader. Call it regularly.

        One of those nodes may be the leader, and a peer reports its members only when it accepts a link.
        """
        refused = self._servicer.counters.refused
        count = refused[Refusal.UNKNOWN_NODE] + refused[Refusal.REMOVED]
        if count == self._strangers_refused or self._has_leader():
            self._checks_without_leader, self._strangers_refused = 0, count
            return
        self._checks_without_leader += 1
        if self._checks_without_leader >= STALLED_CHECKS:
            self._checks_without_leader, self._strangers_refused = 0, count
            self._link_targets.update(self.endpoints, reconnects=True)

    def _update_targets(self) -> None:
        self._link_targets.update(self.endpoints)
        self._servicer.update(list(self.endpoints))
        if self._also_notify is not None:
            self._also_notify.update(self.endpoints)
