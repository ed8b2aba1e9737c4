"""A transaction that appends to and deletes several agents.

Nothing is sent before the end of its block, or after an exception.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import TracebackType
from typing import Protocol, Self

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.for_run import for_run
from tallystick._model import convert
from tallystick._model.json import check_text
from tallystick._model.log import MAIN, Mutation, Operation
from tallystick._model.owned_names import owner_of
from tallystick.causality.read_tracker import REQUEST_BYTES, NewReads
from tallystick.errors import Invalid, Refused
from tallystick.schemas.state_migrator import StateMigrator
from tallystick.teams.deletion import forget_deleted
from tallystick.teams.values import Transacted, transacted
from tallystick.v1 import common_pb2, team_pb2


class AgentLike(Protocol):
    """An agent that writes to a log: an `Agent`, blocking or not."""

    @property
    def name(self) -> str:
        """The agent's name."""

    @property
    def branch(self) -> str:
        """The branch that it writes to."""

    @property
    def epoch(self) -> int:
        """The epoch of the lease that its writes carry; 0: none."""


class TransactionPart:
    """The appends of a transaction to one agent, in the order of the calls. They are sent at the end of the block."""

    def __init__(self, ref: common_pb2.AgentRef) -> None:
        self._ref = ref
        self._mutations: list[Mutation] = []
        self._expected_seq: int | None = None
        self._epoch = 0
        self._missing_ok: bool | None = None
        """None: the agent is not deleted."""

    def append(
        self, *operations: Operation, cause: str = "", trace_id: str = "", schema_version: int = 0
    ) -> TransactionPart:
        """Add one mutation with these operations, as `Agent.append` does."""
        return self.add(Mutation.of(*operations, cause=cause, trace_id=trace_id, schema_version=schema_version))

    def record(
        self, kind: str, payload: object = None, *, cause: str = "", trace_id: str = "", schema_version: int = 0
    ) -> TransactionPart:
        """Add a custom event, as `Agent.record` does.

        Raises:
            Invalid: the kind is empty or `state`, or the payload is not JSON.
        """
        return self.add(Mutation.event(kind, payload, cause=cause, trace_id=trace_id, schema_version=schema_version))

    def add(self, mutation: Mutation) -> TransactionPart:
        """Add a mutation."""
        self._mutations.append(mutation)
        return self

    def delete(self, *, missing_ok: bool = False) -> None:
        """Delete the agent with all its branches, as `Agent.delete` does. The transaction may not append to it.

        Args:
            missing_ok: if the agent does not exist, do nothing instead of refusing the transaction as `NotFound`.

        Raises:
            Invalid: this part is on a branch.
        """
        if self._ref.branch not in {"", MAIN}:
            raise Invalid(
                f"{self._ref.branch!r} is a branch of agent {self._ref.agent!r}; a transaction deletes only agents",
                metadata={"field": "branch", "branch": self._ref.branch},
            )
        self._missing_ok = missing_ok and self._missing_ok is not False

    def deletion(self) -> team_pb2.AgentDeletion | None:
        """Return the message of the agent's deletion, or None if it is not deleted."""
        if self._missing_ok is None:
            return None
        return team_pb2.AgentDeletion(
            agent=self._ref.agent,
            expected_seq=self._expected_seq,
            epoch=self._epoch,
            missing_ok=self._missing_ok,
            owner=self._ref.owner if self._ref.HasField("owner") else None,
        )

    @property
    def is_empty(self) -> bool:
        """Whether nothing is appended."""
        return not self._mutations

    def expect(self, expected_seq: int | None, epoch: int) -> None:
        """Require that the log ends at a seq, and set the lease epoch; None and 0 add nothing.

        Raises:
            Invalid: another seq or epoch is already required.
        """
        self._expected_seq = self._both("expected_seq", self._expected_seq, expected_seq)
        self._epoch = self._both("epoch", self._epoch or None, epoch or None) or 0

    def _both(self, field: str, earlier: int | None, new: int | None) -> int | None:
        if earlier is not None and new is not None and earlier != new:
            raise Invalid(
                f"the transaction already requires {field}={earlier} of agent {self._ref.agent!r}, not {new}",
                metadata={"field": field, "agent": self._ref.agent, "branch": self._ref.branch},
            )
        return new if earlier is None else earlier

    async def make_ready(
        self, calls: ClientCalls, actor: str, timeout_s: float | None, *, may_be_decided: bool
    ) -> None:
        """Migrate the agent's state to this program's schema version, and add that version to the mutations.

        Raises:
            Conflict: `STATE_VERSION`, the state has a newer version; or the migration moved the end of the log.
        """
        chain = calls.versions.to_check(self._ref.agent, self._mutations)
        if chain is not None:
            migrator = StateMigrator(calls, self._ref, actor=actor, epoch=self._epoch)
            self._expected_seq = await migrator.ready(
                chain, self._expected_seq, timeout_s, may_be_decided=may_be_decided
            )
        self._mutations = [*calls.outgoing(self._ref.agent, self._mutations)]

    def message(self) -> team_pb2.TransactionPart:
        """Return the message of this part."""
        return team_pb2.TransactionPart(
            agent=self._ref,
            mutations=map(convert.mutation_message, self._mutations),
            expected_seq=self._expected_seq,
            epoch=self._epoch,
        )


