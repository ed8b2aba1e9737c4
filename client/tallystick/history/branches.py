"""Requests for branches, of an agent and of a team, and for copies."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from datetime import datetime
from typing import Final

from tallystick._client_state.calls import ClientCalls
from tallystick._model import convert
from tallystick._model.events import ForkedEvent
from tallystick._model.fields import Fields
from tallystick._model.json import check_text, to_unix_ms
from tallystick._model.listings import BranchInfo
from tallystick._model.log import Consistency, Revision
from tallystick.history.agent_like import Point
from tallystick.history.branch_point import BranchPoint, MergeBases, TakenBackMerge
from tallystick.v1 import branch_pb2, common_pb2, state_pb2

PAGE: Final = 500


class Branches:
    """The branches of one agent.

    Args:
        ref: the branch to fork from.
        actor: name of the writer.
    """

    def __init__(self, calls: ClientCalls, ref: common_pb2.AgentRef, actor: str) -> None:
        self._calls = calls
        self._ref = ref
        self._actor = actor

    async def fork(
        self, branch: str, at: Point, *, at_turn: bool, idempotency_key: str | None, timeout_s: float | None
    ) -> None:
        """Fork the branch; see `Agent.fork`."""
        check_text(branch=branch)
        request = branch_pb2.ForkRequest(
            agent=self._ref,
            branch=branch,
            idempotency_key=self._calls.key(idempotency_key),
            actor=self._actor,
        )
        if at_turn:
            request.last_turn = True
        elif isinstance(at, int):
            request.seq = at
        elif isinstance(at, str):
            request.checkpoint = at
        elif isinstance(at, datetime):
            request.time_unix_ms = to_unix_ms(at)
        answer = await self._calls.write(
            lambda node: node.branches.Fork, request, key=request.idempotency_key, timeout_s=timeout_s
        )
        self._calls.session.saw(answer.forked.revision)

    async def copy(
        self, name: str, expected_seq: int | None, idempotency_key: str | None, timeout_s: float | None
    ) -> None:
        """Copy the branch to a new agent; see `Agent.copy_to`."""
        check_text(name=name)
        key = self._calls.key(idempotency_key)
        request = branch_pb2.CopyAgentRequest(
            agent=self._ref, name=name, idempotency_key=key, expected_seq=expected_seq, actor=self._actor
        )
        answer = await self._calls.write(lambda node: node.branches.CopyAgent, request, key=key, timeout_s=timeout_s)
        self._calls.session.saw(answer.revision)
        self._calls.versions.forget(name)

    async def list(self, consistency: Consistency, timeout_s: float | None) -> AsyncGenerator[BranchInfo]:
        """Yield the branches; see `Agent.branches`."""
        request = branch_pb2.ListBranchesRequest(agent=self._ref, limit=PAGE)
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.branches.ListBranches, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.branches:
                yield convert.branch_info(message)
            if not (page.more and page.branches):
                return
            request.after = page.branches[-1].agent.branch

    async def merge_bases(
        self, points: Sequence[BranchPoint], other: BranchPoint, timeout_s: float | None
    ) -> MergeBases:
        """Return the newest common points of the pasts of `points`, taken together, and that of `other`.

        Raises:
            NotFound: there is no such branch.
        """
        consistency = Consistency.LINEARIZABLE  # the node must have all of these points
        request = branch_pb2.FindMergeBaseRequest(
            agent=self._ref,
            points=[branch_pb2.BranchPoint(branch=point.branch, seq=point.seq) for point in points],
            other=branch_pb2.BranchPoint(branch=other.branch, seq=other.seq),
            options=self._calls.session.read_options(consistency),
        )
        answer = await self._calls.read(
            lambda node: node.branches.FindMergeBase, request, consistency=consistency, timeout_s=timeout_s
        )
        return _merge_bases(answer)


_branch_point: Final = Fields()(branch_pb2.BranchPoint, BranchPoint)
_merge_bases: Final = Fields()(
    branch_pb2.FindMergeBaseResponse,
    MergeBases,
    bases=_branch_point,
    branch_point=_branch_point,
    taken_back=Fields(at=_branch_point)(branch_pb2.TakenBackMerge, TakenBackMerge),
    omit=("header", "records_merges"),
)


async def fork_team(
    calls: ClientCalls, request: branch_pb2.ForkTeamRequest, revision: Revision | None, timeout_s: float | None
) -> tuple[ForkedEvent, ...]:
    """Fork several agents; see `Client.fork_team`. `request` has no revision yet."""
    at = revision if revision is not None else await _now(calls, request.namespace, timeout_s)
    request.revision.CopyFrom(convert.revision_message(at))
    answer = await calls.write(
        lambda node: node.branches.ForkTeam, request, key=request.idempotency_key, timeout_s=timeout_s
    )
    forked = tuple(
        convert.forked_event(each.forked, agent=each.agent.agent, branch=each.agent.branch) for each in answer.branches
    )
    calls.session.saw(answer.branches[-1].forked.revision)
    return forked


async def _now(calls: ClientCalls, namespace: str, timeout_s: float | None) -> Revision:
    """Return the current revision, read from the leader."""
    consistency = Consistency.LINEARIZABLE
    request = state_pb2.ListAgentsRequest(namespace=namespace, options=calls.session.read_options(consistency), limit=1)
    answer = await calls.read(lambda node: node.state.ListAgents, request, consistency=consistency, timeout_s=timeout_s)
    return convert.revision(answer.header.revision)
