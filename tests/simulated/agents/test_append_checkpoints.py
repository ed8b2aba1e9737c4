"""Appends with a checkpoint in simulated clusters: both or none, in one command."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from tallystick import (
    AlreadyExists,
    CheckpointEvent,
    Client,
    Conflict,
    Invalid,
    Mutation,
    MutationEvent,
    NotFound,
    PayloadRef,
    Reason,
    ops,
)
from tallystick.testing import SimCluster
from tallystick_node.core import logs
from tallystick_node.core.logs import Append
from tallystick_node.core.state_machine import Tables
from tallystick_node.core.types import Applied
from tests.support.decisions import decide_by


def run(scenario: Callable[[SimCluster], Awaitable[None]], *, nodes: int = 1) -> None:
    with SimCluster(nodes=nodes, seed=1) as cluster:
        cluster.run(scenario)


async def names(client: Client) -> list[str]:
    return [checkpoint.name async for checkpoint in client.agent("a").checkpoints()]


def test_an_append_takes_its_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    appended: list[Append] = []

    def recorded(tables: Tables, command: Append) -> Applied:
        appended.append(command)
        return logs.append(tables, command)

    decide_by(monkeypatch, Append, recorded)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(actor="me") as client:
            agent = client.agent("a")
            for _ in range(2):
                done = await agent.append(ops.set("/n", 1), checkpoint="c1", metadata={"rows": 5}, idempotency_key="k")
                assert done.checkpoint is not None
                assert client.session[0].position >= done.checkpoint.revision.position
                assert done.checkpoint == await agent.get_checkpoint("c1")
                assert (done.seq, done.checkpoint.seq, done.checkpoint.hash) == (1, 1, done.hash)
                assert (done.checkpoint.metadata, done.checkpoint.actor) == ({"rows": 5}, "me")
            assert done.replayed
            assert {command.checkpoint is not None for command in appended} == {True}

            many = await agent.append_many([Mutation.of(ops.increment("/n")) for _ in range(3)], checkpoint="c2")
            assert many.checkpoint is not None
            assert (many.first_seq, many.seq, many.checkpoint.seq) == (2, 4, 4)
            assert (await agent.append(ops.increment("/n"))).checkpoint is None
            assert (await agent.read(checkpoint="c2")).state == {"n": 4}
            assert await names(client) == ["c1", "c2"]
            with pytest.raises(Invalid, match="metadata"):
                await agent.append(ops.increment("/n"), metadata={"rows": 5})
            assert (await agent.read()).seq == 5

    run(scenario)


def test_both_or_none() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            first = await agent.append(ops.set("/n", 1), checkpoint="c1")
            with pytest.raises(AlreadyExists) as taken:
                await agent.append(ops.set("/n", 2), checkpoint="c1", idempotency_key="k")
            assert taken.value.reason is Reason.CHECKPOINT_EXISTS
            with pytest.raises(Conflict):
                await agent.append(ops.set("/n", 2), checkpoint="c2", expected_seq=0)
            with pytest.raises(Invalid):
                await agent.append(ops.delete("/missing"), checkpoint="c2")
            with pytest.raises(Invalid):
                await agent.append(ops.set("/n", 2), checkpoint="no name")
            missing = PayloadRef("0" * 64, 13)
            with pytest.raises(NotFound) as no_payload:
                await agent.append(ops.set("/n", 2), checkpoint="c2", metadata={"report": missing})
            assert no_payload.value.reason is Reason.PAYLOAD_NOT_FOUND
            assert (await agent.read()).seq == 1
            assert await names(client) == ["c1"]
            # The refused request did not use up its key. The same key with another checkpoint is another request.
            await agent.append(ops.set("/n", 2), checkpoint="c2", idempotency_key="k")
            with pytest.raises(Invalid) as reused:
                await agent.append(ops.set("/n", 2), checkpoint="c3", idempotency_key="k")
            assert reused.value.reason is Reason.KEY_REUSED

            seen = []
            async for event in client.watch(agent="a", after=first.revision):
                seen.append(type(event))
                if len(seen) == 3:
                    break
            assert seen == [CheckpointEvent, MutationEvent, CheckpointEvent]

    run(scenario)


def test_an_append_without_its_checkpoint_gets_it_by_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program died between the two requests of version 1."""

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            await agent.append(ops.increment("/n"), idempotency_key="k")
            again = await agent.append(ops.increment("/n"), checkpoint="c1", idempotency_key="k")
            assert again.replayed
            assert again.checkpoint is not None
            assert (await agent.read()).state == {"n": 1}

    run(scenario)


@pytest.mark.slow
def test_a_failover_keeps_both() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            for number in range(3):
                leader = await cluster.wait_for_leader()
                done = await agent.append(ops.increment("/n"), checkpoint=f"c{number}", idempotency_key=f"k{number}")
                cluster.kill(leader)
                again = await agent.append(ops.increment("/n"), checkpoint=f"c{number}", idempotency_key=f"k{number}")
                assert (again.seq, again.checkpoint) == (done.seq, done.checkpoint)
                await cluster.restart(leader)
            await cluster.wait_equal()
            assert await names(client) == ["c0", "c1", "c2"]

    run(scenario, nodes=3)
