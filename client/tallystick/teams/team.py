"""Team checkpoints of several agents, rollbacks to them, and the deletion of the agents.

- Checkpoints belong to the namespace: every `Team` finds them by name.
- A rollback appends mutations, so the history stays. Concurrent writes make it fail.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import suppress
from copy import replace
from functools import partial
from typing import Final

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.for_run import WRITER
from tallystick._connection.undecided_advice import if_undecided
from tallystick._model import convert
from tallystick._model.cursor import Cursor
from tallystick._model.events import ForkedEvent
from tallystick._model.json import PAYLOAD, ObjectLike, check_text
from tallystick._model.log import (
    MAIN,
    Consistency,
    DecidedMutation,
    Mutation,
    Operation,
    OperationKind,
    Revision,
    SeqRange,
)
from tallystick._model.names import QUESTIONS
from tallystick._model.owned_names import owner_of
from tallystick._model.serialize import encode_object
from tallystick.errors import Invalid, NotFound, Reason, Refused
from tallystick.history.branches import fork_team
from tallystick.history.earlier_attempt import WITH_PINNED_KEY, KeyedWrite, pin_in, pinned_key
from tallystick.schemas.compatible_versions import StateSchemas
from tallystick.schemas.state_migrator import StateMigrator
from tallystick.teams.deletion import delete_team
from tallystick.teams.transaction import TeamTransaction
from tallystick.teams.values import PartAppended, TeamCheckpoint, TeamState, Transacted, team_checkpoint, team_state
from tallystick.v1 import branch_pb2, common_pb2, state_pb2, team_pb2

_REFERENCE: Final = re.compile(rb'[{,]"' + re.escape(PAYLOAD).encode() + rb'":"')

_PAGE: Final = 100


class Team:
    """The agents with a name prefix, each with one branch. Created by `Client.team`; holds no connection.

    Every method may raise `Unavailable` (nothing happened); a write may raise `Undecided` (it may have been applied).
    """

    def __init__(
        self, calls: ClientCalls, *, namespace: str, prefix: str, branch: str, actor: str, consistency: Consistency
    ) -> None:
        self._calls = calls
        self._namespace = namespace
        self._prefix = prefix
        self._branch = branch
        self._actor = actor
        self._consistency = consistency

    def __repr__(self) -> str:
        return f"Team({self._prefix!r}, namespace={self._namespace!r}, branch={self._branch!r})"

    async def checkpoint(
        self,
        name: str,
        *,
        agents: Sequence[str] = (),
        contexts: Mapping[str, Cursor] | None = None,
        metadata: ObjectLike | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> TeamCheckpoint:
        """Create a checkpoint of all agents at one point in time. No write of any agent comes between.

        Args:
            name: unique in the namespace.
            agents: use these agents instead of those with the prefix; at most 1000.
            contexts: cursors of shared contexts to store, by name: `{"plan": plan.cursor}`.
            metadata: a JSON object. It can't refer to payloads, which it wouldn't keep.

        Raises:
            AlreadyExists: the name is taken.
            NotFound: there is no such agent.
            QuotaExceeded: too many agents, or their states are too large together.
        """
        agents = tuple(agents)
        check_text(checkpoint=name, agents=" ".join(agents), contexts=" ".join(contexts or ()))
        text = encode_object(metadata if metadata is not None else {})
        if _REFERENCE.search(text):
            error = Invalid("a team checkpoint's metadata can't keep a payload", reason=Reason.PAYLOAD_NOT_KEPT)
            raise writer.refusal(error) if (writer := WRITER.get()) else error
        request = team_pb2.TakeTeamCheckpointRequest(
            namespace=self._namespace,
            name=name,
            agents=[
                common_pb2.AgentRef(namespace=self._namespace, agent=agent, branch=self._branch) for agent in agents
            ],
            prefix=self._prefix,
            branch=self._branch,
            contexts=[
                team_pb2.TeamContext(name=context, cursor=cursor.message())
                for context, cursor in sorted((contexts or {}).items())
            ],
            metadata=text,
            idempotency_key=self._calls.key(idempotency_key),
            actor=self._actor,
        )
        key = request.idempotency_key
        answer = await self._calls.write(
            lambda node: node.teams.TakeTeamCheckpoint, request, key=key, timeout_s=timeout_s
        )
        self._calls.session.saw(answer.checkpoint.revision)
        return team_checkpoint(answer.checkpoint)

    async def get_checkpoint(
        self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> TeamCheckpoint:
        """Return the checkpoint of this name with all data.

        Raises:
            NotFound: there is no such checkpoint.
        """
        check_text(checkpoint=name)
        consistency = consistency or self._consistency
        request = team_pb2.GetTeamCheckpointRequest(
            namespace=self._namespace, name=name, options=self._calls.session.read_options(consistency)
        )
        answer = await self._calls.read(
            lambda node: node.teams.GetTeamCheckpoint, request, consistency=consistency, timeout_s=timeout_s
        )
        return team_checkpoint(answer.checkpoint)

    def checkpoints(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[TeamCheckpoint]:
        """Yield the namespace's checkpoints, oldest first, without their agents. `timeout_s` limits each page."""
        return self._checkpoints(consistency or self._consistency, timeout_s)

    async def delete_checkpoint(
        self, name: str, *, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> Revision:
        """Delete a checkpoint, so that retention may remove its states. The agents do not change.

        Args:
            idempotency_key: the key in the `metadata` of this call's `Undecided`. The repetition returns the first
                result, and keeps a later checkpoint of the same name.

        Raises:
            NotFound: there is no such checkpoint.
            Invalid: the key is not one that `Undecided` has named for this call.
        """
        check_text(checkpoint=name)
        call = ("delete_checkpoint", self._namespace, name)
        if idempotency_key:
            taken = Revision.parse(pin_in(idempotency_key, *call))
        else:
            found = await self.get_checkpoint(name, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
            taken = found.revision
        request = team_pb2.DeleteTeamCheckpointRequest(
            namespace=self._namespace,
            name=name,
            taken=convert.revision_message(taken),  # a retry must not delete a newer checkpoint of that name
            actor=self._actor,
        )
        with if_undecided(WITH_PINNED_KEY, idempotency_key=pinned_key(str(taken), *call)):
            answer = await self._calls.write(
                lambda node: node.teams.DeleteTeamCheckpoint, request, key="", timeout_s=timeout_s
            )
        self._calls.session.saw(answer.revision)
        return convert.revision(answer.revision)

    def states(
        self,
        name: str,
        *,
        changed_only: bool = False,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[TeamState]:
        """Yield the agents of a checkpoint, each with its state there.

        The states are returned as they are stored, without upcasting.

        Args:
            changed_only: leave out agents whose log has not changed since.
            timeout_s: limits the fetch of each page.

        Raises:
            NotFound: there is no such checkpoint.
            Corrupt: a state does not match the digest in the checkpoint.
        """
        return self._states(name, changed_only, consistency or self._consistency, timeout_s)

    async def rehydrate(
        self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> tuple[TeamState, ...]:
        """Return all agents of a checkpoint, each with its state there. `timeout_s` limits the fetch of each page.

        Raises:
            NotFound: there is no such checkpoint.
            Corrupt: a state does not match the digest in the checkpoint.
        """
        return tuple([state async for state in self.states(name, consistency=consistency, timeout_s=timeout_s)])

    async def roll_back(
        self,
        name: str,
        *,
        epochs: Mapping[str, int] | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Transacted | None:
        """Restore the states of all agents of a checkpoint, in one transaction: all or none.

        Each agent that has changed since gets one more mutation, with the cause `rollback:NAME`. Its history stays.
        States of an older schema version are migrated with the upcasters of this client.

        Args:
            epochs: epochs of the leases that this client holds for the agents, by name.
            idempotency_key: if a rollback to this checkpoint with this key was applied, return its result and change
                nothing. After `Undecided`, the error's `metadata` has the key too.
            timeout_s: limits the fetch of each page, and the transaction.

        Returns:
            The result; None if no agent has changed since the checkpoint.

        Raises:
            Conflict: an agent was written meanwhile: nothing happened, try again. `STATE_VERSION`: a state has an older
                schema version, and this client has no upcaster for it.
            NotFound: there is no such checkpoint, or one of its agents was deleted.
            StaleOwner: an agent has a lease, and its epoch was not given.
            Invalid: `TOO_LARGE`, the states do not fit into one transaction: `fork` the team instead.
        """
        write = KeyedWrite.of(self._calls.key(idempotency_key), "roll_back", name)
        try:
            return await self._roll_back(name, epochs or {}, write, timeout_s)
        except Refused:  # also as `KEY_REUSED`: after an earlier attempt the logs end elsewhere, so the request differs
            if not idempotency_key or (earlier := await self._earlier_rollback(name, write, timeout_s)) is None:
                raise
            return earlier

    async def _earlier_rollback(self, name: str, write: KeyedWrite, timeout_s: float | None) -> Transacted | None:
        parts = []
        for member in (await self.get_checkpoint(name, timeout_s=timeout_s)).members:
            ref = common_pb2.AgentRef(namespace=self._namespace, agent=member.agent, branch=member.branch)
            with suppress(NotFound):
                if done := await write.find_after(partial(self._log, ref, timeout_s), member.seq):
                    at = done.first_seq, done.seq, done.hash, done.time_unix_ms, done.revision
                    parts.append(PartAppended(member.agent, member.branch, *at))
        parts.sort(key=lambda part: part.revision.position)
        return Transacted(tuple(parts), parts[-1].revision, replayed=True) if parts else None

    async def _log(
        self, ref: common_pb2.AgentRef, timeout_s: float | None, after_seq: int
    ) -> AsyncGenerator[DecidedMutation]:
        options = self._calls.session.read_options(Consistency.LINEARIZABLE)
        request = state_pb2.ListMutationsRequest(agent=ref, after_seq=after_seq, limit=_PAGE, options=options)
        while True:
            page = await self._calls.read(
                lambda node: node.state.ListMutations,
                request,
                consistency=Consistency.LINEARIZABLE,
                timeout_s=timeout_s,
            )
            for message in page.mutations:
                yield convert.decided_mutation(message)
            if not (page.more and page.mutations):
                return
            request.after_seq = page.mutations[-1].seq

    async def _roll_back(
        self, name: str, epochs: Mapping[str, int], write: KeyedWrite, timeout_s: float | None
    ) -> Transacted | None:
        states = [
            state
            async for state in self.states(
                name, changed_only=True, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s
            )
        ]
        for state in states:
            if state.is_gone:
                gone = state.member.agent
                raise NotFound(
                    f"agent {gone!r} was deleted or recreated since the team checkpoint", metadata={"agent": gone}
                )
        if not states:
            return None
        cut = await self.get_checkpoint(name, timeout_s=timeout_s)
        transaction = TeamTransaction(
            self._calls, namespace=self._namespace, actor=self._actor, idempotency_key=write.key, timeout_s=timeout_s
        )
        schemas = await StateSchemas.load(self._calls, self._namespace, timeout_s)
        if schemas.versions:
            states = [await self._upcast(state, schemas, timeout_s) for state in states]
        try:
            async with transaction:
                _rollback_parts(transaction, cut, states, epochs, write.id)
        except Invalid as error:
            if error.reason is not Reason.TOO_LARGE:
                raise
            text = (
                f"{error.message}: the states are too large for one transaction; fork the team at the "
                "checkpoint instead"
            )
            raise Invalid(text, reason=error.reason, metadata=error.metadata) from error
        return transaction.result

    async def fork(
        self, name: str, branch: str, *, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> tuple[ForkedEvent, ...]:
        """Create a branch of each agent at a checkpoint, all or none. Agents that were deleted since are left out.

        Raises:
            NotFound: there is no such checkpoint.
            AlreadyExists: an agent has a branch of that name.
            Invalid: the checkpoint was made from a list of agents: fork each of them.
        """
        check_text(branch=branch)
        cut = await self.get_checkpoint(name, timeout_s=timeout_s)
        if cut.prefix is None:
            raise Invalid(
                f"team checkpoint {name!r} was made from a list of agents: fork each of them",
                metadata={"checkpoint": name},
            )
        request = branch_pb2.ForkTeamRequest(
            namespace=self._namespace,
            prefix=cut.prefix,
            source_branch=cut.branch,
            branch=branch,
            idempotency_key=self._calls.key(idempotency_key),
            actor=self._actor,
        )
        return await fork_team(self._calls, request, cut.revision, timeout_s)

    async def delete(
        self, *, all_agents: bool = False, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> int:
        """Delete all agents with the prefix, each as `Agent.delete` does, and return their number.

        Up to 1,000 agents with 200,000 mutations are deleted atomically. More are deleted in batches of that size, in
        the order of their names. After an error the earlier batches stay deleted: call it again. Agents that are
        created meanwhile may stay. Team checkpoints stay too.

        Example:
            count = await client.team("user-17/").delete()

        Args:
            all_agents: allow the empty prefix, which deletes all agents of the namespace.
            timeout_s: limits each batch.

        Raises:
            StaleOwner: an agent has a lease; the metadata name it.
            Invalid: the prefix is empty; or the team is on a branch.
        """
        if self._branch != MAIN:
            raise Invalid(
                f"this team is on branch {self._branch!r}, but agents are deleted with all their branches",
                metadata={"field": "branch"},
            )
        request = team_pb2.DeleteTeamRequest(
            namespace=self._namespace,
            prefix=self._prefix,
            all_agents=all_agents,
            owner=owner_of(self._prefix),
            idempotency_key=self._calls.key(idempotency_key),
            actor=self._actor,
        )
        return await delete_team(self._calls, request, timeout_s)

    async def _upcast(self, state: TeamState, schemas: StateSchemas, timeout_s: float | None) -> TeamState:
        """Migrate the state to this program's schema version.

        Raises:
            Conflict: `STATE_VERSION`, this program has no upcaster, and the agent's present version needs one.
        """
        member = state.member
        chain = self._calls.versions.known.of_agent(member.agent)
        ref = common_pb2.AgentRef(namespace=self._namespace, agent=member.agent, branch=member.branch)
        migrator = StateMigrator(self._calls, ref, actor=self._actor, epoch=0)
        if chain is not None:
            return replace(state, state_json=await migrator.upcast(chain, state.state_json, member.seq, timeout_s))
        present = await migrator.version_at(None, timeout_s)
        if present > 1:
            schemas.check_compatible(member.agent, await migrator.version_at(member.seq, timeout_s), present)
        return state

    async def _checkpoints(self, consistency: Consistency, timeout_s: float | None) -> AsyncGenerator[TeamCheckpoint]:
        request = team_pb2.ListTeamCheckpointsRequest(namespace=self._namespace, limit=_PAGE)
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.teams.ListTeamCheckpoints, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.checkpoints:
                yield team_checkpoint(message)
            if not (page.more and page.checkpoints):
                return
            request.after_revision = page.checkpoints[-1].revision.position

    async def _states(
        self, name: str, changed_only: bool, consistency: Consistency, timeout_s: float | None
    ) -> AsyncGenerator[TeamState]:
        check_text(checkpoint=name)
        request = team_pb2.ReadTeamRequest(namespace=self._namespace, name=name, changed_only=changed_only, limit=_PAGE)
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.teams.ReadTeam, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.states:
                member = message.member
                if member.agent.agent.startswith(QUESTIONS):
                    continue  # it has its own life: answered since, or ended with its run
                if not message.is_gone:
                    self._calls.observing.record_read(member.agent.agent, member.agent.branch, member.seq, member.hash)
                yield team_state(message)
            if not page.more or page.looked_at <= request.after:
                return
            request.after = page.looked_at


def _rollback_parts(
    transaction: TeamTransaction,
    cut: TeamCheckpoint,
    states: Sequence[TeamState],
    epochs: Mapping[str, int],
    mark: bytes,
) -> None:
    """Replace the states of changed agents, and require that the others have not changed."""
    changed = {(state.member.agent, state.member.branch) for state in states}
    for member in cut.members:
        if (member.agent, member.branch) not in changed and not member.agent.startswith(QUESTIONS):
            transaction.agent(member.agent, branch=member.branch, expected_seq=member.seq)
    for state in states:
        member = state.member
        replaced = Operation(OperationKind.REPLACE, "", state.state_json)
        gone = SeqRange(member.seq + 1, state.head_seq)
        transaction.agent(
            member.agent, branch=member.branch, expected_seq=state.head_seq, epoch=epochs.get(member.agent, 0)
        ).add(replace(Mutation.of(replaced, cause=f"rollback:{cut.name}"), takes_back=gone, id=mark))
