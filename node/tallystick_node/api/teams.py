"""Implements `tallystick.v1.TeamService`: transactions over several agents, their deletion, and team checkpoints."""

from __future__ import annotations

from typing import Final

from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, context_pb2, team_pb2, team_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers, position_of
from tallystick_node.core.agent_deletions import DeleteAgents, NamedDeletion
from tallystick_node.core.logs import AppendResult
from tallystick_node.core.teams import (
    ContextCursor,
    DeleteTeamCheckpoint,
    TakeTeamCheckpoint,
    TeamCheckpointRecord,
    TeamMember,
)
from tallystick_node.core.transactions import TransactionResult
from tallystick_node.core.types import MAIN, Target
from tallystick_node.services.teams import MemberState, RequestedPart, TeamService


class TeamServicer(calls.Servicer, team_pb2_grpc.TeamServiceServicer):
    """Implements `tallystick.v1.TeamService`."""

    add_to = team_pb2_grpc.add_TeamServiceServicer_to_server

    def __init__(self, teams: TeamService, headers: Headers) -> None:
        self._teams = teams
        self._headers = headers

    @calls.unary
    async def Transact(self, request: team_pb2.TransactRequest, context: Context) -> team_pb2.TransactResponse:
        done = await self._teams.transact(
            request.namespace,
            [_part(request.namespace, part) for part in request.parts],
            key=request.idempotency_key,
            actor=calls.actor(context, request.actor),
            timeout_s=calls.timeout_s(context),
        )
        return _transaction(done, header=self._headers.make())

    @calls.unary
    async def TransactAndDelete(
        self, request: team_pb2.TransactAndDeleteRequest, context: Context
    ) -> team_pb2.TransactAndDeleteResponse:
        asked = request.transaction
        agents, actor = tuple(map(_deletion, request.agents)), calls.actor(context, asked.actor)
        done = await self._teams.delete_agents(
            DeleteAgents(0, asked.namespace, agents, tuple(request.prefixes), actor=actor),
            [_part(asked.namespace, part) for part in asked.parts],
            key=asked.idempotency_key,
            timeout_s=calls.timeout_s(context),
        )
        return team_pb2.TransactAndDeleteResponse(
            header=self._headers.make(), transaction=_transaction(done.transaction, header=None), deleted=done.deleted
        )

    @calls.unary
    async def DeleteTeam(self, request: team_pb2.DeleteTeamRequest, context: Context) -> team_pb2.DeleteTeamResponse:
        if not (request.prefix or request.all_agents):
            raise Invalid(
                "the empty prefix matches all agents of the namespace: set all_agents to delete them",
                metadata={"field": "prefix"},
            )
        actor = calls.actor(context, request.actor)
        done = await self._teams.delete_agents(
            DeleteAgents(0, request.namespace, (), (request.prefix,), actor=actor, is_batch=True, after=request.after),
            (),
            key=request.idempotency_key,
            timeout_s=calls.timeout_s(context),
        )
        return team_pb2.DeleteTeamResponse(
            header=self._headers.make(),
            deleted=done.deleted,
            more=done.more,
            revision=messages.revision(done.transaction.position),
            replayed=done.transaction.replayed,
        )

    @calls.unary
    async def TakeTeamCheckpoint(
        self, request: team_pb2.TakeTeamCheckpointRequest, context: Context
    ) -> team_pb2.TakeTeamCheckpointResponse:
        command = TakeTeamCheckpoint(
            0,
            request.namespace,
            request.name,
            b"",
            tuple([_target(request.namespace, ref) for ref in request.agents]),
            request.prefix,
            request.branch or MAIN,
            tuple([ContextCursor(each.name, _encoded(each.cursor)) for each in request.contexts]),
            request.metadata,
            calls.actor(context, request.actor),
        )
        done = await self._teams.checkpoint(command, request.idempotency_key, calls.timeout_s(context))
        return team_pb2.TakeTeamCheckpointResponse(
            header=self._headers.make(), checkpoint=_info(done.record, is_whole=True), replayed=done.replayed
        )

    @calls.unary
    async def GetTeamCheckpoint(
        self, request: team_pb2.GetTeamCheckpointRequest, context: Context
    ) -> team_pb2.GetTeamCheckpointResponse:
        record = await self._teams.get(request.namespace, request.name, read_options(request.options, context))
        return team_pb2.GetTeamCheckpointResponse(header=self._headers.make(), checkpoint=_info(record, is_whole=True))

    @calls.unary
    async def ListTeamCheckpoints(
        self, request: team_pb2.ListTeamCheckpointsRequest, context: Context
    ) -> team_pb2.ListTeamCheckpointsResponse:
        how = read_options(request.options, context)
        page = await self._teams.checkpoints(request.namespace, request.after_revision, request.limit, how)
        listed = [_info(record, is_whole=False) for record in page.items]
        return team_pb2.ListTeamCheckpointsResponse(header=self._headers.make(), checkpoints=listed, more=page.more)

    @calls.unary
    async def DeleteTeamCheckpoint(
        self, request: team_pb2.DeleteTeamCheckpointRequest, context: Context
    ) -> team_pb2.DeleteTeamCheckpointResponse:
        actor = calls.actor(context, request.actor)
        taken = position_of(request.taken)
        command = DeleteTeamCheckpoint(0, request.namespace, request.name, taken, actor)
        done = await self._teams.delete(command, calls.timeout_s(context))
        return team_pb2.DeleteTeamCheckpointResponse(
            header=self._headers.make(), revision=messages.revision(done.position), replayed=done.replayed
        )

    @calls.unary
    async def ReadTeam(self, request: team_pb2.ReadTeamRequest, context: Context) -> team_pb2.ReadTeamResponse:
        page = await self._teams.states(
            request.namespace,
            request.name,
            request.after,
            request.limit,
            read_options(request.options, context),
            changed_only=request.changed_only,
        )
        return team_pb2.ReadTeamResponse(
            header=self._headers.make(),
            states=[_state(request.namespace, state) for state in page.states],
            looked_at=page.looked_at,
            more=page.more,
        )


