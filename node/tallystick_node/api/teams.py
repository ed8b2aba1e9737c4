"""Implements `tallystick.v1.TeamService`: transactions over several agents, their deletion, and team checkpoints."""

from __future__ import annotations

import asyncio
from copy import replace
from typing import Final

from tallystick._model.names import QUESTIONS
from tallystick.errors import Invalid, NotFound, Unavailable
from tallystick.v1 import common_pb2, context_pb2, team_pb2, team_pb2_grpc
from tallystick_node.api import calls, messages
from tallystick_node.api.calls import Context, read_options
from tallystick_node.api.headers import Headers, position_of
from tallystick_node.core import limits, teams, transactions
from tallystick_node.core.agent_deletions import AgentsDeleteResult, DeleteAgents, NamedDeletion
from tallystick_node.core.checks import check_name
from tallystick_node.core.logs import AppendResult
from tallystick_node.core.teams import (
    ContextCursor,
    DeleteTeamCheckpoint,
    TakeTeamCheckpoint,
    TeamCheckpointDeleteResult,
    TeamCheckpointRecord,
    TeamCheckpointResult,
    TeamMember,
)
from tallystick_node.core.transactions import Part, TransactionResult, mutation_offsets
from tallystick_node.core.types import MAIN, Target
from tallystick_node.encoding.commands import encode_command
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.encoding.mutations import admit_mutations
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog, page_items
from tallystick_node.services.schema_checks import SchemaChecks
from tallystick_node.storage.state.queries import AtSeq, StateQueries
from tallystick_node.versions import Since

_IDLE_PAGE: Final = 200
_ORDERED_BY_NAME: Final = 2
"""The `Transact.version` from which on the parts are applied in the order of their names."""