class TeamTransaction:
    """Appends to and deletions of several agents, all or none. Created by `Client.transaction`; can be used once.

    Example:
        async with client.transaction() as team:
            team.agent("alice").append(ops.increment("/balance", -5))
            team.agent("bob").append(ops.increment("/balance", 5))
        print(team.result.revision)
    """

    def __init__(
        self, calls: ClientCalls, *, namespace: str, actor: str, idempotency_key: str | None, timeout_s: float | None
    ) -> None:
        self._calls = calls
        self._request = team_pb2.TransactRequest(
            namespace=namespace, idempotency_key=calls.key(idempotency_key), actor=actor
        )
        self._request.for_run = for_run(calls, namespace)
        self._has_callers_key = self._request.keeps_key = idempotency_key is not None
        self._timeout_s = timeout_s
        self._parts: dict[tuple[str, str], TransactionPart] = {}
        self._prefixes: set[str] = set()
        self._agents: list[AgentLike] = []
        self._is_over = False
        self._result: Transacted | None = None

    async def __aenter__(self) -> Self:
        if self._is_over:
            raise Invalid("a transaction can be used only once", metadata={"field": "transaction"})
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_over = True
        if error is None and (self._parts or self._prefixes):
            self._result = await self._send()

    def agent(
        self, agent: str | AgentLike, *, branch: str = MAIN, expected_seq: int | None = None, epoch: int = 0
    ) -> TransactionPart:
        """Return the part of one agent, which need not exist yet. Repeated calls return the same part.

        The conditions of all calls must hold.

        A part without appends or a deletion only requires that the agent's log ends at `expected_seq`.

        Args:
            agent: the agent's name; or an `Agent`, which also gives branch and lease.
            expected_seq: refuse the whole transaction unless the agent's log ends here (0: unless it is empty).
            epoch: epoch of the lease that this client holds for the agent, if `agent` is a name.

        Raises:
            Invalid: the block has ended; or an earlier call gave another `expected_seq` or epoch for this agent.
            StaleOwner: the `Agent` has lost its lease.
        """
        self._check_open()
        if isinstance(agent, str):
            check_text(agent=agent, branch=branch)
            name = agent
        else:
            name, branch, epoch = agent.name, agent.branch, agent.epoch
            self._agents.append(agent)
        ref = common_pb2.AgentRef(namespace=self._request.namespace, agent=name, branch=branch, owner=owner_of(name))
        part = self._parts.setdefault((name, branch), TransactionPart(ref))
        part.expect(expected_seq, epoch)
        return part

    def delete_prefix(self, prefix: str) -> None:
        """Delete all agents whose names start with the prefix when the transaction is committed; there may be none.

        A transaction deletes at most 1,000 agents (`QuotaExceeded`), and may not append to them. An agent under a lease
        refuses it, unless it is also deleted through its holder: `team.agent(holder).delete()`.

        Example:
            async with client.transaction() as team:
                team.agent("index").append(ops.delete("/sessions/s-17"))
                team.delete_prefix("sessions/s-17/")
            print(team.result.deleted)

        Raises:
            Invalid: the block has ended; or the prefix is empty: `client.team().delete(all_agents=True)` deletes all.
        """
        self._check_open()
        check_text(prefix=prefix)
        if not prefix:
            raise Invalid("the empty prefix matches all agents of the namespace", metadata={"field": "prefix"})
        self._prefixes.add(prefix)

    @property
    def result(self) -> Transacted:
        """The result, after the end of the block.

        Raises:
            Invalid: there is none: the block has not ended, it failed, or it was empty.
        """
        if self._result is None:
            raise Invalid("the transaction was not committed", metadata={"field": "transaction"})
        return self._result

    def _check_open(self) -> None:
        if self._is_over:
            raise Invalid("the transaction has ended", metadata={"field": "transaction"})

    async def _send(self) -> Transacted:
        request = self._request
        deletions = self._deletions()
        kept = [part for part in self._parts.values() if part.deletion() is None]
        in_order = sorted(kept, key=lambda part: part.is_empty)
        for part in in_order:
            await part.make_ready(self._calls, request.actor, self._timeout_s, may_be_decided=self._has_callers_key)
        request.parts.extend(part.message() for part in in_order)
        observing = self._calls.observing
        news: list[tuple[str, str, NewReads | None]] = []
        left_bytes = REQUEST_BYTES - request.ByteSize()
        for each in request.parts:
            attached = observing.carry(*_log(each), each.mutations, left_bytes)
            left_bytes -= attached.message.ByteSize() if attached is not None else 0
            news.append((*_log(each), attached))
        try:
            answer, deleted = await self._commit(deletions)
        except Refused:
            for each in request.parts:
                self._calls.versions.invalidate(_log(each))
            raise
        for agent, branch, carried in news if not answer.replayed else ():
            observing.record_carried(agent, branch, carried)
        for each, done in zip(request.parts, answer.parts, strict=False):
            observing.record_write(*_log(each), done.first_seq, done.last_seq, done.hash)
        self._calls.session.saw(answer.revision)
        if deleted:
            await self._forget(deleted)
        return transacted(request, answer, deleted)

    def _deletions(self) -> list[team_pb2.AgentDeletion]:
        """Return the deletions by name. Raises `Invalid`, before a state is migrated, if one of them is appended to."""
        deletions = [deletion for part in self._parts.values() if (deletion := part.deletion()) is not None]
        named, prefixes = {deletion.agent for deletion in deletions}, tuple(self._prefixes)
        for (name, _), part in self._parts.items():
            if not part.is_empty and (name in named or name.startswith(prefixes)):
                raise Invalid(
                    f"the transaction both appends to agent {name!r} and deletes it",
                    metadata={"field": "agent", "agent": name},
                )
        return deletions

    async def _commit(
        self, deletions: Sequence[team_pb2.AgentDeletion]
    ) -> tuple[team_pb2.TransactResponse, Sequence[str]]:
        """Send the request, and return the answer with the names of the deleted agents."""
        calls, key, timeout_s = self._calls, self._request.idempotency_key, self._timeout_s
        if not (deletions or self._prefixes):
            return await calls.write(lambda node: node.teams.Transact, self._request, key=key, timeout_s=timeout_s), ()
        prefixes = sorted(self._prefixes)
        request = team_pb2.TransactAndDeleteRequest(
            transaction=self._request, agents=deletions, prefixes=prefixes, owners=filter(None, map(owner_of, prefixes))
        )
        answer = await calls.write(lambda node: node.teams.TransactAndDelete, request, key=key, timeout_s=timeout_s)
        return answer.transaction, answer.deleted

    async def _forget(self, deleted: Sequence[str]) -> None:
        for agent in self._agents:
            forget = getattr(getattr(agent, "_inner", agent), "_forget_log", None)  # a blocking agent has an inner one
            if forget is not None and agent.name in deleted:
                forget()
        await forget_deleted(self._calls, self._request.namespace, deleted, self._request.actor, self._timeout_s)


def _log(part: team_pb2.TransactionPart) -> tuple[str, str]:
    return part.agent.agent, part.agent.branch or MAIN
