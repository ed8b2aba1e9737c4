"""The members of the cluster, and changes of them: `client.members`.

A change needs no idempotency key, since it is refused or does nothing once the members are as requested. If an attempt
may have been applied and the next one is refused, the members are read: the change succeeded if they are as requested,
otherwise the refusal is raised.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from tallystick._connection.calls import Calls, Method
from tallystick._connection.undecided_advice import AS_IT_IS, if_undecided
from tallystick._model.json import check_text
from tallystick._model.status import MemberInfo, member_infos
from tallystick.errors import Denied, Refused, TallystickError, Unavailable, Undecided
from tallystick.v1 import cluster_pb2

Found = dict[str, MemberInfo]

_REPEAT: Final = (
    "A repetition has no second effect. If the first call was applied, `add` and `promote` then raise `AlreadyExists`, "
    "and `remove` raises `NotFound`."
)
_WITHOUT_TARGET: Final = "Check which member leads. A repetition without `to` moves the leadership once more."


class Members:
    """The members of a cluster. Created by `Client.members`.

    Members change one at a time: a second change is retried until the first is committed. After `Undecided`, the
    change may have been applied, or may still be. Repeat the call: it has no second effect, unless the same member was
    changed in between.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(self, *, timeout_s: float | None = None) -> tuple[MemberInfo, ...]:
        """Return voters and learners, ordered by node id, as the leader reports them.

        Raises:
            NoLeader: there is no leader.
            Unavailable: no node answered.
        """
        answer = await self._calls.ask_leader(
            lambda node: node.cluster.Status,
            cluster_pb2.StatusRequest(),
            self._calls.retry(timeout_s),
            lambda status: status.role == cluster_pb2.ROLE_LEADER,
        )
        return member_infos(answer.members, answer.node_id, head_index=answer.commit_index)

    async def add(
        self, node_id: str, *, client_endpoint: str, peer_endpoint: str, timeout_s: float | None = None
    ) -> tuple[MemberInfo, ...]:
        """Add a node as a learner, which receives the log but has no vote until it is promoted.

        Start the node with `tallystick serve --join`. For a member that lost its data folder, use `replace` instead.

        Args:
            client_endpoint: `host:port` for clients.
            peer_endpoint: `host:port` for the other nodes.

        Returns:
            The members after the change.

        Raises:
            AlreadyExists: a member has this id.
            Invalid: the id or an endpoint is not well-formed, or there are too many members.
            Unavailable: nothing happened.
            Undecided: it may have happened. A repetition raises `AlreadyExists` if it has.
        """
        check_text(node_id=node_id, client_endpoint=client_endpoint, peer_endpoint=peer_endpoint)
        request = cluster_pb2.AddMemberRequest(
            node_id=node_id, client_endpoint=client_endpoint, peer_endpoint=peer_endpoint
        )

        def is_done(found: Found) -> bool:
            member = found.get(node_id)
            return (
                member is not None
                and member.is_learner
                and (member.client_endpoint, member.peer_endpoint) == (client_endpoint, peer_endpoint)
            )

        return await self._change(lambda node: node.members.AddMember, request, is_done, timeout_s)

    async def promote(self, node_id: str, *, timeout_s: float | None = None) -> tuple[MemberInfo, ...]:
        """Make a learner a voter, once it has caught up. Until then the call is retried.

        Raises:
            NotFound: no member has this id.
            AlreadyExists: the member is a voter.
            Unavailable: nothing happened; with `LEARNER_BEHIND`, the learner has not caught up.
            Undecided: it may have happened. A repetition raises `AlreadyExists` if it has.
        """

        check_text(node_id=node_id)

        def is_done(found: Found) -> bool:
            return node_id in found and not found[node_id].is_learner

        request = cluster_pb2.PromoteMemberRequest(node_id=node_id)
        return await self._change(lambda node: node.members.PromoteMember, request, is_done, timeout_s)

    async def remove(self, node_id: str, *, timeout_s: float | None = None) -> tuple[MemberInfo, ...]:
        """Remove a voter or a learner from the cluster, running or not.

        Raises:
            NotFound: no member has this id.
            Invalid: no voter would be left.
            Unavailable: nothing happened.
            Undecided: it may have happened. A repetition raises `NotFound` if it has.
        """
        check_text(node_id=node_id)
        request = cluster_pb2.RemoveMemberRequest(node_id=node_id)
        return await self._change(
            lambda node: node.members.RemoveMember, request, lambda found: node_id not in found, timeout_s
        )

    async def replace(self, node_id: str, *, timeout_s: float | None = None) -> tuple[MemberInfo, ...]:
        """Let a member start again with an empty data folder, as a learner. Then call `promote`.

        Use it for a member that lost some or all of its data. Its node moves existing data to another folder. A learner
        that is catching up does not change.

        Raises:
            NotFound: no member has this id.
            Invalid: no other voter would be left, or the leader runs a version without this call.
            Unavailable: nothing happened.
            Undecided: it may have happened. Repeat the call before the member is promoted.
        """

        check_text(node_id=node_id)

        def is_done(found: Found) -> bool:
            return node_id in found and found[node_id].is_learner

        request = cluster_pb2.ReplaceMemberRequest(node_id=node_id)
        return await self._change(lambda node: node.members.ReplaceMember, request, is_done, timeout_s)

    async def transfer_leadership(self, to: str | None = None, *, timeout_s: float | None = None) -> str:
        """Make a voter the leader, and return the leader's id. None: a voter that has most of the log.

        Does nothing if that node is the leader already.

        Raises:
            NotFound: no member has this id.
            Invalid: the member is not a voter.
            Unavailable: no other node became leader in time.
            Undecided: it is unknown whether the leader changed. A repetition without `to` may change it again.
        """
        check_text(to=to)
        request = cluster_pb2.TransferLeadershipRequest(to_node_id=to or "")
        retry = self._calls.retry(timeout_s)
        with if_undecided(AS_IT_IS if to else _WITHOUT_TARGET):
            answer = await self._calls.change(lambda node: node.members.TransferLeadership, request, retry)
        return answer.leader_id

    async def _change[RequestT](
        self,
        method: Method[RequestT, cluster_pb2.MembersResponse],
        request: RequestT,
        is_done: Callable[[Found], bool],
        timeout_s: float | None,
    ) -> tuple[MemberInfo, ...]:
        retry = self._calls.retry(timeout_s)
        try:
            answer = await self._calls.change(method, request, retry)
        except Refused:
            if not retry.maybe_applied:
                raise
            try:
                members = await self.list(timeout_s=timeout_s)
            except (Unavailable, Denied) as error:  # either would tell the caller that nothing has happened
                raise _with_advice(retry.final(error)) from error
            if not is_done({member.node_id: member for member in members}):
                raise
            return members
        except Undecided as error:
            raise _with_advice(error) from error
        leader_id = _node_at(answer.header.leader_endpoint, answer.members)
        return member_infos(answer.members, leader_id, head_index=None)


def _with_advice(error: TallystickError) -> Undecided:
    return Undecided(
        f"{error.message}; check the members, or repeat the change", metadata=error.metadata, advice=_REPEAT
    )


def _node_at(endpoint: str, members: Iterable[cluster_pb2.Member]) -> str:
    return next((member.node_id for member in members if endpoint and member.client_endpoint == endpoint), "")
