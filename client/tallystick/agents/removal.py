"""Remove an agent, one of its branches, or its older history."""

from __future__ import annotations

from dataclasses import replace

from tallystick._model import convert
from tallystick._model.log import (
    Revision,
)
from tallystick._rpc.older_nodes import needs_upgraded_nodes
from tallystick._rpc.repeating import if_undecided
from tallystick.agents.writes import Writer
from tallystick.erasure import ErasureWait
from tallystick.retention import CompactedLog, compacted_of
from tallystick.v1 import branch_pb2, erasure_pb2, retention_pb2, state_pb2


async def delete_agent(
    writer: Writer, expected_seq: int | None, idempotency_key: str | None, timeout_s: float | None
) -> Revision:
    """Delete the agent with all its branches. See `Agent.delete`."""
    request = state_pb2.DeleteAgentRequest(
        agent=writer.ref,
        idempotency_key=writer.calls.key(idempotency_key),
        expected_seq=expected_seq,
        epoch=writer.fence.epoch,
        actor=writer.actor,
    )
    answer = await writer.send(lambda node: node.state.DeleteAgent, request, timeout_s)
    writer.calls.session.saw(answer.revision)
    writer.calls.versions.forget(writer.name)
    writer.calls.observing.remove_log(writer.name)
    return convert.revision(answer.revision)


async def delete_branch(
    writer: Writer, expected_seq: int | None, idempotency_key: str | None, timeout_s: float | None
) -> Revision:
    """Delete the branch of the writer. See `Agent.delete_branch`."""
    request = branch_pb2.DeleteBranchRequest(
        agent=writer.ref,
        idempotency_key=writer.calls.key(idempotency_key),
        expected_seq=expected_seq,
        epoch=writer.fence.epoch,
        actor=writer.actor,
    )
    answer = await writer.send(lambda node: node.branches.DeleteBranch, request, timeout_s)
    writer.calls.session.saw(answer.revision)
    writer.calls.versions.forget(writer.name)
    writer.calls.observing.remove_log(writer.name, writer.branch)
    return convert.revision(answer.revision)


async def erase(writer: Writer, idempotency_key: str | None, timeout_s: float | None) -> ErasureWait:
    """Commit the erasure of the agent, and return the wait for the nodes to clean their files. See `Agent.erase`."""
    request = erasure_pb2.EraseAgentRequest(
        agent=writer.ref,
        idempotency_key=writer.calls.key(idempotency_key),
        epoch=writer.fence.epoch,
        actor=writer.actor,
    )
    with needs_upgraded_nodes("erasing an agent"):
        answer = await writer.send(lambda node: node.erasures.EraseAgent, request, timeout_s)
        while not answer.number:  # the agent's lease has ended with it
            answer = await writer.calls.write(
                lambda node: node.erasures.EraseAgent, request, key=request.idempotency_key, timeout_s=timeout_s
            )
    writer.calls.session.saw(answer.revision)
    writer.calls.versions.forget(writer.name)
    writer.calls.observing.remove_log(writer.name)
    return ErasureWait(writer.calls, writer.ref, answer)


async def compact(writer: Writer, before: int | None, timeout_s: float | None) -> CompactedLog:
    """Remove the history before a seq, part by part. See `Agent.compact`."""
    request = retention_pb2.CompactLogRequest(agent=writer.ref, before=before, actor=writer.actor)
    total: CompactedLog | None = None
    while True:
        with (
            needs_upgraded_nodes("compacting a log"),
            if_undecided(
                "Repeat the call with `before`. Without it, the call also removes the history that was written since."
            ),
        ):
            answer = await writer.calls.write(
                lambda node: node.retention.CompactLog, request, key="", timeout_s=timeout_s
            )
        writer.calls.session.saw(answer.revision)
        total = compacted_of(answer) if total is None else _added(total, compacted_of(answer))
        if not answer.more:
            return total
        request.before, request.hash = answer.before, answer.hash


def _added(earlier: CompactedLog, part: CompactedLog) -> CompactedLog:
    return replace(
        part,
        mutations=earlier.mutations + part.mutations,
        size_bytes=earlier.size_bytes + part.size_bytes,
        checkpoints=earlier.checkpoints + part.checkpoints,
        archived_to=part.archived_to or earlier.archived_to,
    )
