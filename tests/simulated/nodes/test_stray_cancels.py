"""A task of a node gets a `CancelledError` that nobody asked for."""

from __future__ import annotations

import asyncio

import pytest

from tallystick import ops
from tallystick.testing import SimCluster
from tallystick_node.sim.cluster import SimulationFailed


def tasks_named(prefix):
    return [task for task in asyncio.all_tasks() if task.get_name().startswith(prefix)]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("name", ["peer link to", "context link to", "compare documents", "links", "exchange", "hub"])
def test_the_task_is_restarted(name):
    async def scenario(cluster):
        await cluster.wait_for_leader()
        tasks = tasks_named(name)
        for task in tasks:
            task.cancel()
        await cluster.sleep(1)
        assert len(tasks_named(name)) == len(tasks) > 0
        assert len(tasks_named(("peer link to", "context link to"))) == 12
        async with cluster.connect() as client:
            await client.agent("a").append(ops.increment("/n", 1))

    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        cluster.run(scenario)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("name", ["consensus", "sharing", "documents", "merged contexts", "checkpoints"])
def test_the_node_stops_and_names_the_task(name):
    async def scenario(cluster):
        (task,) = tasks_named(name)
        task.cancel()
        await cluster.sleep(5)

    with (
        pytest.raises(SimulationFailed, match=f"{name}. was cancelled"),
        SimCluster(nodes=1, seed=1, contexts=True) as cluster,
    ):
        cluster.run(scenario)
