"""Writes to and deletes several agents in one transaction, and creates, reads and deletes team checkpoints."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from tallystick.errors import Invalid, NotFound
from tallystick.v1 import state_pb2
from tallystick_node.core import limits, teams
from tallystick_node.core.agent_deletions import AgentsDeleteResult, DeleteAgents
from tallystick_node.core.checks import check_name
from tallystick_node.core.teams import (
    DeleteTeamCheckpoint,
    TakeTeamCheckpoint,
    TeamCheckpointDeleteResult,
    TeamCheckpointRecord,
    TeamCheckpointResult,
    TeamMember,
)
from tallystick_node.core.transactions import Part, Transact, TransactionResult, mutation_offsets
from tallystick_node.core.types import Target
from tallystick_node.encoding.commands import encode_command
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.encoding.mutations import admit_mutations
from tallystick_node.services.add_operations import catch_up_for_adds, check_adds
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog, page_items, unwrap_outcome
from tallystick_node.services.schema_checks import SchemaChecks
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.queries import AtSeq, StateQueries

_DELETIONS_SINCE: Final = 3


@dataclass(frozen=True, slots=True)
class RequestedPart:
    """Mutations that a client appends to one log of a transaction."""

    target: Target
    mutations: Sequence[state_pb2.Mutation]
    expected_seq: int | None
    epoch: int


@dataclass(frozen=True, slots=True)
class MemberState:
    """State of an agent at a team checkpoint, and the seq at which its log ends now.

    `state` is None if the agent was deleted, or deleted and created again.
    """

    member: TeamMember
    state: bytes | None
    head_seq: int


@dataclass(frozen=True, slots=True)
class MemberStates:
    """A page of the states of a team checkpoint.

    Attributes:
        looked_at: number of members that were checked so far, from the first member on.
    """

    record: TeamCheckpointRecord
    states: list[MemberState]
    looked_at: int

    @property
    def more(self) -> bool:
        """Whether there are further members."""
        return self.looked_at < len(self.record.members)


class TeamService:
    """Use cases of transactions and team checkpoints.

    Args:
        clock_ms: Unix time in milliseconds. It only sets timestamps; no decision depends on it.
        version: newest version of commands that every member reads.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        reads: StateQueries,
        checks: SchemaChecks,
        clock_ms: Callable[[], int],
        version: Callable[[], int],
    ) -> None:
        self._log = log
        self._version = version
        self._checks = checks
        self._reads = reads
        self._clock_ms = clock_ms

    async def transact(
        self, namespace: str, parts: Sequence[RequestedPart], *, key: str, actor: str, timeout_s: float
    ) -> TransactionResult:
        """Append to several logs of a namespace, to all or none.

        Raises:
            Refused: as `ReplicatedLog.submit`; its metadata name the part. QuotaExceeded: the states are too large
                together.
            Unavailable: nothing was written.
            Undecided: the transaction may have been committed; retry with the same key.
        """
        await self._log.wait_begun(timeout_s)
        operations = [each for part in parts for mutation in part.mutations for each in mutation.operations]
        await catch_up_for_adds(self._log, self._version, operations, timeout_s)
        check_adds(self._version(), operations)
        command = with_key(self._transaction(namespace, parts, actor), key)
        encode_command(command)  # refuses what does not depend on state before the schema checks
        return unwrap_outcome(
            await self._checks.transact(command, [part.mutations for part in parts], timeout_s), TransactionResult
        )

    async def delete_agents(
        self, command: DeleteAgents, parts: Sequence[RequestedPart], *, key: str, timeout_s: float
    ) -> AgentsDeleteResult:
        """Delete agents, atomically with the transaction of `parts`. Time and key of `command` are set here.

        Raises:
            Refused: as `transact` and `LogService.delete_agent`. QuotaExceeded: too many agents.
            Unavailable: nothing was written; `BEHIND`, a member of the cluster has an older version.
            Undecided: as `transact`.
        """
        await self._log.wait_version(_DELETIONS_SINCE, "deleting several agents at once", timeout_s)
        transaction = self._transaction(command.namespace, parts, command.actor) if parts else None
        command = with_key(replace(command, time_unix_ms=self._clock_ms(), transaction=transaction), key)
        encode_command(command)  # refuses what does not depend on state before the schema checks
        outcome = await self._checks.transact_and_delete(command, [part.mutations for part in parts], timeout_s)
        return unwrap_outcome(outcome, AgentsDeleteResult)

    def _transaction(self, namespace: str, parts: Sequence[RequestedPart], actor: str) -> Transact:
        version = 2 if self._version() >= 2 else 0
        offsets = mutation_offsets([(part.target, len(part.mutations)) for part in parts], by_name=version > 0)
        admitted = [
            _validate_part(namespace, at, part, offset)
            for at, (part, offset) in enumerate(zip(parts, offsets, strict=True))
        ]
        return Transact(self._clock_ms(), tuple(admitted), actor=actor, version=version)

    async def checkpoint(self, command: TakeTeamCheckpoint, key: str, timeout_s: float) -> TeamCheckpointResult:
        """Create a checkpoint of several agents at one point in time. Time and fingerprint of `command` are set here.

        Raises:
            Refused: AlreadyExists, NotFound, QuotaExceeded, Invalid.
            Unavailable, Undecided: as `transact`.
        """
        keyed = with_key(command, key)
        stamped = replace(keyed, time_unix_ms=self._clock_ms())
        return await self._log.submit(stamped, timeout_s, TeamCheckpointResult)

    async def delete(self, command: DeleteTeamCheckpoint, timeout_s: float) -> TeamCheckpointDeleteResult:
        """Delete a team checkpoint. The time of `command` is set here.

        Raises:
            NotFound: no team checkpoint has this name, or a different one has it.
            Unavailable, Undecided: as `transact`.
        """
        stamped = replace(command, time_unix_ms=self._clock_ms())
        return await self._log.submit(stamped, timeout_s, TeamCheckpointDeleteResult)

    async def get(self, namespace: str, name: str, read_from: ReadOptions) -> TeamCheckpointRecord:
        """Return a team checkpoint.

        Raises:
            NotFound: it does not exist.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_name("namespace", namespace)
        check_name("name", name)
        await self._log.ready(read_from)
        record = self._log.read_or_stop(lambda: self._reads.teams.checkpoint(namespace, name))
        if record is None:
            raise teams.not_found(namespace, name)
        return record

    async def checkpoints(
        self, namespace: str, after_position: int, limit: int, read_from: ReadOptions
    ) -> Page[TeamCheckpointRecord]:
        """Return a page of a namespace's team checkpoints, oldest first. Raises as `get`."""
        check_name("namespace", namespace)
        await self._log.ready(read_from)
        items = page_items("limit", limit)
        return self._log.read_or_stop(lambda: self._reads.teams.checkpoints(namespace, after_position, items))

    async def states(
        self, namespace: str, name: str, after: int, limit: int, read_from: ReadOptions, *, changed_only: bool
    ) -> MemberStates:
        """Return the states of up to `limit` members of a team checkpoint, after the first `after` members.

        With `changed_only`, agents whose logs have not changed since the checkpoint are left out. Raises as `get`.
        """
        items = page_items("limit", limit)
        record = await self.get(namespace, name, read_from)
        found: list[MemberState] = []
        size_bytes = 0
        looked_at = min(after, len(record.members))
        for member in record.members[after : after + items]:
            if found and size_bytes > limits.PAGE_BYTES:
                break
            await asyncio.sleep(0)  # let other tasks run: rebuilding a state takes time
            looked_at += 1
            target = Target(namespace, member.agent, member.branch)
            if changed_only and self._is_unchanged(target, member):
                continue
            found.append(await self._state(target, member))
            size_bytes += len(found[-1].state or b"")
        return MemberStates(record, found, looked_at)

    def _is_unchanged(self, target: Target, member: TeamMember) -> bool:
        try:
            log = self._log.read_or_stop(lambda: self._reads.log(target))
        except NotFound:
            return False
        return (log.seq, log.hash) == (member.seq, member.hash)

    async def _state(self, target: Target, member: TeamMember) -> MemberState:
        try:
            head_seq = self._log.read_or_stop(lambda: self._reads.log(target)).seq
            found = await self._log.read_or_stop_async(lambda: self._reads.state(target, AtSeq(member.seq)))
        except NotFound:
            return MemberState(member, None, 0)
        return MemberState(member, found.state if found.hash == member.hash else None, head_seq)


def _validate_part(namespace: str, at: int, part: RequestedPart, offset: int) -> Part:
    if part.target.namespace != namespace:
        raise Invalid(f"part {at} belongs to another namespace than {namespace!r}", metadata={"field": "namespace"})
    if not part.mutations and part.expected_seq is not None:
        return Part(part.target, (), part.expected_seq)
    try:
        return Part(part.target, admit_mutations(part.mutations, offset), part.expected_seq, part.epoch)
    except Invalid as refused:
        refused.metadata.update(part=str(at), agent=part.target.agent, branch=part.target.branch)
        raise
