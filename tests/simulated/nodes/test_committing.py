"""Nodes commit to SQLite after they respond: the delay loses no data and blocks no request indefinitely."""

from __future__ import annotations

import pytest

from tallystick import ops
from tallystick.testing import SimCluster

APPENDS = 20


async def count_up(cluster: SimCluster) -> None:
    async with cluster.connect() as client:
        for _ in range(APPENDS):
            await client.agent("x").append(ops.increment("/n", 1))
        await cluster.wait_equal()


@pytest.mark.slow
def test_idle_nodes_commit_and_sync_all_that_they_applied() -> None:
    async def scenario(cluster: SimCluster) -> None:
        await count_up(cluster)
        await cluster.sleep(5.0)
        for node in cluster.nodes.values():
            assert node._node is not None
            assert not node._node._parts.database.needs_checkpoint

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_killed_nodes_have_all_that_was_acknowledged() -> None:
    async def scenario(cluster: SimCluster) -> None:
        await count_up(cluster)
        for node in cluster.nodes.values():
            node.kill()
        for node in cluster.nodes.values():
            node.start()
        await cluster.wait_equal()
        async with cluster.connect() as client:
            assert (await client.agent("x").read()).state == {"n": APPENDS}

    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)
