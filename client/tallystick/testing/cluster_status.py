"""Conclusions from the nodes' statuses, for real and simulated clusters."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from tallystick import NodeStatus, Role
from tallystick.testing.wait import eventually


class _Cluster(Protocol):
    async def status(self, node_id: str) -> NodeStatus | None: ...

    async def leader(self) -> str | None: ...


def leader_of(answers: Sequence[NodeStatus]) -> str | None:
    """Return the leader that a majority of the voters follows, or None."""
    leaders = [answer for answer in answers if answer.role is Role.LEADER]
    for leader in sorted(leaders, key=lambda answer: answer.term, reverse=True)[:1]:
        voters = {member.node_id for member in leader.members if not member.is_learner}
        following = {a.node_id for a in answers if a.leader_id == leader.node_id and a.term == leader.term}
        if 2 * len(voters & following) > len(voters):
            return leader.node_id
    return None


async def wait_caught_up(cluster: _Cluster, node_id: str, within_s: float) -> None:
    """Wait until a node, if it is a member, has applied all that is committed now; clients may still write."""

    async def of_leader() -> NodeStatus | None:
        leader = await cluster.leader()
        return None if leader is None else await cluster.status(leader)

    leader = await eventually(of_leader, within_s=within_s, what="a leader that a majority follows")
    if all(member.node_id != node_id for member in leader.members):
        return

    async def has_caught_up() -> bool:
        status = await cluster.status(node_id)
        return status is not None and bool(status.leader_id) and status.applied_index >= leader.commit_index

    await eventually(has_caught_up, within_s=within_s, what=f"{node_id} catching up")
