"""Calls that share one connection to a real node, over TCP and over a gRPC stream, when the node or the link fails."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tallystick import Client, Unavailable, Undecided, ops
from tallystick._connection.environment import TRANSPORT_VARIABLE, Transport
from tallystick.testing.wait import eventually
from tests.cluster.harness.cluster import Cluster

pytestmark = pytest.mark.asyncio(loop_scope="module")

CALLS = 200


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path_factory.mktemp("calls"), contexts=False, proxied=True) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(running: Cluster) -> Cluster:
    return await running.begin()


@pytest.fixture(params=[Transport.TCP, Transport.STREAM], ids=lambda transport: transport.value)
def transport(request, monkeypatch) -> Transport:
    monkeypatch.setenv(TRANSPORT_VARIABLE, request.param.value)
    return request.param


async def warm_up(client: Client, transport: Transport) -> None:
    """Makes calls until they go over this transport."""

    async def uses_it() -> bool:
        await client.agent("first").append(ops.increment("/n"))
        (endpoint,) = client._calls.endpoints.all()[:1]
        stream = endpoint._multiplexed._stream
        return (stream._frames is not None) == (transport is Transport.TCP)

    for _ in range(8):
        await client.agent("first").append(ops.increment("/n"))
    await eventually(uses_it, within_s=20, what=f"calls go over {transport.value}")


async def append(client: Client, number: int) -> str:
    """How an increment ended."""
    try:
        await client.agent(f"counter-{number % 7}").append(ops.increment("/n"), idempotency_key=f"key-{number}")
    except Undecided:
        return "undecided"
    except Unavailable:
        return "unavailable"
    return "acknowledged"


async def count(client: Client) -> int:
    """How many increments were applied."""
    states = [(await client.agent(f"counter-{number}").read()).state for number in range(7)]
    return sum(state["n"] for state in states)


@pytest.mark.long(keep=1)
async def test_each_call_of_a_killed_node_is_answered_or_undecided(cluster: Cluster, transport: Transport) -> None:
    leader = await cluster.wait_for_leader()
    async with cluster.connect() as client:
        for number in range(7):  # so that all exist
            await append(client, number)
        async with cluster.connect(nodes=[leader], timeout_s=2) as pinned:
            await warm_up(pinned, transport)
            pinned._calls.endpoints.learn_leader = lambda _endpoint: None  # it stays with the node that is killed
            calls = [asyncio.create_task(append(pinned, number)) for number in range(7, CALLS)]
            await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            cluster.kill(leader)
            outcomes = await asyncio.gather(*calls)
        applied = await count(client)
        assert 7 + outcomes.count("acknowledged") <= applied <= CALLS - outcomes.count("unavailable")
        assert await asyncio.gather(*(append(client, number) for number in range(CALLS))) == ["acknowledged"] * CALLS
        assert await count(client) == CALLS  # each key once, whatever came of its first call


async def test_a_cut_link_holds_calls_back_and_answers_them_when_it_heals(
    cluster: Cluster, transport: Transport
) -> None:
    leader = await cluster.wait_for_leader()
    async with cluster.connect(nodes=[leader], timeout_s=30) as client:
        await warm_up(client, transport)
        cluster.cut("clients", leader)
        calls = [asyncio.create_task(append(client, number)) for number in range(50)]
        done, _ = await asyncio.wait(calls, timeout=0.3)
        assert not done
        cluster.heal()
        assert await asyncio.gather(*calls) == ["acknowledged"] * 50
        assert await count(client) == 50
