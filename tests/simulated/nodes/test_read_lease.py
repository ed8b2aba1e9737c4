"""Linearizable reads at a leader under its lease, and with the lease turned off."""

from __future__ import annotations

import asyncio

import pytest

from tallystick import ops
from tallystick.errors import Unavailable
from tallystick_node.consensus.limits import READ_LEASE_S
from tallystick_node.sim.cluster import SimCluster

READS = 200


def _rounds(cluster: SimCluster, node_id: str) -> int:
    return cluster.nodes[node_id]._node._parts.replica.raft.round


@pytest.mark.slow
@pytest.mark.parametrize("read_lease", [True, False])
def test_only_reads_renew_the_lease_and_it_ends_without_a_majority(read_lease) -> None:
    async def scenario(cluster: SimCluster) -> None:
        leader = await cluster.wait_for_leader()
        async with cluster.connect_via(leader) as client:
            agent = client.agent("x")
            await agent.append(ops.set("/n", 1))
            before, began_s = _rounds(cluster, leader), cluster.now_s
            for _ in range(READS):
                assert (await agent.read()).seq == 1
            rounds, leases = _rounds(cluster, leader) - before, (cluster.now_s - began_s) / READ_LEASE_S
            assert 1.5 * leases < rounds <= 2 * leases + 2 if read_lease else rounds >= READS

            await asyncio.sleep(READ_LEASE_S)
            before = _rounds(cluster, leader)
            await asyncio.sleep(1.0)
            assert _rounds(cluster, leader) == before

            await agent.read()
            cluster.partition([leader])
            if read_lease:
                assert (await agent.read()).seq == 1
                await asyncio.sleep(READ_LEASE_S)
            with pytest.raises(Unavailable):
                await agent.read(timeout_s=0.3)

    with SimCluster(3, seed=1, read_lease=read_lease) as cluster:
        cluster.run(scenario)
