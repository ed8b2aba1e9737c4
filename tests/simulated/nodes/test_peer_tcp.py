"""Nodes of one cluster that take messages over TCP, and one that takes them over gRPC alone."""

from __future__ import annotations

import asyncio

import pytest

from tallystick import ops
from tallystick_node.sim.cluster import SimCluster

APPENDS = 60


def _transports(cluster: SimCluster) -> dict[str, dict[str, str]]:
    return {name: node._node._parts.links.transports for name, node in cluster.nodes.items() if node._node is not None}


def _edits_over_tcp(cluster: SimCluster) -> dict[tuple[str, str], bool]:
    """Of each link for edits that stands, whether they go over TCP."""
    return {
        (name, peer_id): peer.link.counters.tcp_connects > 0
        for name, node in cluster.nodes.items()
        if node._node is not None
        for peer_id, peer in node._node._parts.contexts.get().exchange._peers.items()
        if peer.link is not None and peer.link.is_connected
    }


async def _break_some(cluster: SimCluster) -> None:
    while True:
        await asyncio.sleep(cluster.rng.uniform(0.02, 0.3))
        connections = [each for each in cluster.network._connections if set(each.places) <= set(cluster.node_ids)]
        if connections:
            cluster.rng.choice(connections).break_off("the test breaks it")


@pytest.mark.slow
def test_connections_that_break_one_by_one_lose_and_double_nothing() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(namespace="demo") as client:
            agent = client.agent("x")
            await agent.append(ops.set("/list", []))
            assert _transports(cluster) == {
                "a": {"b": "tcp", "c": "tcp"},
                "b": {"a": "grpc", "c": "tcp"},
                "c": {"a": "grpc", "b": "tcp"},
            }
            breaking = asyncio.create_task(_break_some(cluster))
            for number in range(APPENDS):
                await agent.append(ops.append("/list", number))
            breaking.cancel()
            assert (await agent.read()).state == {"list": list(range(APPENDS))}
            await cluster.wait_equal()

    with SimCluster(nodes=3, seed=4) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_edits_of_contexts_go_the_same_ways_and_reach_all_nodes_over_connections_that_break() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect("demo", nodes=["a"]) as client, client.context("plan") as context:
            context.map("m")["0"] = 0
            await context.flush()
            while len(over_tcp := _edits_over_tcp(cluster)) < 6:
                await cluster.sleep(0.1)
            assert over_tcp == {
                ("a", "b"): True,
                ("a", "c"): True,
                ("b", "a"): False,
                ("b", "c"): True,
                ("c", "a"): False,
                ("c", "b"): True,
            }
            breaking = asyncio.create_task(_break_some(cluster))
            for number in range(1, APPENDS):
                context.map("m")[str(number)] = number
                await cluster.sleep(0.05)
            breaking.cancel()
            await context.flush()
            await cluster.wait_equal()
        wanted = {"m": {str(number): number for number in range(APPENDS)}}
        for node_id in cluster.node_ids:
            async with cluster.connect("demo", nodes=[node_id]) as client, client.context("plan") as context:
                while context.to_json() != wanted:
                    await cluster.sleep(0.1)

    with SimCluster(nodes=3, seed=4, contexts=True) as cluster:
        cluster.run(scenario, within_s=120)
