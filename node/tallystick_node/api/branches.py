"""Implements `tallystick.v1.BranchService`: forks, lists and deletes branches, and copies agents."""

from __future__ import annotations

from tallystick.errors import Invalid
from tallystick.v1 import branch_pb2, branch_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers, position_of
from tallystick_node.core.types import MAIN, Target
from tallystick_node.services.branches import BranchService
from tallystick_node.services.logs import WriteOptions
from tallystick_node.services.merges import MergeService
from tallystick_node.storage.state.queries import At, AtCheckpoint, AtLastTurn, AtSeq, AtTime, Branch, Head

WriteRequest = (
    branch_pb2.ForkRequest | branch_pb2.ForkTeamRequest | branch_pb2.DeleteBranchRequest | branch_pb2.CopyAgentRequest
)


class BranchServicer(calls.Servicer, branch_pb2_grpc.BranchServiceServicer):
    """Implements `tallystick.v1.BranchService`."""

    add_to = branch_pb2_grpc.add_BranchServiceServicer_to_server

    def __init__(self, branches: BranchService, merges: MergeService, headers: Headers) -> None:
        self._branches = branches
        self._merges = merges
        self._headers = headers

    @calls.unary
    async def Fork(self, request: branch_pb2.ForkRequest, context: Context) -> branch_pb2.ForkResponse:
        write = _write(request, messages.target(request.agent), None, context)
        done = await self._branches.fork(write, request.branch, _at(request))
        (forked,) = done.branches
        return branch_pb2.ForkResponse(
            header=self._headers.make(),
            agent=messages.agent_ref(forked.target),
            forked=messages.forked(forked),
            replayed=done.replayed,
        )

    @calls.unary
    async def ForkTeam(self, request: branch_pb2.ForkTeamRequest, context: Context) -> branch_pb2.ForkTeamResponse:
        team = Target(request.namespace, request.prefix, request.source_branch or MAIN)
        if not request.HasField("revision"):
            raise Invalid("a fork of a team needs a revision", metadata={"field": "revision"})
        position = position_of(request.revision)
        done = await self._branches.fork_team(_write(request, team, None, context), request.branch, position)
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
        page = await self._branches.branches(
            target, request.after, request.limit, read_options(request.options, context)
        )
        listed = [_info(branch) for branch in page.items]
        return branch_pb2.ListBranchesResponse(header=self._headers.make(), branches=listed, more=page.more)

    @calls.unary
    async def DeleteBranch(
        self, request: branch_pb2.DeleteBranchRequest, context: Context
    ) -> branch_pb2.DeleteBranchResponse:
        expected_seq = request.expected_seq if request.HasField("expected_seq") else None
        write = _write(request, messages.target(request.agent), expected_seq, context)
        deleted = await self._branches.delete(write, request.epoch)
        return branch_pb2.DeleteBranchResponse(
            header=self._headers.make(), revision=messages.revision(deleted.position), replayed=deleted.replayed
        )

    @calls.unary
    async def CopyAgent(self, request: branch_pb2.CopyAgentRequest, context: Context) -> branch_pb2.CopyAgentResponse:
        expected_seq = request.expected_seq if request.HasField("expected_seq") else None
        write = _write(request, messages.target(request.agent), expected_seq, context)
        done = await self._branches.copy(write, request.name)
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
        found = await self._merges.bases(points, other, read_options(request.options, context))
        return branch_pb2.FindMergeBaseResponse(
            header=self._headers.make(),
            bases=[_branch_point(base) for base in found.bases],
            records_merges=self._merges.records_merges,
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


def _write(request: WriteRequest, target: Target, expected_seq: int | None, context: Context) -> WriteOptions:
    return WriteOptions(
        target=target,
        key=request.idempotency_key,
        expected_seq=expected_seq,
        actor=calls.actor(context, request.actor),
        timeout_s=calls.timeout_s(context),
    )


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
