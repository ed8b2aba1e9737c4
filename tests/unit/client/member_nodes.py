"""Nodes for membership tests: the real API services on loopback, over one fake control.

The scripted `answers` are used once each, in order. An error with `applied=True` is returned after the change was made,
which simulates a lost response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from tallystick._generated.peer_pb2 import MemberChange
from tallystick.errors import AlreadyExists, NoLeader, NotFound, Reason, TallystickError
from tallystick.testing.ports import FreeAddresses
from tallystick.v1 import cluster_pb2
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.authentication import Authenticator
from tallystick_node.access.guard import Guard
from tallystick_node.api.cluster import ClusterServicer, MemberServicer
from tallystick_node.api.headers import Headers, NodePosition
from tallystick_node.api.logs import StateServicer
from tallystick_node.api.server import ClientServer
from tallystick_node.consensus.members import Member, Members
from tallystick_node.runtime.real_host import RealHost

COMMIT_INDEX = 100


@dataclass
class Says:
    """What the control says next, and whether it did what was asked before."""

    error: TallystickError
    applied: bool = False


@dataclass
class FakeControl:
    """The members of a cluster that decides at once.

    Attributes:
        down: who does not run: not connected.
        match: how much of the log each has; who is not named has all.
        catching_up: how much of the log these have, each time the leader looks.
        after_add: what to say once something was added.
        asked: what was asked for, in order.
    """

    members: Members
    leader_id: str
    answers: deque[Says] = field(default_factory=deque)
    down: set[str] = field(default_factory=set)
    match: dict[str, int] = field(default_factory=dict)
    catching_up: dict[str, list[int]] = field(default_factory=dict)
    after_add: deque[Says] = field(default_factory=deque)
    asked: list[tuple[MemberChange.Kind.ValueType, Member]] = field(default_factory=list)
    handed_over_to: list[str | None] = field(default_factory=list)

    async def change_members(self, kind: MemberChange.Kind.ValueType, member: Member, timeout_s: float) -> Members:
        assert timeout_s > 0
        self.asked.append((kind, member))
        says = self.answers.popleft() if self.answers else None
        if says is None or says.applied:
            self.members = self._changed(kind, member)
        if kind == MemberChange.KIND_ADD:
            self.answers.extend(self.after_add)
        if says is not None:
            raise says.error
        return self.members

    def _changed(self, kind: MemberChange.Kind.ValueType, member: Member) -> Members:
        known = self.members.get(member.node_id)
        if kind == MemberChange.KIND_ADD:
            if known is not None:
                raise AlreadyExists(f"{member.node_id} is a member", reason=Reason.MEMBER_EXISTS)
            return self.members.with_member(member)
        if known is None:
            raise NotFound(f"{member.node_id} is no member", reason=Reason.MEMBER_NOT_FOUND)
        if kind == MemberChange.KIND_PROMOTE:
            return self.members.with_promoted(member.node_id)
        if kind == MemberChange.KIND_REPLACE:
            return self.members.with_replaced(member.node_id, "old folder")
        return self.members.without(member.node_id)

    async def transfer_leadership(self, to_node_id: str | None, timeout_s: float) -> str:
        assert timeout_s > 0
        self.handed_over_to.append(to_node_id)
        if self.answers:
            raise self.answers.popleft().error
        self.leader_id = to_node_id or next(each for each in self.members.voter_ids if each != self.leader_id)
        return self.leader_id

    def describe(self, members: Members, *, leads: bool) -> list[cluster_pb2.Member]:
        return [
            cluster_pb2.Member(
                node_id=member.node_id,
                client_endpoint=member.client_endpoint,
                peer_endpoint=member.peer_endpoint,
                is_learner=member.is_learner,
                connected=member.node_id not in self.down,
                match_index=self._match(member.node_id) if leads else 0,
            )
            for member in members.all
        ]

    def _match(self, node_id: str) -> int:
        steps = self.catching_up.get(node_id)
        if steps:
            self.match[node_id] = steps.pop(0)
        return self.match.get(node_id, COMMIT_INDEX)


class Forwarding:
    """One node's way to the control: leadership is handed over by the leader alone."""

    def __init__(self, control: FakeControl, node_id: str) -> None:
        self._control = control
        self._node_id = node_id

    @property
    def members(self) -> Members:
        return self._control.members

    async def change_members(self, kind: MemberChange.Kind.ValueType, member: Member, timeout_s: float) -> Members:
        return await self._control.change_members(kind, member, timeout_s)

    async def transfer_leadership(self, to_node_id: str | None, timeout_s: float) -> str:
        if self._control.leader_id != self._node_id:
            raise NoLeader("this node is not the leader")
        return await self._control.transfer_leadership(to_node_id, timeout_s)


class MemberNode:
    """One node of them, with the API as it is."""

    def __init__(self, control: FakeControl, node_id: str, endpoint: str, state: StateServicer) -> None:
        self.control, self.node_id, self.endpoint = control, node_id, endpoint
        headers = Headers(node_id, self)
        members = MemberServicer(
            Forwarding(control, node_id), lambda found: control.describe(found, leads=self.leads), headers
        )
        servicers, rules = [state, ClusterServicer(self._status, headers), members], ActiveRules()
        self.server = ClientServer(RealHost(), servicers, 100, Guard(rules, Authenticator(rules)))

    @property
    def leads(self) -> bool:
        return self.control.leader_id == self.node_id

    def node_position(self) -> NodePosition:
        leader = self.control.members.get(self.control.leader_id)
        return NodePosition(1, leader.client_endpoint if leader is not None else "", 0)

    def _status(self) -> cluster_pb2.StatusResponse:
        return cluster_pb2.StatusResponse(
            node_id=self.node_id,
            role=cluster_pb2.ROLE_LEADER if self.leads else cluster_pb2.ROLE_FOLLOWER,
            leader_id=self.control.leader_id,
            commit_index=COMMIT_INDEX,
            applied_index=COMMIT_INDEX,
            members=self.control.describe(self.control.members, leads=self.leads),
        )


@asynccontextmanager
async def member_nodes(
    node_ids: Sequence[str] = ("a", "b", "c"), leader_id: str = "a"
) -> AsyncIterator[tuple[FakeControl, str]]:
    """Nodes of one cluster, and their endpoints as `connect` takes them; stopped in the end."""
    ports = FreeAddresses()
    endpoints = {node_id: next(ports) for node_id in node_ids}
    members = Members.of(Member(node_id, endpoint, f"{node_id}:7421") for node_id, endpoint in endpoints.items())
    control = FakeControl(members, leader_id)
    state = StateServicer.__new__(StateServicer)  # nothing of it is called
    nodes = [MemberNode(control, node_id, endpoints[node_id], state) for node_id in node_ids]
    for node in nodes:
        await node.server.start(node.endpoint, None)
    try:
        yield control, ",".join(endpoints.values())
    finally:
        for node in nodes:
            await node.server.stop(0)
        ports.close()
