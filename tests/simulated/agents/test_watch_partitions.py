"""A watch leaves a node that is cut off from the leader, but only for a node that has one."""

import asyncio
from contextlib import aclosing

import pytest

from tallystick import Revision, ops
from tallystick_node.sim.cluster import SimCluster

pytestmark = pytest.mark.slow

MOVES_WITHIN_S = 8


def stay_with(cluster, client, name):
    """Make a node the one that answers a client's watches; return its endpoint."""
    endpoints = client._calls.endpoints
    endpoints.move_to(endpoint := endpoints.all()[cluster.node_ids.index(name)])
    return endpoint


async def next_seq(events):
    return (await anext(events)).mutation.seq


@pytest.mark.parametrize("of_leader", [False, True])
def test_a_watch_moves_from_the_minority_to_the_majority(of_leader):
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        minority = [name for name in cluster.node_ids if name != leader][:2]
        minority[0] = leader if of_leader else minority[0]
        majority = [name for name in cluster.node_ids if name not in minority]
        async with cluster.connect() as client, cluster.connect(nodes=majority) as writer:
            await writer.agent("x").append(ops.set("/n", 1))
            stay_with(cluster, client, minority[0])
            async with aclosing(client.watch(agent="x", after=Revision(1, 0), timeout_s=0.5)) as events:
                assert await next_seq(events) == 1
                cluster.partition(minority, majority)
                async with asyncio.timeout(MOVES_WITHIN_S):
                    await writer.agent("x").append(ops.set("/n", 2))
                    await writer.agent("x").append(ops.set("/n", 3))
                    assert [await next_seq(events), await next_seq(events)] == [2, 3]

    with SimCluster(nodes=5, seed=1) as cluster:
        cluster.run(scenario)


def test_a_watch_of_changes_moves_too_and_yields_only_changes():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        follower = next(name for name in cluster.node_ids if name != leader)
        async with cluster.connect() as client, cluster.connect(nodes=[leader]) as writer:
            await writer.agent("x").append(ops.set("/n", 1))
            await client.agent("x").read()
            await writer.agent("x").append(ops.set("/n", 2))
            stay_with(cluster, client, follower)
            async with aclosing(client.watch_changed()) as changes:
                assert [log.seq for log in (await anext(changes)).logs] == [2]
                cluster.partition([follower], [name for name in cluster.node_ids if name != follower])
                await writer.agent("x").append(ops.set("/n", 3))
                async with asyncio.timeout(MOVES_WITHIN_S):
                    assert [log.seq for log in (await anext(changes)).logs] == [3]

    with SimCluster(nodes=3, seed=2) as cluster:
        cluster.run(scenario)


@pytest.mark.parametrize("reaches_others", [False, True])
def test_a_watch_that_reaches_no_node_with_a_leader_stays_until_the_partition_ends(reaches_others):
    async def scenario(cluster):
        async with cluster.connect(place="clients" if reaches_others else "a") as client:
            await client.agent("x").append(ops.set("/n", 1))
            endpoint = stay_with(cluster, client, "a")
            async with aclosing(client.watch(agent="x", after=Revision(1, 0), timeout_s=0.5)) as events:
                assert await next_seq(events) == 1
                waiting = asyncio.ensure_future(next_seq(events))
                with cluster.partitioned(["a"], ["b"], ["c"]):
                    for _ in range(12):
                        await asyncio.sleep(1)
                        assert client._calls.endpoints.for_any(client._calls.runtime.clock()) is endpoint
                await client.agent("x").append(ops.set("/n", 2))
                assert await waiting == 2

    with SimCluster(nodes=3, seed=3) as cluster:
        cluster.run(scenario)
