"""Create, read, list, pin and delete the checkpoints of a log."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final

from tallystick._client_state.paged_read import PagedRead
from tallystick._model import convert
from tallystick._model.json import ObjectLike, check_text, encode, pointer
from tallystick._model.log import (
    Checkpoint,
    Revision,
)
from tallystick._model.selection import CheckpointFilter
from tallystick.agents.reads import track_point
from tallystick.agents.writes import Writer
from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, reads_pb2, retention_pb2, state_pb2

_PAGE: Final = 500


async def create(
    writer: Writer,
    request: state_pb2.CheckpointRequest,
    expected_seq: int | None,
    idempotency_key: str | None,
    timeout_s: float | None,
) -> Checkpoint:
    """Create a checkpoint at the end of the log. `request` comes from `writes.checkpoint_request`."""
    request.agent.CopyFrom(writer.ref)
    request.idempotency_key = writer.calls.key(idempotency_key)
    if expected_seq is not None:
        request.expected_seq = expected_seq
    request.epoch, request.actor = writer.fence.epoch, writer.actor
    answer = await writer.send(lambda node: node.state.Checkpoint, request, timeout_s)
    writer.calls.session.saw(answer.checkpoint.revision)
    return convert.checkpoint(answer.checkpoint)


async def get(read: PagedRead, ref: common_pb2.AgentRef, name: str) -> Checkpoint:
    """Return the checkpoint of this name."""
    check_text(checkpoint=name)
    answer = await read.send(
        lambda node: node.state.GetCheckpoint, state_pb2.GetCheckpointRequest(agent=ref, name=name)
    )
    track_point(read, ref, answer.checkpoint.seq, answer.checkpoint.hash)
    return convert.checkpoint(answer.checkpoint)


async def list_all(read: PagedRead, ref: common_pb2.AgentRef) -> AsyncGenerator[Checkpoint]:
    """Yield all checkpoints, oldest first."""
    request = state_pb2.ListCheckpointsRequest(agent=ref, limit=_PAGE)
    while True:
        page = await read.send(lambda node: node.state.ListCheckpoints, request)
        for message in page.checkpoints:
            track_point(read, ref, message.seq, message.hash)
            yield convert.checkpoint(message)
        if not (page.more and page.checkpoints):
            return
        request.after_revision = page.checkpoints[-1].revision.position


async def set_pinned(writer: Writer, checkpoint: str, timeout_s: float | None, *, is_pinned: bool) -> Revision:
    """Pin or unpin a checkpoint."""
    check_text(checkpoint=checkpoint)
    request = retention_pb2.PinCheckpointRequest(
        agent=writer.ref, name=checkpoint, is_pinned=is_pinned, actor=writer.actor
    )
    answer = await writer.calls.write(lambda node: node.retention.PinCheckpoint, request, key="", timeout_s=timeout_s)
    writer.calls.session.saw(answer.revision)
    return convert.revision(answer.revision)


async def delete(
    writer: Writer,
    names: list[str],
    expected_seq: int | None,
    key: str | None,
    timeout_s: float | None,
    *,
    missing_ok: bool,
) -> retention_pb2.DeleteCheckpointsResponse:
    """Delete checkpoints, all or none."""
    for name in names:
        check_text(checkpoint=name)
    request = retention_pb2.DeleteCheckpointsRequest(
        agent=writer.ref,
        names=names,
        missing_ok=missing_ok,
        idempotency_key=writer.calls.key(key),
        expected_seq=expected_seq,
        epoch=writer.fence.epoch,
        actor=writer.actor,
    )
    answer = await writer.send(lambda node: node.retention.DeleteCheckpoints, request, timeout_s)
    writer.calls.session.saw(answer.revision)
    return answer


def conditions(where: ObjectLike) -> list[reads_pb2.MetadataCondition]:
    """Return the messages of a filter, whose keys are names of members or JSON Pointers.

    Raises:
        Invalid: a key is not text, or a value is not JSON.
    """
    found = []
    for key, value in where.items():
        if not isinstance(key, str):
            raise Invalid(f"where: the key {key!r:.50} is not a string", metadata={"field": "where"})
        check_text(where=key)
        found.append(reads_pb2.MetadataCondition(path=key if key[:1] == "/" else pointer(key), value=encode(value)))
    return found


class CheckpointSearch:
    """One search, for at most `limit` checkpoints if that is given.

    Raises:
        Invalid: the filter is not valid.
    """

    def __init__(self, read: PagedRead, request: reads_pb2.FindCheckpointsRequest, limit: int | None) -> None:
        self._read = read
        self._request = request
        self._left = limit
        CheckpointFilter(request.prefix, request.where)  # A mistake is refused at the call, before any request.

    async def results(self) -> AsyncGenerator[Checkpoint]:
        """Yield the checkpoints."""
        request, ref = self._request, self._request.agent
        while self._left != 0:
            request.limit = min(self._left or _PAGE, _PAGE)
            page = await self._read.send(lambda node: node.reads.FindCheckpoints, request)
            found = page.checkpoints[: self._left]
            for message in found:
                track_point(self._read, ref, message.seq, message.hash)
                yield convert.checkpoint(message)
            if not page.HasField("rest"):
                return
            if self._left is not None:
                self._left -= len(found)
            request.ClearField("before")  # that checkpoint may be deleted meanwhile; the range has its position
            request.range.CopyFrom(page.rest)
