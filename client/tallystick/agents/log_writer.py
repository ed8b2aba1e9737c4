"""Writes to an agent's log: mutations, checkpoints, steps and turns, and the lease that protects them.

- A write gets its idempotency key once, before its first attempt; retries use the same key and have one effect.
- Under a lease, each write carries the lease's epoch; a write refused as stale ends the lease in this client
  (`leases/write_epoch.py`).
- Each write raises the session to its own revision, so that later session reads see it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from functools import cached_property, partial
from typing import TypeVar

from tallystick._model import convert
from tallystick._model.json import JSON, JSONLike, ObjectLike, check_text, decode
from tallystick._model.listings import LeaseInfo
from tallystick._model.log import MAIN, Appended, Checkpoint, Consistency, Mutation, Operation, Revision
from tallystick._rpc.calls import AnswerT, Calls, Method
from tallystick._rpc.repeating import if_undecided
from tallystick.agents.append_stream import DEFAULT_WINDOW, AppendStream
from tallystick.agents.checkpoint_requests import checkpoint_request, separate_checkpoint
from tallystick.agents.log_reader import LogReader
from tallystick.errors import AlreadyExists, Invalid, Reason, Refused
from tallystick.leases.lease import DEFAULT_TTL_S, DEFAULT_WAIT_S, Lease
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.runs.scope import record_use
from tallystick.schemas.migration_results import Brought
from tallystick.schemas.state_migrator import StateMigrator
from tallystick.steps.arguments import StepArguments
from tallystick.steps.change import StepChange, StepOperations
from tallystick.steps.large_results import looks_like_reference
from tallystick.steps.requests import StepRequests
from tallystick.steps.run_step import Effect, OnAmbiguous, OnFailed, StepPolicy, run_step
from tallystick.steps.steps import Steps
from tallystick.steps.turn import OnOpen, Turn
from tallystick.v1 import branch_pb2, erasure_pb2, lease_pb2, retention_pb2, state_pb2

WriteT = TypeVar(
    "WriteT",
    state_pb2.AppendRequest,
    state_pb2.CheckpointRequest,
    state_pb2.DeleteAgentRequest,
    branch_pb2.DeleteBranchRequest,
    retention_pb2.DeleteCheckpointsRequest,
    erasure_pb2.EraseAgentRequest,
)


class LogWriter(LogReader):
    """One branch of an agent, with methods to write to it.

    Args:
        actor: name of the writer, stored with each mutation.
    """

    def __init__(
        self, calls: Calls, *, namespace: str, name: str, actor: str, consistency: Consistency, branch: str = MAIN
    ) -> None:
        super().__init__(calls, namespace=namespace, name=name, consistency=consistency, branch=branch)
        self._actor = actor
        self._fence = WriteEpoch()

    # Parts are made at their first use: programs make an object for each call, and only the garbage collector frees
    # one that its parts refer to.

    @cached_property
    def _writer(self) -> StepRequests:
        return StepRequests(self._calls, self._ref, self._fence, self._actor)

    @cached_property
    def _steps(self) -> Steps:
        return Steps(self._writer, self._consistency, self._migrate_for)

    @cached_property
    def _arguments(self) -> StepArguments:
        return StepArguments(partial(self._calls.redacted, self.name))

    @property
    def epoch(self) -> int:
        """The epoch of the lease that writes of this object carry now; 0: none.

        Raises:
            StaleOwner: the lease was lost.
        """
        return self._fence.epoch

    @property
    def steps(self) -> Steps:
        """The agent's steps: begin, complete, fail, list and load them one by one. `step` does a whole step."""
        return self._steps

    async def append(
        self,
        *operations: Operation,
        cause: str = "",
        trace_id: str = "",
        schema_version: int = 0,
        checkpoint: str | None = None,
        metadata: ObjectLike | None = None,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Append one mutation with these operations to the log. The first append creates the agent.

        Example:
            await agent.append(ops.set("/next_batch", 2), ops.append("/done", 1), cause="tool:copy#17")
            await agent.append(ops.append("/done", 2), checkpoint="batch-2", metadata={"rows": 500})

        Args:
            operations: applied in order, all or none.
            cause: the reason for the mutation, for the record.
            checkpoint: create a checkpoint of this name after the mutation: both or none. While a cluster is being
                upgraded from version 1, the checkpoint is created by a second request.
            metadata: a JSON object, for the checkpoint.
            expected_seq: refuse unless the log ends here (0: unless it is empty).
            idempotency_key: at most 64 bytes; made by the client if None.

        Raises:
            AlreadyExists: a checkpoint has this name.
            Conflict: the log ends elsewhere.
            Invalid: an operation does not fit the state, or a limit is exceeded.
        """
        mutation = Mutation.of(*operations, cause=cause, trace_id=trace_id, schema_version=schema_version)
        return await self.append_many(
            (mutation,),
            checkpoint=checkpoint,
            metadata=metadata,
            expected_seq=expected_seq,
            idempotency_key=idempotency_key,
            timeout_s=timeout_s,
        )

    async def append_many(
        self,
        mutations: Sequence[Mutation],
        *,
        checkpoint: str | None = None,
        metadata: ObjectLike | None = None,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Append several mutations next to each other in the log, all or none, with a checkpoint if that has a name.

        If this program has a schema for the state, the mutations carry its version. A state of an older version is
        migrated first, by a mutation of its own.

        Raises:
            AlreadyExists: a checkpoint has this name.
            Conflict: the log does not end at `expected_seq`; `STATE_VERSION`, the state has a newer version than this
                program supports.
            Invalid: an operation does not fit the state, or a limit is exceeded; `SCHEMA_VIOLATION`.
        """
        if metadata is not None and checkpoint is None:
            raise Invalid("metadata belong to a checkpoint: give it a name", metadata={"field": "metadata"})
        versions, log = self._calls.versions, (self.name, self.branch)
        if idempotency_key is None:
            record_use(self.namespace, *log)
        chain = versions.to_check(self.name, mutations)
        if chain is not None:
            expected_seq = await self._migrator().ready(
                chain, expected_seq, timeout_s, may_be_decided=idempotency_key is not None
            )
        mutations = self._calls.outgoing(self.name, mutations)
        request = state_pb2.AppendRequest(
            agent=self._ref,
            idempotency_key=self._calls.key(idempotency_key) if idempotency_key else self._calls.ascending_key(),
            expected_seq=expected_seq,
            epoch=self._fence.epoch,
            actor=self._actor,
        )
        convert.add_mutations(request, mutations)
        if checkpoint is not None:
            read = self._calls.observing.record(*log)
            request.checkpoint.CopyFrom(checkpoint_request(checkpoint, metadata, read))
        observing = self._calls.observing
        news = observing.carry(*log, request.mutations)
        try:
            answer = await self._write(lambda node: node.state.Append, request, timeout_s)
        except Refused:
            versions.invalidate(log)
            raise
        if not answer.replayed:
            observing.record_carried(*log, news)
        observing.record_write(*log, answer.first_seq, answer.last_seq, answer.hash)
        self._calls.session.saw(answer.revision)
        if chain is not None:
            versions.mark_current(log, chain.version)
        if checkpoint is not None:
            await self._confirm_checkpoint(request, answer, timeout_s)
        return convert.appended(answer)

    async def _confirm_checkpoint(
        self, request: state_pb2.AppendRequest, answer: state_pb2.AppendResponse, timeout_s: float | None
    ) -> None:
        """Create the checkpoint of an append unless the node did, as it does once all nodes know such appends."""
        if not answer.HasField("checkpoint"):
            made = await self._write(lambda node: node.state.Checkpoint, separate_checkpoint(request), timeout_s)
            answer.checkpoint.CopyFrom(made.checkpoint)
        self._calls.session.saw(answer.checkpoint.revision)

    async def migrate(self, *, timeout_s: float | None = None) -> Brought | None:
        """Migrate the stored state to the schema version of this program, as its next write would do.

        Returns:
            The result of the migration; None if the agent does not exist, or the program has no schema for its state.

        Raises:
            Conflict: other writers kept appending.
            NotFound: `SCHEMA_NOT_FOUND`, that version is not registered.
            Invalid: an upcaster is missing; `SCHEMA_VIOLATION`, the migrated state is not valid.
        """
        chain = self._calls.versions.known.of_agent(self.name)
        if chain is None:
            return None
        await self._migrator().check_registered(chain, timeout_s)
        with if_undecided():
            return await self._migrator().bring(chain, chain.version, timeout_s)

    async def record(
        self,
        kind: str,
        payload: JSONLike = None,
        *,
        cause: str = "",
        trace_id: str = "",
        schema_version: int = 0,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Append a custom event, for example `record("tool_result", {...})`. It does not change the state.

        Raises:
            Conflict: the log does not end at `expected_seq`.
            Invalid: the kind is empty or `state`, or the payload is not JSON.
        """
        mutation = Mutation.event(kind, payload, cause=cause, trace_id=trace_id, schema_version=schema_version)
        return await self.append_many(
            (mutation,), expected_seq=expected_seq, idempotency_key=idempotency_key, timeout_s=timeout_s
        )

    def stream(self, *, window: int = DEFAULT_WINDOW, timeout_s: float | None = None) -> AppendStream:
        """Open a pipeline of appends, for high throughput: `async with agent.stream() as stream: ...`.

        Args:
            window: maximum number of unanswered appends.
            timeout_s: the stream fails when no answer arrives for this long.
        """
        return AppendStream(self._calls, self._ref, self._fence, actor=self._actor, window=window, timeout_s=timeout_s)

    async def checkpoint(
        self,
        name: str,
        *,
        step: int = 0,
        metadata: ObjectLike | None = None,
        pending_calls: Sequence[JSONLike] = (),
        expected_seq: int | None = None,
        exist_ok: bool = False,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Checkpoint:
        """Create a named checkpoint at the end of the log. The state is not copied.

        Args:
            step: a counter of the caller's own.
            metadata: a JSON object.
            pending_calls: calls that have started and not returned yet.
            exist_ok: if a checkpoint of this name exists, return it, wherever it is.

        Raises:
            AlreadyExists: a checkpoint at another point has this name.
            NotFound: the agent does not exist.
            Conflict: the log does not end at `expected_seq`.
        """
        read = self._calls.observing.record(self.name, self.branch)
        request = checkpoint_request(name, metadata, read, step=step, pending_calls=pending_calls)
        request.agent.CopyFrom(self._ref)
        request.idempotency_key = self._calls.key(idempotency_key)
        if expected_seq is not None:
            request.expected_seq = expected_seq
        request.epoch, request.actor = self._fence.epoch, self._actor
        try:
            answer = await self._write(lambda node: node.state.Checkpoint, request, timeout_s)
        except AlreadyExists as error:
            if not exist_ok or error.reason is not Reason.CHECKPOINT_EXISTS:
                raise
            return await self.get_checkpoint(name, timeout_s=timeout_s)
        self._calls.session.saw(answer.checkpoint.revision)
        return convert.checkpoint(answer.checkpoint)

    async def step(
        self,
        name: str,
        effect: Effect,
        *args: object,
        on_ambiguous: OnAmbiguous = "raise",
        on_failed: OnFailed = "raise",
        change: StepOperations | None = None,
        schema_version: int = 0,
        expected_seq: int | None = None,
        cause: str = "",
        timeout_s: float | None = None,
    ) -> JSON:
        """Run a side effect once. Its start is logged before it runs, and its result afterwards.

        When a restarted program calls its steps again, a completed step returns its recorded result without running.
        The outcome of a step that was started and has no result is unknown; `on_ambiguous` says what to do then. An
        exception of the effect is recorded and raised. Steps may run concurrently.

        Example:
            rows = await agent.step("copy-2", copy_batch, 2)

        Args:
            name: unique among the agent's steps.
            effect: called with `args`; may be a coroutine function. If it has a parameter `effect_key`, it gets a key
                that is the same for all attempts: pass it to the service that is called. The result is JSON of at most
                64 MiB, and is returned as it is read back from the log; above 256 KiB it is stored as a payload.
            on_ambiguous: for a step whose outcome is unknown: `"raise"`; `"retry"` (if the effect may happen twice);
                `"fail"` (record it as failed, and raise); or a function that gets the `Step`, checks, and returns
                `Happened(result)`, or None if the effect did not happen, which runs it again.
            on_failed: for a step that failed before: `"raise"` or `"retry"`.
            change: operations on the state, or a function that returns them for the result. They are applied in the
                entry that completes the step, so once. If they are refused, the result is stored all the same, and the
                refusal is raised; the next call tries the change again, as that call gives it, without the effect.
            schema_version, expected_seq: conditions of the change, as for `append` before this call.
            timeout_s: time limit of each call to the nodes; the effect itself has none.

        A second call of a step that runs in the same client waits for the first. While a plain function runs, the
        event loop is blocked; the agent's lease is renewed meanwhile. It is also renewed, with a warning, if a
        coroutine function blocks the loop.

        Raises:
            Conflict: `STEP_AMBIGUOUS` or `STEP_FAILED`, if the arguments say `"raise"`.
            Invalid: the effect happened, but its result is not JSON or too large; see `ResultNotStored` in the guide.
            Refused: the change was refused. The step is completed.
            StaleOwner: another client holds the lease.
        """
        loaded = self._steps.loaded(name)
        if loaded is not None:
            self._arguments.check(name, args, stacklevel=2)
            if looks_like_reference(loaded):
                loaded = await self._steps.whole(loaded, timeout_s=timeout_s)
            result = decode(loaded)
            return result if self._calls.guard is None else await self._steps.results.restored(result, timeout_s)
        if name in self._steps.retries:
            self._steps.retries.remove(name)
            on_failed = "retry"
        wanted = None if change is None else StepChange(change, schema_version, expected_seq)
        background, block = self._calls.background, self._fence.renewed_while_blocked
        rules = StepPolicy(on_ambiguous, on_failed, cause, timeout_s, background, self.name, wanted, block)
        key = (self._ref.namespace, self.name, self.branch, name)
        async with self._calls.running_steps.hold(key):
            with self._fence.renewed_in_step(name):
                result, has_run = await run_step(self._steps, name, effect, args, rules)
        if has_run:
            self._arguments.record(name, args)
        else:
            self._arguments.check(name, args, stacklevel=2)
        return await self._steps.results.restored(result, timeout_s)

    def turn(
        self, *, note: JSONLike = None, on_open: OnOpen = "raise", cause: str = "", timeout_s: float | None = None
    ) -> Turn:
        """Group the writes of one round of work: `async with agent.turn(): ...`. An agent has one open turn at most.

        Leaving the block ends the turn; an exception, or the death of the program, leaves it open.
        `rehydrate(at_turn=True)` returns the state at the end of the last completed turn, and the later mutations
        beside it.

        Args:
            note: a JSON value for the record.
            on_open: if an earlier turn is still open: `"raise"`, `"resume"` (continue it) or `"abandon"` (leave it
                incomplete and begin another).

        Raises, when the block is entered:
            Conflict: `TURN_CONFLICT`, another turn is open; the metadata have the seq of its first mutation.
            StaleOwner: another client holds the lease.
        """
        return Turn(self._writer, note=note, on_open=on_open, cause=cause, timeout_s=timeout_s)

    def lease(
        self, *, ttl_s: float = DEFAULT_TTL_S, wait_s: float = DEFAULT_WAIT_S, holder: str | None = None
    ) -> Lease:
        """Acquire the exclusive right to write this agent's log: `async with agent.lease(ttl_s=10) as lease: ...`.

        Entering the block acquires the lease, which is renewed in the background and released at the end. Within the
        block all writes of this object, streams included, carry the lease's epoch; writes of others are refused as
        `StaleOwner`. The agent need not exist yet. Reads need no lease.

        A task that is cancelled, even while it enters or leaves the block, does not keep the lease.

        Args:
            ttl_s: how long the lease lasts without a renewal, 1 to 3600 s; choose more than the longest pause of the
                program.
            wait_s: how long to wait while another client holds the lease; 0: not at all.
            holder: a name that no other holder uses at the same time; made by the client if None.

        Raises, when the block is entered:
            Conflict: `LEASE_HELD`, another client held it all the time; the metadata have its holder name.
            QuotaExceeded: too many leases are held in the cluster.
            Unavailable: no majority answers.
            Undecided: the lease may have been acquired; then it expires after `ttl_s`.
        """
        check_text(holder=holder or "")
        return Lease(
            self._calls,
            self._ref,
            self._fence,
            actor=self._actor,
            holder=holder or f"{self._actor or 'client'}#{self._calls.outside.new_key()[:16]}",
            ttl_s=ttl_s,
            wait_s=wait_s,
        )

    async def describe_lease(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> LeaseInfo:
        """Return the agent's lease, with its holder; `epoch` is 0 if there never was one."""
        consistency = consistency or self._consistency
        request = lease_pb2.DescribeLeaseRequest(agent=self._ref, options=self._calls.session.read_options(consistency))
        answer = await self._calls.read(
            lambda node: node.leases.DescribeLease, request, consistency=consistency, timeout_s=timeout_s
        )
        return convert.lease_info(answer.lease)

    async def pin(self, checkpoint: str, *, timeout_s: float | None = None) -> Revision:
        """Keep a checkpoint and its state permanently, even when retention removes the mutations around it.

        Raises:
            NotFound: there is no checkpoint of that name.
            Compacted: retention has already removed its state.
        """
        return await self._pin(checkpoint, timeout_s, is_pinned=True)

    async def unpin(self, checkpoint: str, *, timeout_s: float | None = None) -> Revision:
        """Unpin a checkpoint, so that retention may remove it.

        Raises:
            NotFound: there is no checkpoint of that name.
        """
        return await self._pin(checkpoint, timeout_s, is_pinned=False)

    async def _pin(self, checkpoint: str, timeout_s: float | None, *, is_pinned: bool) -> Revision:
        check_text(checkpoint=checkpoint)
        request = retention_pb2.PinCheckpointRequest(
            agent=self._ref, name=checkpoint, is_pinned=is_pinned, actor=self._actor
        )
        answer = await self._calls.write(
            lambda node: node.retention.PinCheckpoint, request, key="", timeout_s=timeout_s
        )
        self._calls.session.saw(answer.revision)
        return convert.revision(answer.revision)

    async def release_lease(self, epoch: int, *, timeout_s: float | None = None) -> LeaseInfo:
        """End a lease by its epoch, whoever holds it. Meant for operators, when the holder is known to be dead.

        Raises:
            StaleOwner: the lease of this epoch has expired, or a newer one is held.
        """
        request = lease_pb2.ReleaseLeaseRequest(agent=self._ref, epoch=epoch, actor=self._actor)
        answer = await self._calls.write(lambda node: node.leases.ReleaseLease, request, key="", timeout_s=timeout_s)
        self._calls.session.saw(answer.lease.revision)
        return convert.lease_info(answer.lease)

    async def _migrate_for(self, mutation: Mutation, expected_seq: int | None, timeout_s: float | None) -> int | None:
        """Migrate the state for the change of a step. Return the `expected_seq` after that."""
        chain = self._calls.versions.to_check(self.name, (mutation,))
        if chain is None:
            return expected_seq
        return await self._migrator().ready(chain, expected_seq, timeout_s, may_be_decided=False)

    def _migrator(self) -> StateMigrator:
        return StateMigrator(self._calls, self._ref, actor=self._actor, epoch=self._fence.epoch)

    def _write(self, method: Method[WriteT, AnswerT], request: WriteT, timeout_s: float | None) -> Awaitable[AnswerT]:
        key = request.idempotency_key
        return self._fence.send(request, lambda: self._calls.write(method, request, key=key, timeout_s=timeout_s))
