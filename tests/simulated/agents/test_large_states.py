"""A large state that is not in memory takes seconds to read: nodes keep their leader meanwhile, and answer reads."""

from __future__ import annotations

import asyncio

import pytest

from tallystick import Consistency, ops
from tallystick.testing import SimCluster

READ_S = 3.0
"""Longer than an election takes."""


@pytest.mark.slow
def test_a_cluster_goes_on_while_a_large_state_is_read() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client, cluster.connect(consistency=Consistency.LOCAL) as local:
            large, small = client.agent("large"), client.agent("small")
            for number in range(8):
                await large.append(ops.set(f"/k{number}", "x" * 50_000))
            await small.append(ops.set("/n", 1))
            await large.fork("side")
            await cluster.wait_equal()
            leader, before_s = await cluster.wait_for_leader(), cluster.now_s
            cluster.loop.thread_s = lambda: READ_S
            writing = asyncio.create_task(client.agent("large", branch="side").append(ops.set("/n", 1)))
            reads = 0
            while not writing.done():
                assert (await local.agent("small").read()).state == {"n": 1}
                reads += 1
                await cluster.sleep(0.1)
            assert (await writing).seq == 9
            assert cluster.now_s - before_s >= READ_S and reads >= 10
            await small.append(ops.set("/n", 2))
            await cluster.wait_equal()
            assert await cluster.wait_for_leader() == leader
            assert (await cluster.status(leader)) is not None

    with SimCluster(nodes=3, seed=11) as cluster:
        cluster.run(scenario)
