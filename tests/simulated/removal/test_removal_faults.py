"""Deletions, compactions and copies happen once and whole under faults, and survive snapshots, restores and upgrades.

Set `REMOVAL_SEEDS=100` to run more seeds.
"""

from __future__ import annotations

import asyncio
import os
import random

import pytest

from tallystick import Unavailable, Undecided, ops
from tallystick.testing import SimCluster
from tallystick_node.storage.state.database import Database
from tests.seeds.nemesis import Nemesis
from tests.seeds.restored_backups import restore_all
from tests.seeds.script import ScriptRunner
from tests.simulated.harness.removal import checkpoint_names, database_path, names, play, verify_all
from tests.simulated.nodes.test_backups import saved
from tests.unit.storage.state.helpers import rows_digest

SEEDS = int(os.environ.get("REMOVAL_SEEDS", "3"))
SECONDS = 15.0
KINDS = ("kill", "power_cut", "stop", "partition", "pause", "drop", "blackout")


async def answered(call):
    """Repeat a call, which has its key, until it is answered. The scenario's time limit ends it otherwise."""
    while True:
        try:
            return await call()
        except Unavailable, Undecided:
            await asyncio.sleep(0.2)


async def move(client, own, key):
    async with client.transaction(idempotency_key=key) as team:
        team.agent(f"{own}/count").append(ops.increment("/n"))
        team.agent(f"{own}/copy/1").delete()
        team.delete_prefix(f"{own}/copy/2")
    return team.result.deleted


async def one_round(client, own, number):
    """Each answer is the only right one if every request has one effect: a second one would be refused or counted."""
    agent, key = client.agent(f"{own}/source"), f"r{number}"
    for name in ("old", "new"):
        options = {"checkpoint": f"{name}-{number}", "idempotency_key": f"{key}-{name}"}
        await answered(lambda options=options: agent.append(ops.increment("/n"), **options))
    assert await answered(lambda: agent.delete_checkpoints([f"old-{number}"], idempotency_key=key)) == 1
    assert (await answered(lambda: agent.compact(before=2 * number + 1))).oldest_seq == 2 * number + 1
    for name in "1234":
        copy = await answered(lambda name=name: agent.copy_to(f"{own}/copy/{name}", idempotency_key=key))
    assert await answered(lambda: checkpoint_names(copy)) == [f"new-{number}"]
    assert (await answered(copy.read)).state == {"n": 2 * number + 2}
    assert await answered(lambda: move(client, own, key)) == (f"{own}/copy/1", f"{own}/copy/2")
    assert await answered(lambda: client.team(f"{own}/copy/").delete(idempotency_key=key)) == 2
    assert (await answered(client.agent(f"{own}/count").read)).state == {"n": number + 1}


async def assert_equal_rows(cluster):
    await cluster.wait_equal(within_s=60)
    await cluster.restart(*cluster.node_ids)
    first, *others = [rows_digest(database_path(cluster, each)) | {"meta": ""} for each in cluster.node_ids]
    assert others == [first] * len(others)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_each_request_has_one_effect_whatever_fails(seed):
    async def work(cluster, own, ends_s):
        rng, number = random.Random(own), 0
        async with cluster.connect(timeout_s=2.0) as client:
            while cluster.now_s < ends_s:
                await one_round(client, own, number)
                number += 1
                await asyncio.sleep(rng.uniform(0.0, 1.5))
        return number

    async def scenario(cluster, _):
        ends_s = cluster.now_s + SECONDS
        working = asyncio.gather(*[work(cluster, own, ends_s) for own in ("ann", "bob")])
        await ScriptRunner(cluster).run(Nemesis.script(seed, list(cluster.node_ids), SECONDS, KINDS))
        cluster.heal()
        cluster.resume(*cluster.node_ids)
        while any(node.is_ending for node in cluster.nodes.values()):
            await cluster.sleep(0.1)
        for node in cluster.nodes.values():
            node.start()
        assert min(await working) > 0
        await assert_equal_rows(cluster)

    play(scenario, nodes=3, seed=seed, small_journals=True)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("command", ["DeleteCheckpoints", "CompactLog", "CopyAgent", "DeleteAgents"])
def test_the_leader_is_killed_between_commit_and_answer(monkeypatch, command):
    apply, killed = Database.apply, []

    async def scenario(cluster, client):
        def then_killed(database, entries):
            applied = [getattr(each, "command", each) for _, _, commands, _ in entries for each in commands]
            is_wanted = any(type(each).__name__ == command for each in applied)
            if is_wanted and not killed:
                killed.append(leader)
                asyncio.get_running_loop().call_soon(cluster.kill, leader)
            return apply(database, entries)

        leader = await cluster.wait_for_leader()
        monkeypatch.setattr(Database, "apply", then_killed)
        await one_round(client, "ann", 0)
        assert killed
        await cluster.start(leader)
        await assert_equal_rows(cluster)

    play(scenario, nodes=3)


async def assert_remembered(client):
    """After the first round: its requests are still recognized, and the next round works."""
    source = client.agent("ann/source")
    await source.copy_to("ann/copy/1", idempotency_key="r0")
    await source.append(ops.increment("/n"), checkpoint="old-0", idempotency_key="r0-old")
    assert await move(client, "ann", "r0") == ("ann/copy/1", "ann/copy/2")
    assert (await names(client, "ann/"), await checkpoint_names(source)) == (["ann/count", "ann/source"], ["new-0"])
    await one_round(client, "ann", 1)


@pytest.mark.slow
def test_a_node_that_installs_a_snapshot_recognizes_retries(monkeypatch):
    adopt, adopted = Database.adopt, []
    monkeypatch.setattr(Database, "adopt", lambda database, move: adopted.append(adopt(database, move)))

    async def scenario(cluster, client):
        away = cluster.others(await cluster.wait_for_leader())[0]
        await cluster.stop(away)
        await one_round(client, "ann", 0)
        for _ in range(30):
            await client.agent("filler").append(ops.set("/text", "x" * 1000))
            await cluster.sleep(0.3)
        await cluster.start(away)
        await cluster.wait_equal()
        assert adopted
        await assert_remembered(client)
        await assert_equal_rows(cluster)

    play(scenario, nodes=3, small_journals=True)


@pytest.mark.slow
def test_a_restored_cluster_recognizes_retries():
    async def take(_, client):
        await one_round(client, "ann", 0)
        await (await client.agent("ann/source").copy_to("kept")).compact()
        return await saved(client)

    async def look(cluster):
        async with cluster.connect() as client:
            await assert_remembered(client)
            assert (await client.agent("kept").read(checkpoint="new-0")).state == {"n": 2}
        await verify_all(cluster)

    backup = play(take)
    with SimCluster(nodes=3, seed=2) as cluster:
        restore_all(cluster, backup)
        cluster.run(look)
