"""A simulated client whose calls go over TCP to the nodes that offer it, and over gRPC to the one that doesn't."""

from __future__ import annotations

import asyncio

import pytest

from tallystick import Consistency, ops
from tallystick_node.sim.cluster import SimCluster
from tallystick_node.sim.network import CLIENTS

APPENDS = 120


@pytest.mark.slow
def test_connections_that_break_one_by_one_lose_and_double_nothing() -> None:
    async def break_some(cluster: SimCluster) -> None:
        while True:
            await asyncio.sleep(cluster.rng.uniform(0.02, 0.3))
            connections = [each for each in cluster.network._connections if CLIENTS in each.places]
            if connections:
                cluster.rng.choice(connections).break_off("the test breaks it")

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(namespace="demo") as client:
            agent = client.agent("x")
            await agent.append(ops.set("/list", []))
            breaking = asyncio.create_task(break_some(cluster))
            for number in range(APPENDS):
                await agent.append(ops.append("/list", number))
            breaking.cancel()
            assert (await agent.read()).state == {"list": list(range(APPENDS))}

    with SimCluster(nodes=3, seed=4) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_a_client_uses_tcp_where_the_node_offers_it() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await client.agent("x").append(ops.set("/n", 1))
        await cluster.wait_equal()
        used = {}
        for name in cluster.node_ids:
            async with cluster.connect(nodes=[name], consistency=Consistency.LOCAL) as client:
                for _ in range(20):
                    await client.agent("x").read()
                    await asyncio.sleep(0.05)
                used[name] = client._calls.endpoints.all()[0]._multiplexed._stream._frames is not None
        assert used == {"a": True, "b": False, "c": True}

    with SimCluster(nodes=3, seed=3) as cluster:
        cluster.run(scenario)
