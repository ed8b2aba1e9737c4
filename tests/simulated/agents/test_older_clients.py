"""Older clients receive only the kinds of events and operations that they support, and keep working."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import aclosing, contextmanager

import pytest

import tallystick
from tallystick import CheckpointEvent, MutationEvent, OperationKind, ops
from tallystick.testing import SimCluster
from tallystick.v1 import state_pb2
from tallystick_node.api import event_versions

NEW = 7
"""A version in which kinds were added that exist already."""


@contextmanager
def reading(version: int | None) -> Iterator[None]:
    """Clients say that they read this version; None: nothing, as the released one."""
    metadata = () if version is None else (("tallystick-event-version", str(version)),)
    with pytest.MonkeyPatch.context() as patched:
        for module in ("_model.convert", "_rpc.calls"):
            patched.setattr(f"tallystick.{module}.READS", metadata)
        yield


def as_set(operation: state_pb2.Operation) -> list[state_pb2.Operation]:
    return [state_pb2.Operation(kind=state_pb2.OPERATION_KIND_SET, path=operation.path, value=operation.value)]


async def told(client: tallystick.Client) -> tuple[list[str], list[OperationKind]]:
    """The kinds of events that a watch tells of, and the kinds of the log's operations."""
    events: list[str] = []
    operations: list[OperationKind] = []
    async with aclosing(client.watch(agent="x", after=tallystick.Revision(1, 0))) as watch:
        async for event in watch:
            events.append(type(event).__name__)
            if isinstance(event, MutationEvent):
                operations += [each.kind for each in event.mutation.operations]
                if event.mutation.seq == 2:
                    break
    logged = [each.kind async for mutation in client.agent("x").log() for each in mutation.operations]
    tail = (await client.agent("x").read(tail=100)).tail  # what came after the checkpoint
    assert operations == logged
    assert operations[1:] == [each.kind for mutation in tail for each in mutation.operations]
    return events, operations


def test_who_reads_an_older_version_is_not_sent_what_it_does_not_know(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_versions, "EVENTS", {"checkpoint": NEW})
    new = event_versions.NewOperation(NEW, as_set)
    monkeypatch.setattr(event_versions, "OPERATIONS", {state_pb2.OPERATION_KIND_INCREMENT: new})

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("x")
            await agent.append(ops.set("/a", 1))
            await agent.checkpoint("one")
            await agent.append(ops.set("/b", 1), ops.increment("/n", 5))
            for version in (None, NEW - 1, NEW):
                with reading(version):
                    events, operations = await told(client)
                is_new = version == NEW
                assert events == ["MutationEvent", *([CheckpointEvent.__name__] if is_new else []), "MutationEvent"]
                newest = OperationKind.INCREMENT if is_new else OperationKind.SET
                assert operations == [OperationKind.SET, OperationKind.SET, newest]

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)


def test_the_cursor_moves_on_over_events_that_are_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_versions, "EVENTS", {"checkpoint": NEW})

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("x")
            await agent.append(ops.set("/a", 1))
            for number in range(3):
                taken = await agent.checkpoint(f"c{number}")
            async with cluster.connect() as other:
                channel = other._calls.endpoints.for_any(0.0)
                assert await channel.connect(5.0)
                call = channel.state.Watch(state_pb2.WatchRequest(namespace="demo", after={"group": 1}))
                responses = [await call.read() for _ in range(2)]
                call.cancel()
        assert [len(response.events) for response in responses] == [1, 0]
        assert responses[-1].cursor.position == taken.revision.position

    with SimCluster(nodes=1, seed=2) as cluster:
        cluster.run(scenario)
