"""Write to an agent's log: append mutations, migrate the state, and send any write under the agent's lease.

A write gets its idempotency key once, before its first attempt, so its retries have one effect. Each write raises the
session to its own revision, so that later session reads see it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Sequence

from tallystick._client_state.calls import ClientCalls
from tallystick._connection.calls import Answer, Method
from tallystick._connection.for_run import for_run
from tallystick._connection.undecided_advice import if_undecided
from tallystick._model import convert
from tallystick._model.json import JSONLike, ObjectLike, check_text, key_text
from tallystick._model.log import (
    Appended,
    Mutation,
)
from tallystick._model.names import QUESTIONS
from tallystick._model.serialize import encode_object
from tallystick.errors import Refused
from tallystick.leases.write_epoch import WriteEpoch
from tallystick.schemas.migration_results import Brought
from tallystick.schemas.state_migrator import StateMigrator
from tallystick.v1 import branch_pb2, common_pb2, erasure_pb2, retention_pb2, state_pb2


class Writer:
    """What the writes of one `Agent` object have in common.

    Attributes:
        ref: names the log; `name` and `branch` are its agent and its branch.
        fence: gives each write the epoch of the object's lease, and ends the lease if a write is refused as stale.
        actor: name of the writer, stored with each mutation.
    """

    __slots__ = ("actor", "branch", "calls", "fence", "name", "ref")

    def __init__(
        self, calls: ClientCalls, ref: common_pb2.AgentRef, name: str, branch: str, fence: WriteEpoch, actor: str
    ) -> None:
        self.calls, self.ref, self.name, self.branch, self.fence, self.actor = calls, ref, name, branch, fence, actor

    def send[
        WriteT: (
            state_pb2.AppendRequest,
            state_pb2.CheckpointRequest,
            state_pb2.DeleteAgentRequest,
            branch_pb2.DeleteBranchRequest,
            retention_pb2.DeleteCheckpointsRequest,
            erasure_pb2.EraseAgentRequest,
        ),
        AnswerT: Answer,
    ](self, method: Method[WriteT, AnswerT], request: WriteT, timeout_s: float | None) -> Awaitable[AnswerT]:
        """Send a write that has its key and its epoch. Raises as `Calls.write`."""
        key = request.idempotency_key
        return self.fence.send(request, lambda: self.calls.write(method, request, key=key, timeout_s=timeout_s))

    def migrator(self) -> StateMigrator:
        """Return a migrator of the state that writes with the present epoch."""
        return StateMigrator(self.calls, self.ref, actor=self.actor, epoch=self.fence.epoch)


async def append(
    writer: Writer,
    mutations: Sequence[Mutation],
    checkpoint: str | None,
    metadata: ObjectLike | None,
    expected_seq: int | None,
    idempotency_key: str | None,
    timeout_s: float | None,
    expected_hash: bytes = b"",
) -> Appended:
    """Append mutations, with a checkpoint after them if that has a name. See `Agent.append_many`."""
    calls, log = writer.calls, (writer.name, writer.branch)
    chain = calls.versions.to_check(writer.name, mutations)
    if chain is not None:
        expected_seq = await writer.migrator().ready(
            chain, expected_seq, timeout_s, may_be_decided=idempotency_key is not None
        )
    mutations = calls.outgoing(writer.name, mutations)
    request = state_pb2.AppendRequest(
        agent=writer.ref,
        idempotency_key=calls.key(idempotency_key) if key_text(idempotency_key) else calls.ascending_key(),
        expected_seq=expected_seq,
        expected_hash=expected_hash,
        epoch=writer.fence.epoch,
        actor=writer.actor,
    )
    if idempotency_key is not None:
        request.keeps_key = True
    # A lease guards its own writes, and a run that is gone may still withdraw its questions.
    if not request.epoch and (expected_seq == 0 or not writer.name.startswith(QUESTIONS)):
        request.for_run = for_run(calls, writer.ref.namespace)
    convert.add_mutations(request, mutations)
    observing = calls.observing
    if checkpoint is not None:
        request.checkpoint.CopyFrom(checkpoint_request(checkpoint, metadata, observing.record(*log)))
    new_reads = observing.carry(*log, request.mutations)
    try:
        answer = await writer.send(lambda node: node.state.Append, request, timeout_s)
    except Refused:
        calls.versions.invalidate(log)
        raise
    if not answer.replayed:
        observing.record_carried(*log, new_reads)
    observing.record_write(*log, answer.first_seq, answer.last_seq, answer.hash)
    calls.session.saw(answer.revision)
    if chain is not None:
        calls.versions.mark_current(log, chain.version)
    if checkpoint is not None:
        if not answer.HasField("checkpoint"):  # The first append with this key had none.
            made = await writer.send(lambda node: node.state.Checkpoint, _separate_checkpoint(request), timeout_s)
            answer.checkpoint.CopyFrom(made.checkpoint)
        calls.session.saw(answer.checkpoint.revision)
    return convert.appended(answer)


async def migrate(writer: Writer, timeout_s: float | None) -> Brought | None:
    """Migrate the stored state to the schema version of this program. See `Agent.migrate`."""
    chain = writer.calls.versions.known.of_agent(writer.name)
    if chain is None:
        return None
    await writer.migrator().check_registered(chain, timeout_s)
    with if_undecided():
        return await writer.migrator().bring(chain, chain.version, timeout_s)


async def migrate_for_step(
    writer: Writer, mutation: Mutation, expected_seq: int | None, timeout_s: float | None
) -> int | None:
    """Migrate the state for the change of a step. Return the `expected_seq` after that."""
    chain = writer.calls.versions.to_check(writer.name, (mutation,))
    if chain is None:
        return expected_seq
    return await writer.migrator().ready(chain, expected_seq, timeout_s, may_be_decided=False)


def checkpoint_request(
    name: str,
    metadata: ObjectLike | None,
    observed: common_pb2.Observed | None,
    *,
    step: int = 0,
    pending_calls: Sequence[JSONLike] = (),
) -> state_pb2.CheckpointRequest:
    """Return a request for a checkpoint by a client that has read `observed`, without the fields of all writes."""
    check_text(checkpoint=name)
    return state_pb2.CheckpointRequest(
        name=name,
        step=step,
        metadata=encode_object(metadata if metadata is not None else {}),
        pending_calls=encode_object(pending_calls),
        observed=observed,
    )


def _separate_checkpoint(append: state_pb2.AppendRequest) -> state_pb2.CheckpointRequest:
    """Return a request for the checkpoint of an append that was committed without it.

    Its idempotency key is made of that of the append, so that a retry of both is a retry of each.
    """
    request = state_pb2.CheckpointRequest()
    request.CopyFrom(append.checkpoint)
    request.agent.CopyFrom(append.agent)
    request.epoch, request.actor = append.epoch, append.actor
    request.idempotency_key = hashlib.sha256(f"checkpoint:{append.idempotency_key}".encode()).hexdigest()
    return request