class TeamServicer(calls.StoreServicer, team_pb2_grpc.TeamServiceServicer):
    """Implements `tallystick.v1.TeamService`."""

    add_to = team_pb2_grpc.add_TeamServiceServicer_to_server

    def __init__(self, log: ReplicatedLog, reads: StateQueries, headers: Headers, checks: SchemaChecks) -> None:
        super().__init__(log, reads, headers)
        self._checks = checks

    @calls.unary
    async def Transact(self, request: team_pb2.TransactRequest, context: Context) -> team_pb2.TransactResponse:
        timeout_s = calls.timeout_s(context)
        command = self._transaction(request, calls.actor(context, request.actor))
        if request.keeps_key:
            await self._log.wait_version(Since.ALWAYS, "writing", timeout_s)
            command = replace(command, keeps_key=self._log.version >= Since.KEPT_KEYS)
        command = with_key(command, request.idempotency_key)
        encode_command(command)  # refuses what does not depend on state before the schema checks
        done = await self._checks.transact(command, [part.mutations for part in request.parts], timeout_s)
        return _transact_response(done, header=self._headers.make())

    @calls.unary
    async def TransactAndDelete(
        self, request: team_pb2.TransactAndDeleteRequest, context: Context
    ) -> team_pb2.TransactAndDeleteResponse:
        asked = request.transaction
        agents, actor = tuple(map(_deletion, request.agents)), calls.actor(context, asked.actor)
        command = DeleteAgents(0, asked.namespace, agents, tuple(request.prefixes), actor=actor)
        done = await self._delete_agents(command, asked, calls.timeout_s(context))
        return team_pb2.TransactAndDeleteResponse(
            header=self._headers.make(),
            transaction=_transact_response(done.transaction, header=None),
            deleted=done.deleted,
        )

    @calls.unary
    async def DeleteTeam(self, request: team_pb2.DeleteTeamRequest, context: Context) -> team_pb2.DeleteTeamResponse:
        if not (request.prefix or request.all_agents):
            raise Invalid(
                "the empty prefix matches all agents of the namespace: set all_agents to delete them",
                metadata={"field": "prefix"},
            )
        actor = calls.actor(context, request.actor)
        command = DeleteAgents(
            0, request.namespace, (), (request.prefix,), actor=actor, is_batch=True, after=request.after
        )
        return await self._delete_batch(command, request.idempotency_key, context)

    @calls.unary
    async def FindIdleAgents(
        self, request: team_pb2.FindIdleAgentsRequest, context: Context
    ) -> team_pb2.FindIdleAgentsResponse:
        check_name("namespace", request.namespace)
        await self._log.confirm_time(calls.timeout_s(context))
        if not self._log.knows_time:
            raise Unavailable("the clocks of the nodes disagree, so the ages of agents are unknown; correct the clocks")
        before = request.before_unix_ms or max(1, self._log.unix_ms() - request.idle_ms)
        found, next_after = self._log.read_or_stop(
            lambda: self._reads.idle_agents(request.namespace, request.prefix, request.after, before, _IDLE_PAGE)
        )
        return team_pb2.FindIdleAgentsResponse(
            header=self._headers.make(), agents=found, before_unix_ms=before, next_after=next_after
        )

    @calls.unary
    async def DeleteIdleAgents(
        self, request: team_pb2.DeleteIdleAgentsRequest, context: Context
    ) -> team_pb2.DeleteTeamResponse:
        if any(name.startswith(QUESTIONS) or not name.startswith(request.prefix) for name in request.agents):
            raise Invalid("each agent must have the prefix, and none may hold a question", metadata={"field": "agents"})
        command = DeleteAgents(
            0,
            request.namespace,
            tuple(NamedDeletion(name, missing_ok=True) for name in request.agents),
            actor=calls.actor(context, request.actor),
            is_batch=True,
            idle_before_unix_ms=max(1, request.before_unix_ms),
            spares_once_steps=self._log.version >= Since.SPARED_ONCE_STEPS,
        )
        return await self._delete_batch(command, request.idempotency_key, context)

    async def _delete_batch(self, command: DeleteAgents, key: str, context: Context) -> team_pb2.DeleteTeamResponse:
        without_parts = team_pb2.TransactRequest(idempotency_key=key)
        done = await self._delete_agents(command, without_parts, calls.timeout_s(context))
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
        command = replace(with_key(command, request.idempotency_key), time_unix_ms=self._log.unix_ms())
        done = await self._log.submit(command, calls.timeout_s(context), TeamCheckpointResult)
        return team_pb2.TakeTeamCheckpointResponse(
            header=self._headers.make(), checkpoint=_info(done.record, is_whole=True), replayed=done.replayed
        )

    @calls.unary
    async def GetTeamCheckpoint(
        self, request: team_pb2.GetTeamCheckpointRequest, context: Context
    ) -> team_pb2.GetTeamCheckpointResponse:
        record = await self._checkpoint(request.namespace, request.name, read_options(request.options, context))
        return team_pb2.GetTeamCheckpointResponse(header=self._headers.make(), checkpoint=_info(record, is_whole=True))

    @calls.unary
    async def ListTeamCheckpoints(
        self, request: team_pb2.ListTeamCheckpointsRequest, context: Context
    ) -> team_pb2.ListTeamCheckpointsResponse:
        check_name("namespace", request.namespace)
        await self._log.ready(read_options(request.options, context))
        items = page_items("limit", request.limit)
        page = self._log.read_or_stop(
            lambda: self._reads.teams.checkpoints(request.namespace, request.after_revision, items)
        )
        listed = [_info(record, is_whole=False) for record in page.items]
        return team_pb2.ListTeamCheckpointsResponse(header=self._headers.make(), checkpoints=listed, more=page.more)

    @calls.unary
    async def DeleteTeamCheckpoint(
        self, request: team_pb2.DeleteTeamCheckpointRequest, context: Context
    ) -> team_pb2.DeleteTeamCheckpointResponse:
        actor = calls.actor(context, request.actor)
        taken = position_of(request.taken)
        command = DeleteTeamCheckpoint(self._log.unix_ms(), request.namespace, request.name, taken, actor)
        done = await self._log.submit(command, calls.timeout_s(context), TeamCheckpointDeleteResult)
        return team_pb2.DeleteTeamCheckpointResponse(
            header=self._headers.make(), revision=messages.revision(done.position), replayed=done.replayed
        )

    @calls.unary
    async def ReadTeam(self, request: team_pb2.ReadTeamRequest, context: Context) -> team_pb2.ReadTeamResponse:
        items = page_items("limit", request.limit)
        record = await self._checkpoint(request.namespace, request.name, read_options(request.options, context))
        states: list[team_pb2.TeamState] = []
        size_bytes, looked_at = 0, min(request.after, len(record.members))
        for member in record.members[request.after : request.after + items]:
            if states and size_bytes > limits.PAGE_BYTES:
                break
            await asyncio.sleep(0)  # let other tasks run: rebuilding a state takes time
            looked_at += 1
            target = Target(request.namespace, member.agent, member.branch)
            if request.changed_only and self._is_unchanged(target, member):
                continue
            state, head_seq = await self._state(target, member)
            message = _member(request.namespace, member)
            states.append(
                team_pb2.TeamState(member=message, state=state or b"", head_seq=head_seq, is_gone=state is None)
            )
            size_bytes += len(state or b"")
        return team_pb2.ReadTeamResponse(
            header=self._headers.make(), states=states, looked_at=looked_at, more=looked_at < len(record.members)
        )

    async def _delete_agents(
        self, command: DeleteAgents, request: team_pb2.TransactRequest, timeout_s: float
    ) -> AgentsDeleteResult:
        """Delete agents, atomically with the parts of `request` and under its key. The command's time is set here."""
        transaction = self._transaction(request, command.actor) if request.parts else None
        command = replace(command, time_unix_ms=self._log.unix_ms(), transaction=transaction, for_run=request.for_run)
        command = with_key(command, request.idempotency_key)
        encode_command(command)  # refuses what does not depend on state before the schema checks
        return await self._checks.transact_and_delete(command, [part.mutations for part in request.parts], timeout_s)

    def _transaction(self, request: team_pb2.TransactRequest, actor: str) -> transactions.Transact:
        sizes = [(_target(request.namespace, part.agent), len(part.mutations)) for part in request.parts]
        offsets = mutation_offsets(sizes, by_name=True)
        parts = [_admit_part(request.namespace, at, part, offsets[at]) for at, part in enumerate(request.parts)]
        return transactions.Transact(
            self._log.unix_ms(), tuple(parts), actor=actor, version=_ORDERED_BY_NAME, for_run=request.for_run
        )

    async def _checkpoint(self, namespace: str, name: str, read_from: ReadOptions) -> TeamCheckpointRecord:
        check_name("namespace", namespace)
        check_name("name", name)
        await self._log.ready(read_from)
        record = self._log.read_or_stop(lambda: self._reads.teams.checkpoint(namespace, name))
        if record is None:
            raise teams.not_found(namespace, name)
        return record

    def _is_unchanged(self, target: Target, member: TeamMember) -> bool:
        try:
            log = self._log.read_or_stop(lambda: self._reads.log(target))
        except NotFound:
            return False
        return (log.seq, log.hash) == (member.seq, member.hash)

    async def _state(self, target: Target, member: TeamMember) -> tuple[bytes | None, int]:
        """Return a member's state, or None if its agent was deleted since, and the seq at which its log ends now."""
        try:
            head_seq = self._log.read_or_stop(lambda: self._reads.log(target)).seq
            found = await self._log.read_or_stop_async(lambda: self._reads.state(target, AtSeq(member.seq)))
        except NotFound:
            return None, 0
        return found.state if found.hash == member.hash else None, head_seq


def _target(namespace: str, ref: common_pb2.AgentRef) -> Target:
    return Target(ref.namespace or namespace, ref.agent, ref.branch or MAIN)


def _admit_part(namespace: str, at: int, part: team_pb2.TransactionPart, offset: int) -> Part:
    target = _target(namespace, part.agent)
    expected_seq = part.expected_seq if part.HasField("expected_seq") else None
    if target.namespace != namespace:
        raise Invalid(f"part {at} belongs to another namespace than {namespace!r}", metadata={"field": "namespace"})
    if not part.mutations and expected_seq is not None:
        return Part(target, (), expected_seq)
    try:
        return Part(target, admit_mutations(part.mutations, offset), expected_seq, part.epoch)
    except Invalid as refused:
        refused.metadata.update(part=str(at), agent=target.agent, branch=target.branch)
        raise


_transacted: Final = messages.fields(AppendResult, team_pb2.TransactedPart, omit=("replayed", "checkpoint"))
_transact_response: Final = messages.fields(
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