def _target(namespace: str, ref: common_pb2.AgentRef) -> Target:
    return Target(ref.namespace or namespace, ref.agent, ref.branch or MAIN)


def _part(namespace: str, part: team_pb2.TransactionPart) -> RequestedPart:
    expected_seq = part.expected_seq if part.HasField("expected_seq") else None
    return RequestedPart(_target(namespace, part.agent), part.mutations, expected_seq, part.epoch)


_transacted: Final = messages.fields(AppendResult, team_pb2.TransactedPart, omit=("replayed", "checkpoint"))
_transaction: Final = messages.fields(
    TransactionResult, team_pb2.TransactResponse, given=("header",), parts=_transacted
)
_deletion: Final = messages.fields(team_pb2.AgentDeletion, NamedDeletion, agent="agent", omit=("owner",))
_record: Final = messages.fields(
    TeamCheckpointRecord,
    team_pb2.TeamCheckpointInfo,
    agents=("members", len),
    omit=("members", "contexts", "fingerprint"),
)


def _encoded(cursor: context_pb2.Cursor) -> bytes:
    return cursor.SerializeToString(deterministic=True)


def _info(record: TeamCheckpointRecord, *, is_whole: bool) -> team_pb2.TeamCheckpointInfo:
    """Return the message of a team checkpoint; `is_whole` includes its members and contexts."""
    info = _record(record)
    if is_whole:
        info.members.extend(_member(record.namespace, member) for member in record.members)
        info.contexts.extend(
            team_pb2.TeamContext(name=name, cursor=context_pb2.Cursor.FromString(cursor))
            for name, cursor in record.contexts
        )
    return info


def _member(namespace: str, member: TeamMember) -> team_pb2.TeamMember:
    return team_pb2.TeamMember(
        agent=messages.agent_ref(Target(namespace, member.agent, member.branch)),
        seq=member.seq,
        hash=member.hash,
        state_digest=member.state_digest,
    )


def _state(namespace: str, state: MemberState) -> team_pb2.TeamState:
    return team_pb2.TeamState(
        member=_member(namespace, state.member),
        state=state.state or b"",
        head_seq=state.head_seq,
        is_gone=state.state is None,
    )
