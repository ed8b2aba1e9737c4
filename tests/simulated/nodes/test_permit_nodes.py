"""Limits across workers in backups, under wrong clocks, and during an upgrade."""

from __future__ import annotations

import pytest

import tallystick
from tallystick import Limit
from tallystick.testing import SimCluster
from tests.seeds.restored_backups import restore_all
from tests.simulated.harness.removal import database_path, verify_all
from tests.simulated.nodes.test_backups import saved
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow


@tallystick.workflow
async def receiving_alone(agent, key=""):
    async with agent.limit(Limit("alone", concurrency=1, rate=1, per_s=20), key=key):
        return await agent.receive()


async def finish(client, name):
    await client.agent(name).send("end")
    return await client.agent(name).get_run("r").result(timeout_s=120)


def test_holders_and_waiters_are_restored():
    async def take(cluster):
        async with cluster.connect() as client, client.worker(receiving_alone):
            for name in "ab":
                await has_status(await client.agent(name).start(receiving_alone, id="r"), "waiting")
            return await saved(client)

    async def look(cluster):
        async with cluster.connect() as client, client.worker(receiving_alone):
            assert [(each.agent, each.is_held) async for each in client.permits()] == [("a", True), ("b", False)]
            await client.resume_runs()
            assert [await finish(client, name) for name in "ab"] == ["end", "end"]
        await verify_all(cluster)

    with SimCluster(nodes=1, seed=1) as cluster:
        backup = cluster.run(take)
    with SimCluster(nodes=1, seed=1) as cluster:
        restore_all(cluster, backup)
        cluster.run(look)


@simulated()
async def test_an_erasure_leaves_no_key(cluster, client):
    def has_key():
        return any(b"jane@" in each.read_bytes() for each in database_path(cluster, "a").parent.glob("state.db*"))

    async with client.worker(receiving_alone):
        await has_status(await client.agent("a").start(receiving_alone, "jane@example.com"), "waiting")
        assert has_key()
        await client.agent("a").erase(wait_s=15)
    assert not has_key()


@simulated()
async def test_a_clock_that_was_ahead_does_not_stop_a_rate(cluster, client):
    async with client.worker(receiving_alone):
        for name, offset_s in ("ahead", 86400), ("right", 0):
            cluster.jump_clock("a", offset_s)
            await cluster.sleep(5)
            await client.agent(name).start(receiving_alone, id="r")
            assert await finish(client, name) == "end"
