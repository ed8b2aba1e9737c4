"""The calls of an outbox to the nodes, for its agent's log or a branch of it.

- An attempt is an encoded request, stored before it is sent, so that exactly the same bytes can be sent again.
- Each attempt states where the log must end. If it was committed, it is therefore at a known seq, and is found there by
  the id of its first mutation, even after its idempotency key was forgotten.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Container, Mapping, Sequence
from contextlib import aclosing
from typing import Any, NamedTuple, Protocol, Self

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.for_run import for_run
from tallystick._model import convert
from tallystick._model.causality import Observed, observed
from tallystick._model.listings import BranchInfo, LeaseInfo
from tallystick._model.log import Consistency, DecidedMutation, Mutation, Revision, Snapshot
from tallystick.errors import Compacted, Conflict, Invalid, NotFound, Reason, TallystickError
from tallystick.history.agent_like import AgentLike
from tallystick.leases.write_epoch import NO_LEASE
from tallystick.schemas.compatible_versions import StateSchemas
from tallystick.schemas.migration_results import MigrationResult
from tallystick.schemas.upcasters import UpcasterChain
from tallystick.schemas.version_cache import newer
from tallystick.v1 import common_pb2, state_pb2


class LogChanges(NamedTuple):
    """Mutations that were appended after a seq.

    Attributes:
        seq: seq of the last one.
        first: revision of the first one.
        found: seqs of those that were looked for, by id.
        changes_state: whether one of them has operations. Steps and events have none.
    """

    seq: int
    first: Revision
    found: Mapping[bytes, int]
    changes_state: bool


class _Agent(AgentLike, Protocol):
    async def describe_lease(self, *, consistency: Consistency, timeout_s: float | None) -> LeaseInfo: ...
    async def migrate(self, *, timeout_s: float | None) -> MigrationResult | None: ...
    async def fork(
        self, branch: str, *, at: int, exist_ok: bool, idempotency_key: str, timeout_s: float | None
    ) -> Self: ...
    def branches(self, *, consistency: Consistency, timeout_s: float | None) -> AsyncGenerator[BranchInfo]: ...


class LogClient:
    """Sends the appends of an outbox to one log.

    Args:
        epoch: returns the lease epoch for writes, or raises `StaleOwner` if the lease was lost.
        on_fork: returns the client of a branch's log.
    """

    def __init__(
        self,
        agent: _Agent,
        calls: ClientCalls,
        ref: common_pb2.AgentRef,
        actor: str,
        epoch: Callable[[], int],
        on_fork: Callable[[Any], LogClient],
    ) -> None:
        self.agent = agent
        self.runtime = calls.runtime
        self.store_keys = calls.store_keys
        self._calls = calls
        self._ref = ref
        self._actor = actor
        self._epoch = epoch
        self._on_fork = on_fork

    @property
    def owner(self) -> str:
        """The namespace, agent and branch of the log, in one string."""
        return "/".join((self.agent.namespace, self.agent.name, self.agent.branch))

    def observed(self) -> Observed | None:
        """Return the reads that a new mutation must carry, whenever it is sent. Each read is returned once."""
        log = (self.agent.name, self.agent.branch)
        news = self._calls.observing.news(*log)
        self._calls.observing.record_carried(*log, news)
        return observed(news.message) if news is not None else None

    @property
    def chain(self) -> UpcasterChain | None:
        """The schema version of the state that this program supports, and its upcasters; None if it has none."""
        return self._calls.versions.known.of_agent(self.agent.name)

    def stamped(self, mutations: Sequence[Mutation]) -> Sequence[Mutation]:
        """Add the schema versions of this program to mutations, which may be sent by a newer one, and redact them."""
        return self._calls.outgoing(self.agent.name, mutations)

    def message(self, mutations: Sequence[Mutation], key: str, expected_seq: int) -> bytes:
        """Encode a new attempt.

        Raises:
            StaleOwner: the lease was lost.
        """
        return state_pb2.AppendRequest(
            agent=self._ref,
            mutations=map(convert.mutation_message, self.stamped(mutations)),
            idempotency_key=key,
            expected_seq=expected_seq,
            epoch=self._epoch(),
            actor=self._actor,
        ).SerializeToString()

    async def send(self, attempt: bytes, timeout_s: float | None) -> int:
        """Send an attempt, with retries, and return the seq of its last mutation.

        Raises:
            Refused: this request was refused, but an earlier one with the same attempt may have been applied: see
                `find`.
            Unavailable, Undecided: send it again.
        """
        request = state_pb2.AppendRequest.FromString(attempt)
        request.for_run = for_run(self._calls, self._ref.namespace)
        answer = await self._calls.write(
            lambda node: node.state.Append, request, key=request.idempotency_key, timeout_s=timeout_s
        )
        self._calls.session.saw(answer.revision)
        return answer.last_seq

    async def find(self, attempt: bytes, timeout_s: float | None) -> int:
        """Return the seq of an attempt's last mutation in the log; 0 if the attempt was not committed.

        Raises:
            Compacted: retention has removed that part of the log, so it is unknown.
        """
        request = state_pb2.AppendRequest.FromString(attempt)
        wanted = request.mutations[0].id
        async with aclosing(self._log(request.expected_seq, timeout_s)) as log:
            try:
                first = await anext(log, None)
            except NotFound:  # the agent was deleted with its log
                return 0
        if first is not None and first.seq > request.expected_seq + 1:
            raise Compacted(f"the mutations after seq {request.expected_seq} were removed by retention")
        if first is None or not wanted or first.mutation.id != wanted:
            return 0
        return first.seq + len(request.mutations) - 1

    async def changes_since(self, after_seq: int, ids: Container[bytes], timeout_s: float | None) -> LogChanges | None:
        """Return what the mutations after a seq did; None if there are none, or if they are not known any more.

        Args:
            ids: ids of mutations to look for.
        """
        seq, changes_state, found = after_seq, False, dict[bytes, int]()
        revision: Revision | None = None
        async with aclosing(self._log(after_seq, timeout_s)) as log:
            try:
                async for each in log:
                    if each.seq != seq + 1:
                        return None
                    seq, revision = each.seq, revision or each.revision
                    changes_state = changes_state or bool(each.operations)
                    if each.mutation.id in ids:
                        found[each.mutation.id] = seq
            except NotFound, Compacted:  # the agent was deleted with its log, or retention removed this part
                return None
        return LogChanges(seq, revision, found, changes_state=changes_state) if revision is not None else None

    async def seqs_of(self, ids: Container[bytes], after_seq: int, timeout_s: float | None) -> dict[bytes, int]:
        """Return the seqs of the mutations with these ids, as far as the log has them after a seq."""
        try:
            async with aclosing(self._log(after_seq, timeout_s)) as log:
                return {each.mutation.id: each.seq async for each in log if each.mutation.id in ids}
        except NotFound:  # the agent was deleted with its log
            return {}
        except Compacted:  # seq 0 stands for the oldest mutation that retention has kept
            return await self.seqs_of(ids, 0, timeout_s) if after_seq else {}

    async def is_own(self, changes: LogChanges, timeout_s: float | None) -> bool:
        """Return whether these mutations were written under the lease that this program holds now."""
        epoch = self._epoch()
        if epoch == NO_LEASE:
            return False
        lease = await self.agent.describe_lease(consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        return lease.epoch == epoch and lease.revision.position < changes.first.position

    async def head(self, timeout_s: float | None) -> Snapshot:
        """Return the current state, migrated to this program's schema version; an empty one for a new agent.

        Raises:
            Conflict: `STATE_VERSION`, the state has a newer version than this program supports.
        """
        await self._migrate(timeout_s)
        head = await self.agent.rehydrate(tail=0, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        chain = self.chain
        if chain is not None and head.state_version > chain.version:
            raise newer(chain, head.state_version)
        if chain is not None and head.state_version == chain.version:
            self._calls.versions.mark_current((self.agent.name, self.agent.branch), chain.version)
        return head

    async def migrated_end(self, seq: int, timeout_s: float | None) -> int:
        """Migrate the state to this program's schema version. Return the end of the log for the next append.

        It is `seq` unless the log ended there and was migrated now.

        Raises:
            Conflict: other clients kept appending.
            NotFound: `SCHEMA_NOT_FOUND`, the version is not registered.
            Invalid: an upcaster is missing; `SCHEMA_VIOLATION`, the migrated state is not valid.
        """
        versions, log = self._calls.versions, (self.agent.name, self.agent.branch)
        if self.chain is None or versions.is_current(log):
            return seq
        done = await self._migrate(timeout_s)
        if done is not None and done.to_version == self.chain.version:
            versions.mark_current(log, done.to_version)
        return done.seq if done is not None and done.before_seq == seq else seq

    async def version_at(self, seq: int, timeout_s: float | None) -> int | None:
        """Return the schema version of the state at a seq; None if that is not known any more."""
        try:
            return (await self._read_version(seq, timeout_s)).state_version
        except Compacted as gone:  # versions only rise, and 1 is the first
            oldest = await self._read_version(int(gone.metadata["oldest_seq"]), timeout_s)
            return oldest.state_version if oldest.state_version <= 1 else None
        except NotFound:
            return None

    async def check_compatible(self, older: int | None, head: Snapshot, timeout_s: float | None) -> None:
        """Check that entries of a schema version can be merged with the state at the head of the log.

        Args:
            older: the version of the entries; None: unknown.

        Raises:
            Conflict: `STATE_VERSION`, they need an upcaster, which this program does not have.
        """
        newer_version = head.given_version
        if older is None and newer_version > 1:
            raise Conflict(
                f"the schema version of the stored entries is unknown, and the state has version {newer_version} now",
                reason=Reason.STATE_VERSION,
            )
        if self.chain is None and newer_version > max(older or 0, 1):
            schemas = await StateSchemas.load(self._calls, self.agent.namespace, timeout_s)
            schemas.check_compatible(self.agent.name, older or 0, newer_version)

    async def _migrate(self, timeout_s: float | None) -> MigrationResult | None:
        try:
            return await self.agent.migrate(timeout_s=timeout_s)
        except TallystickError:
            raise
        except Exception as error:  # of an upcaster: it must not end the background task of the outbox
            text = f"the stored state cannot be migrated: {type(error).__name__}: {error}"
            raise Invalid(text, reason=Reason.STATE_VERSION) from error

    async def _read_version(self, seq: int, timeout_s: float | None) -> Snapshot:
        return await self.agent.read(seq=seq, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)

    def _log(self, after_seq: int, timeout_s: float | None) -> AsyncGenerator[DecidedMutation]:
        return self.agent.log(after_seq=after_seq, consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)

    async def fork(self, branch: str, seq: int, timeout_s: float | None) -> LogClient:
        """Fork the log after a mutation and return the branch's client. Repeated calls return the same branch.

        Raises:
            NotFound: the agent or the mutation does not exist.
        """
        forked = await self.agent.fork(branch, at=seq, exist_ok=True, idempotency_key=branch, timeout_s=timeout_s)
        return self._on_fork(forked)

    def on_branch(self, branch: str) -> LogClient:
        """Return the client of a branch that exists."""
        return self._on_fork(self.agent.on_branch(branch))

    async def branches(self, prefix: str, from_seq: int, timeout_s: float | None) -> Sequence[BranchInfo]:
        """Return the branches whose names have a prefix and that were forked at a seq or later."""
        found = self.agent.branches(consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
        async with aclosing(found) as branches:
            try:
                return [each async for each in branches if each.name.startswith(prefix) and each.fork_seq >= from_seq]
            except NotFound:  # the agent does not exist yet, or was deleted
                return ()


__all__ = ["NO_LEASE", "LogClient"]
