"""Implements `tallystick.v1.ClusterService` (a node's status) and `MemberServicer` (changes of members and leader)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from tallystick._generated.peer_pb2 import MemberChange
from tallystick.errors import Invalid, NoLeader, Reason
from tallystick.v1 import cluster_pb2, cluster_pb2_grpc
from tallystick_node.api import calls
from tallystick_node.api.calls import Context
from tallystick_node.api.headers import Headers
from tallystick_node.config.parsers import read_endpoint, read_node_id
from tallystick_node.consensus.members import Member, Members
from tallystick_node.services.replicated_log import ReplicatedLog


class ClusterServicer(calls.Servicer, cluster_pb2_grpc.ClusterServiceServicer):
    """Implements `tallystick.v1.ClusterService`.

    Args:
        status: returns the status without its header.
    """

    add_to = cluster_pb2_grpc.add_ClusterServiceServicer_to_server

    def __init__(self, status: Callable[[], cluster_pb2.StatusResponse], headers: Headers) -> None:
        self._status = status
        self._headers = headers

    @calls.unary
    async def Status(self, _request: cluster_pb2.StatusRequest, _context: Context) -> cluster_pb2.StatusResponse:
        response = self._status()
        response.header.CopyFrom(self._headers.make())
        return response


class MemberControl(Protocol):
    """Changes the members and the leader of the cluster."""

    @property
    def members(self) -> Members:
        """Members according to this node's log."""

    async def change_members(self, kind: MemberChange.Kind.ValueType, member: Member, timeout_s: float) -> Members:
        """Commit one change of the members. A node that is not the leader forwards it.

        Raises:
            AlreadyExists, NotFound, Invalid: the change was refused.
            Unavailable: nothing changed, because another change is pending, the learner is behind, or there is no
                leader.
            Undecided: the change may have been committed.
        """

    async def transfer_leadership(self, to_node_id: str | None, timeout_s: float) -> str:
        """Transfer leadership to a voter, or to the most up-to-date one if None is given; return its node id.

        Raises:
            NoLeader: this node is not the leader.
        """


Described = Callable[[Members], Sequence[cluster_pb2.Member]]
"""Returns the messages of members, with their connection and progress as this node sees them."""


class MemberServicer(calls.Servicer, cluster_pb2_grpc.MemberServiceServicer):
    """Implements `tallystick.v1.MemberService`.

    Args:
        has_peers: False for the only node of a store in a folder, whose members cannot change.
        lacks_tls: the node is encrypted and has no TLS, so it must stay the only member.
        log: checks calls against the newest access rules, since these changes are no commands that carry a position.
    """

    add_to = cluster_pb2_grpc.add_MemberServiceServicer_to_server

    def __init__(
        self,
        control: MemberControl,
        describe: Described,
        headers: Headers,
        *,
        has_peers: bool = True,
        lacks_tls: bool = False,
        log: ReplicatedLog | None = None,
    ) -> None:
        self._control = control
        self._has_peers = has_peers
        self._lacks_tls = lacks_tls
        self._log = log
        self._describe = describe
        self._headers = headers

    @calls.unary
    async def AddMember(self, request: cluster_pb2.AddMemberRequest, context: Context) -> cluster_pb2.MembersResponse:
        member = Member(
            _checked("node_id", read_node_id, request.node_id),
            _checked("client_endpoint", read_endpoint, request.client_endpoint),
            _checked("peer_endpoint", read_endpoint, request.peer_endpoint),
            is_learner=True,
        )
        return await self._change(MemberChange.KIND_ADD, member, context)

    @calls.unary
    async def PromoteMember(
        self, request: cluster_pb2.PromoteMemberRequest, context: Context
    ) -> cluster_pb2.MembersResponse:
        member = Member(_checked("node_id", read_node_id, request.node_id))
        return await self._change(MemberChange.KIND_PROMOTE, member, context)

    @calls.unary
    async def RemoveMember(
        self, request: cluster_pb2.RemoveMemberRequest, context: Context
    ) -> cluster_pb2.MembersResponse:
        member = Member(_checked("node_id", read_node_id, request.node_id))
        return await self._change(MemberChange.KIND_REMOVE, member, context)

    @calls.unary
    async def ReplaceMember(
        self, request: cluster_pb2.ReplaceMemberRequest, context: Context
    ) -> cluster_pb2.MembersResponse:
        member = Member(_checked("node_id", read_node_id, request.node_id))
        return await self._change(MemberChange.KIND_REPLACE, member, context)

    @calls.unary
    async def TransferLeadership(
        self, request: cluster_pb2.TransferLeadershipRequest, context: Context
    ) -> cluster_pb2.TransferLeadershipResponse:
        to = _checked("to_node_id", read_node_id, request.to_node_id) if request.to_node_id else None
        try:
            if self._log is not None:
                await self._log.recheck_newest(calls.timeout_s(context))
            leader_id = await self._control.transfer_leadership(to, calls.timeout_s(context))
        except NoLeader as error:  # tell the client which node to ask
            error.metadata.setdefault("leader_endpoint", self._headers.make().leader_endpoint)
            raise
        return cluster_pb2.TransferLeadershipResponse(header=self._headers.make(), leader_id=leader_id)

    async def _change(
        self, kind: MemberChange.Kind.ValueType, member: Member, context: Context
    ) -> cluster_pb2.MembersResponse:
        if not self._has_peers:
            message = "a store in a folder has one node: make a cluster of it with `tallystick restore FOLDER`"
            raise Invalid(message, reason=Reason.INVALID_MEMBERS)
        if self._lacks_tls and kind == MemberChange.KIND_ADD:
            message = "an encrypted node needs TLS to have peers: restart it with tls_ca, tls_cert and tls_key first"
            raise Invalid(message, reason=Reason.INVALID_MEMBERS)
        if self._log is not None:
            await self._log.recheck_newest(calls.timeout_s(context))
        members = await self._control.change_members(kind, member, calls.timeout_s(context))
        return cluster_pb2.MembersResponse(header=self._headers.make(), members=self._describe(members))


def _checked(field: str, read: Callable[[object], str], text: str) -> str:
    try:
        return read(text)
    except ValueError as error:
        raise Invalid(f"{field}: {error}", reason=Reason.INVALID_REQUEST, metadata={"field": field}) from error
