"""Implements `tallystick.v1.BranchService`: forks, lists and deletes branches, copies agents, finds bases of merges.

Reads and writes of a branch go through `logs.py`, and the client merges the states.
"""

from __future__ import annotations

import contextlib
from copy import replace
from typing import Final

from tallystick.errors import Compacted, Invalid, NotFound
from tallystick.v1 import branch_pb2, branch_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import position_of
from tallystick_node.core import limits
from tallystick_node.core.branches import DeleteBranch, Fork, ForkResult, ForkTeam
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.copies import CopyAgent, CopyResult
from tallystick_node.core.logs import DeleteResult
from tallystick_node.core.types import MAIN, Target
from tallystick_node.encoding.fingerprints import with_fork_key, with_key
from tallystick_node.services.replicated_log import (
    BARRIER_TIMEOUT_S,
    Consistency,
    ReadOptions,
    page_items,
)
from tallystick_node.storage.state.queries import (
    At,
    AtCheckpoint,
    AtLastTurn,
    AtSeq,
    AtTime,
    Branch,
    Head,
)

_NOWHERE: Final = 2**63 - 1
"""A sequence number that no log has."""


class BranchServicer(calls.StoreServicer, branch_pb2_grpc.BranchServiceServicer):
    """Implements `tallystick.v1.BranchService`."""

    add_to = branch_pb2_grpc.add_BranchServiceServicer_to_server

    @calls.unary
    async def Fork(self, request: branch_pb2.ForkRequest, context: Context) -> branch_pb2.ForkResponse:
        target, timeout_s = messages.target(request.agent), calls.timeout_s(context)
        check_target(target)
        check_name("branch", request.branch)
        try:
            at_seq = await self._seq_at(target, _at(request), timeout_s)
        except (NotFound, Compacted) as gone:
            if not request.idempotency_key:
                raise
            try:  # the retry of a committed fork gets its first result, although the point no longer exists
                done = await self._fork(request, _NOWHERE, context, timeout_s)
            except NotFound:  # this is not a retry
                raise gone from None
        else:
            done = await self._fork(request, at_seq, context, timeout_s)
        (forked,) = done.branches
        return branch_pb2.ForkResponse(
            header=self._headers.make(),
            agent=messages.agent_ref(forked.target),
            forked=messages.forked(forked),
            replayed=done.replayed,
        )

    @calls.unary
    async def ForkTeam(self, request: branch_pb2.ForkTeamRequest, context: Context) -> branch_pb2.ForkTeamResponse:
        """Fork all agents of a team or none. A position inside a transaction or an append means the end of that."""
        if not request.HasField("revision"):
            raise Invalid("a fork of a team needs a revision", metadata={"field": "revision"})
        position, timeout_s = position_of(request.revision), calls.timeout_s(context)
        command = ForkTeam(
            self._log.unix_ms(),
            request.namespace,
            request.prefix,
            request.branch,
            position,
            source_branch=request.source_branch or MAIN,
            actor=calls.actor(context, request.actor),
            from_checkpoint=True,
        )
        # The fingerprint has the requested position, as in an attempt through an older node.
        command = with_key(command, request.idempotency_key)
        with contextlib.suppress(Compacted):  # there is no such position, which `core` refuses
            await self._log.ready(ReadOptions(Consistency.SESSION, position, min(timeout_s, BARRIER_TIMEOUT_S)))
        end = self._log.read_or_stop(lambda: self._reads.transaction_end(position))
        done = await self._log.submit(replace(command, position=end), timeout_s, ForkResult)
        return branch_pb2.ForkTeamResponse(
            header=self._headers.make(),
            branches=[
                branch_pb2.TeamBranch(agent=messages.agent_ref(forked.target), forked=messages.forked(forked))
                for forked in done.branches
            ],
            replayed=done.replayed,
        )

    @calls.unary
    async def ListBranches(
        self, request: branch_pb2.ListBranchesRequest, context: Context
    ) -> branch_pb2.ListBranchesResponse:
        target = messages.target(request.agent)
        check_target(target)
        await self._log.ready(read_options(request.options, context))
        items = page_items("limit", request.limit)
        page = self._log.read_or_stop(lambda: self._reads.branches(target, request.after, items))
        listed = [_info(branch) for branch in page.items]
        return branch_pb2.ListBranchesResponse(header=self._headers.make(), branches=listed, more=page.more)

    @calls.unary
    async def DeleteBranch(
        self, request: branch_pb2.DeleteBranchRequest, context: Context
    ) -> branch_pb2.DeleteBranchResponse:
        command = DeleteBranch(
            self._log.unix_ms(),
            messages.target(request.agent),
            expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
            epoch=request.epoch,
            actor=calls.actor(context, request.actor),
        )
        command = with_key(command, request.idempotency_key)
        deleted = await self._log.submit(command, calls.timeout_s(context), DeleteResult)
        return branch_pb2.DeleteBranchResponse(
            header=self._headers.make(), revision=messages.revision(deleted.position), replayed=deleted.replayed
        )

    @calls.unary
    async def CopyAgent(self, request: branch_pb2.CopyAgentRequest, context: Context) -> branch_pb2.CopyAgentResponse:
        timeout_s = calls.timeout_s(context)
        command = CopyAgent(
            self._log.unix_ms(),
            messages.target(request.agent),
            request.name,
            expected_seq=request.expected_seq if request.HasField("expected_seq") else None,
            actor=calls.actor(context, request.actor),
        )
        command = with_key(command, request.idempotency_key)  # An upgrade must not change the fingerprint of a retry.
        command = replace(command, counts_as_use=True)
        done = await self._log.submit(command, timeout_s, CopyResult)
        return branch_pb2.CopyAgentResponse(
            header=self._headers.make(), revision=messages.revision(done.position), replayed=done.replayed
        )

    @calls.unary
    async def FindMergeBase(
        self, request: branch_pb2.FindMergeBaseRequest, context: Context
    ) -> branch_pb2.FindMergeBaseResponse:
        agent = messages.target(request.agent)
        points = [(agent._replace(branch=point.branch or MAIN), point.seq) for point in request.points]
        other = (agent._replace(branch=request.other.branch or MAIN), request.other.seq)
        if not 0 < len(points) <= limits.AGENT_BRANCHES:
            raise Invalid(f"a merge has 1 to {limits.AGENT_BRANCHES} points", metadata={"field": "points"})
        for target, _ in (*points, other):
            check_target(target)
        await self._log.ready(read_options(request.options, context))
        found = await self._log.read_in_steps(self._reads.merges.bases(points, other))
        return branch_pb2.FindMergeBaseResponse(
            header=self._headers.make(),
            bases=[_branch_point(base) for base in found.bases],
            records_merges=True,
            branch_point=_branch_point(found.branch_point),
            since=found.since,
            other_since=found.other_since,
            other_merged=found.other_merged,
            taken_back=[
                branch_pb2.TakenBackMerge(
                    at=_branch_point((each.target, each.seq)), until_seq=each.until_seq, by_other=each.by_other
                )
                for each in found.taken_back
            ],
        )

    async def _fork(
        self, request: branch_pb2.ForkRequest, at_seq: int | None, context: Context, timeout_s: float
    ) -> ForkResult:
        target, actor = messages.target(request.agent), calls.actor(context, request.actor)
        command = Fork(self._log.unix_ms(), target, request.branch, at_seq, actor=actor)
        command = with_fork_key(command, request.idempotency_key, _point_text(_at(request)))
        return await self._log.submit(command, timeout_s, ForkResult)

    async def _seq_at(self, target: Target, at: At, timeout_s: float) -> int | None:
        """Return the sequence number of a point, or None for the head, which is resolved when the fork is applied."""
        match at:
            case Head():
                return None
            case AtSeq():
                return at.seq
            case _:
                await self._log.catch_up(min(timeout_s, BARRIER_TIMEOUT_S))
                return self._log.read_or_stop(lambda: self._reads.seq_at(target, at))


