"""Nodes that return with writes that the others lost, are cut off, are not listed, or cannot be reached."""

from __future__ import annotations

from copy import replace

import pytest

from tallystick import Consistency, NoLeader, ops
from tallystick.testing import SimCluster
from tallystick_node.config.values import Member
from tallystick_node.sim import lost_data
from tests.unit.access.audit.helpers import logged
from tests.wait import until


async def write(cluster, name, count):
    async with cluster.connect(timeout_s=60.0) as client:
        for number in range(count):
            await client.agent(name).append(ops.set("/n", number), ops.set("/text", "x" * 300))


async def read_locally(cluster, node_id, name, consistency=Consistency.LOCAL):
    async with cluster.connect_via(node_id, timeout_s=1.0) as client:
        return (await client.agent(name).rehydrate(consistency=consistency)).seq


@pytest.mark.slow
@pytest.mark.parametrize("erases", [False, True])
def test_a_snapshot_does_not_replace_the_only_copy_of_writes(erases):
    async def scenario(cluster):
        await write(cluster, "yesterday", 1)
        await cluster.wait_equal()
        cluster.kill("a", "b", "c")
        for name in "bc":
            cluster.keep_folder(name)
        await cluster.start("a", "b", "c")
        await write(cluster, "today", 5)
        await cluster.wait_equal()
        cluster.kill("a", "b", "c")
        for name in "bc":
            lost_data.bring_back(cluster.nodes[name])
        await cluster.start("b", "c")
        await write(cluster, "other", 40)
        async with cluster.connect(timeout_s=60.0) as client:
            if erases:
                await client.agent("other").delete()
            await cluster.sleep(12.0)
            assert (await cluster.status(await cluster.wait_for_leader())).first_index > 20
            for _ in range(2):  # also after a restart
                cluster.kill("a")
                await cluster.start("a")
                await until(lambda: cluster.nodes["a"].has_lost_writes, within_s=30.0)
                assert (await cluster.status("a")).alarms == ("LOST_WRITES:a",)
                assert await read_locally(cluster, "a", "today") == 5
            await lost_data.replace_all(client, ["a"])
        await cluster.wait_equal()
        assert list(cluster.nodes["a"].config.data_folder.glob("replaced-*/state.db"))

    with SimCluster(nodes=3, seed=1, small_journals=True) as cluster:
        cluster.run(scenario)


@pytest.mark.slow
def test_an_ordinary_catch_up_after_removals_raises_no_alarm(caplog):
    async def scenario(cluster):
        for name in ("deleted", "created again", "compacted", "kept"):
            await write(cluster, name.replace(" ", "-"), 3)
        await cluster.wait_equal()
        cluster.kill("a")
        async with cluster.connect(timeout_s=60.0) as client:
            await client.agent("deleted").delete()
            await client.agent("created-again").delete()
            await write(cluster, "created-again", 30)
            await client.agent("compacted").compact()
        await cluster.sleep(12.0)
        await cluster.start("a")
        await cluster.wait_equal()
        assert (await cluster.status("a")).alarms == ()

    caplog.set_level("INFO", "tallystick_node.snapshots")
    with SimCluster(nodes=3, seed=1, small_journals=True) as cluster:
        cluster.run(scenario)
    assert logged(caplog, "snapshot_installed")


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [False, True])
def test_a_node_without_a_leader_refuses_reads_after_the_maximum_age(is_leader):
    async def scenario(cluster):
        await write(cluster, "x", 1)
        await cluster.wait_equal()
        await cluster.sleep(20.0)
        leader = await cluster.wait_for_leader()
        node = leader if is_leader else cluster.others(leader)[0]
        cluster.partition([node], cluster.others(node))
        await cluster.sleep(6.0)
        assert await read_locally(cluster, node, "x") == 1
        await cluster.sleep(8.0)
        for consistency in (Consistency.LOCAL, Consistency.SESSION):
            with pytest.raises(NoLeader, match="local_reads_max_age_s"):
                await read_locally(cluster, node, "x", consistency)
        await cluster.restart(node)  # it answers status calls, and gets no new time
        with pytest.raises(NoLeader, match="local_reads_max_age_s"):
            await read_locally(cluster, node, "x")
        cluster.heal()
        await cluster.sleep(5.0)
        assert await read_locally(cluster, node, "x") == 1

    with SimCluster(nodes=3, seed=1, local_reads_max_age_s=10.0) as cluster:
        cluster.run(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("listed_only", [False, True])
def test_a_stray_node_joins_only_without_the_list(listed_only, caplog):
    async def scenario(cluster):
        await write(cluster, "x", 1)
        stray = cluster.nodes["d"] = cluster._make_node("d", cluster.rng, "abcd", join=True)
        stray.start()
        await cluster.sleep(15.0)
        async with cluster.connect(timeout_s=60.0) as client:
            assert len(await client.members.list()) == (3 if listed_only else 4)
            if listed_only:
                assert logged(caplog, "not_listed") and logged(caplog, "unlisted_node_refused")
                await client.members.add("d", client_endpoint="d:7420", peer_endpoint="d:7421")
                await cluster.sleep(15.0)
            cluster.kill("c")
            assert cluster.lose_folder("c")
            await cluster.start("c")
            await cluster.sleep(30.0)
            assert [each.node_id for each in await client.members.list() if not each.is_learner] == list("abcd")

    with SimCluster(nodes=3, seed=1, auto_join=True, auto_join_listed_only=listed_only) as cluster:
        cluster.run(scenario)
    assert bool(logged(caplog, "auto_join_open")) != listed_only


@pytest.mark.slow
def test_a_restarted_node_is_ready_only_once_each_running_voter_reaches_it():
    async def scenario(cluster):
        def is_ready(name):
            return cluster.nodes[name].running[0].is_ready

        await until(lambda: all(map(is_ready, "abc")), within_s=10.0)
        stale, restarted = cluster.others(await cluster.wait_for_leader())
        config = cluster.nodes[stale].config
        members = (
            Member(restarted, f"{restarted}:1", f"{restarted}:2") if each.node_id == restarted else each
            for each in config.members
        )
        cluster.nodes[stale].config = replace(config, members=tuple(members))
        await cluster.restart(stale)
        await cluster.sleep(5.0)
        assert is_ready(restarted), "another node's fault does not take it out of service"
        await cluster.restart(restarted)
        await cluster.sleep(20.0)
        assert not is_ready(restarted)
        cluster.kill(stale)
        await until(lambda: is_ready(restarted), "a voter that is down does not count", within_s=10.0)

    with SimCluster(nodes=3, seed=1, health_address="unused:1") as cluster:
        cluster.run(scenario)
