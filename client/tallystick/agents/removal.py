"""Remove an agent, one of its branches, or its older history."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from copy import replace
from typing import Final

from tallystick._client_state.paged_read import PagedRead
from tallystick._connection.undecided_advice import if_undecided
from tallystick._model import convert
from tallystick._model.log import (
    Consistency,
    Revision,
)
from tallystick.agents.reads import request_at
from tallystick.agents.writes import Writer
from tallystick.erasure import ErasureWait
from tallystick.errors import Compacted, Denied, Invalid
from tallystick.retention import CompactedLog, compacted_of
from tallystick.v1 import branch_pb2, erasure_pb2, retention_pb2, state_pb2

_KEY: Final = re.compile(r"compact:([0-9]{1,19}):((?:[0-9a-f]{2}){0,64})")
_REMOVED_HASH: Final = b"\0"
"""Stands for the hash of a mutation that was removed. A node compares it only if its log has that seq again."""
_WITH_KEY: Final = 'Repeat the call with `idempotency_key=error.metadata["idempotency_key"]`.'
_WITHOUT_KEY: Final = (
    "Repeat the call with `before`. Without it, the call also removes the history that was written since."
)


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


async def erase(
    writer: Writer, keep: Sequence[str], idempotency_key: str | None, timeout_s: float | None
) -> ErasureWait:
    """Commit the erasure of the agent, and return the wait for the nodes to clean their files. See `Agent.erase`."""
    request = erasure_pb2.EraseAgentRequest(
        agent=writer.ref,
        idempotency_key=writer.calls.key(idempotency_key),
        epoch=writer.fence.epoch,
        actor=writer.actor,
        keep=keep,
    )
    answer = await writer.send(lambda node: node.erasures.EraseAgent, request, timeout_s)
    while not answer.number:  # the agent's lease has ended with it
        answer = await writer.calls.write(
            lambda node: node.erasures.EraseAgent, request, key=request.idempotency_key, timeout_s=timeout_s
        )
    writer.calls.session.saw(answer.revision)
    writer.calls.versions.forget(writer.name)
    writer.calls.observing.remove_log(writer.name)
    return ErasureWait(writer.calls, writer.ref, answer)


async def compact(
    writer: Writer, before: int | None, idempotency_key: str | None, timeout_s: float | None
) -> CompactedLog:
    """Remove the history before a seq, part by part. See `Agent.compact`.

    Nodes store no key for a compaction. The key names its point instead, by seq and hash, so that a repetition removes
    neither later history nor that of a new agent with the same name.
    """
    request = retention_pb2.CompactLogRequest(agent=writer.ref, before=before, actor=writer.actor)
    if idempotency_key:
        request.before, request.hash = _point_in_key(idempotency_key, before)
    else:
        with suppress(Denied):  # A client with only the right to delete learns the point from the first answer.
            request.before, request.hash = await _read_point(writer, before, timeout_s)
    total: CompactedLog | None = None
    while True:
        key = f"compact:{request.before}:{request.hash.hex()}" if request.HasField("before") else ""
        with if_undecided(_WITH_KEY if key else _WITHOUT_KEY):
            answer = await writer.calls.write(
                lambda node: node.retention.CompactLog, request, key=key, timeout_s=timeout_s
            )
        writer.calls.session.saw(answer.revision)
        total = compacted_of(answer) if total is None else _added(total, compacted_of(answer))
        if not answer.more:
            return total
        request.before, request.hash = answer.before, answer.hash


async def _read_point(writer: Writer, seq: int | None, timeout_s: float | None) -> tuple[int, bytes]:
    """Return the seq and the hash of a mutation, or of the end of the log."""
    read = PagedRead(writer.calls, Consistency.LINEARIZABLE, timeout_s)
    request = request_at(writer.ref, None, seq, None)
    request.digest_only = True
    try:
        answer = await read.send(lambda node: node.state.Read, request)
    except Compacted:
        if seq is None:
            raise
        return seq, _REMOVED_HASH
    return answer.seq, answer.hash


def _point_in_key(key: str, before: int | None) -> tuple[int, bytes]:
    """Return the seq and the hash that a key names. Raises `Invalid` for any other key, which would have no effect."""
    found = _KEY.fullmatch(key) if isinstance(key, str) else None
    if found is None or int(found[1]) >= 2**63:
        raise Invalid(
            "compact takes only the idempotency key that its own `Undecided` has named",
            metadata={"field": "idempotency_key"},
            advice='Leave out the key in the first call. After `Undecided`, pass `error.metadata["idempotency_key"]`.',
        )
    if before is not None and before != int(found[1]):
        raise Invalid(
            f"the idempotency key belongs to a compaction before seq {found[1]}, not before seq {before}",
            metadata={"field": "idempotency_key"},
        )
    return int(found[1]), bytes.fromhex(found[2])


def _added(earlier: CompactedLog, part: CompactedLog) -> CompactedLog:
    return replace(
        part,
        mutations=earlier.mutations + part.mutations,
        size_bytes=earlier.size_bytes + part.size_bytes,
        checkpoints=earlier.checkpoints + part.checkpoints,
        archived_to=part.archived_to or earlier.archived_to,
    )