def _at(request: branch_pb2.ForkRequest) -> At:
    match request.WhichOneof("at"):
        case "seq":
            return AtSeq(request.seq)
        case "checkpoint":
            return AtCheckpoint(request.checkpoint)
        case "time_unix_ms":
            return AtTime(request.time_unix_ms)
        case "last_turn":
            return AtLastTurn()
        case _:
            return Head()


def _point_text(at: At) -> str:
    """Return the requested point as text. It is part of stored request fingerprints, so the format must not change."""
    match at:
        case Head():
            return "head"
        case AtSeq():
            return f"seq {at.seq}"
        case AtCheckpoint():
            return f"checkpoint {at.name}"
        case AtTime():
            return f"time {at.time_unix_ms}"
        case AtLastTurn():
            return "last turn"


def _branch_point(point: tuple[Target, int]) -> branch_pb2.BranchPoint:
    return branch_pb2.BranchPoint(branch=point[0].branch, seq=point[1])


def _info(branch: Branch) -> branch_pb2.BranchInfo:
    log = branch.log
    return branch_pb2.BranchInfo(
        agent=messages.agent_ref(log.target),
        parent=branch.parent,
        fork_seq=log.fork_seq,
        seq=log.seq,
        hash=log.hash,
        time_unix_ms=log.time_unix_ms,
        checkpoint=log.checkpoint,
        revision=messages.revision(log.position),
        log_bytes=log.log_bytes - branch.gone_bytes,
    )
