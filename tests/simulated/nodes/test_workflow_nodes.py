"""Runs, inboxes and schedules in backups and snapshots, under faults of nodes and clocks, and during an upgrade."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import Unavailable, ops
from tallystick.testing import SimCluster, eventually
from tallystick.v1 import common_pb2, step_pb2, workflow_pb2
from tallystick_node.core import limits
from tests.seeds.restored_backups import restore_all
from tests.simulated.harness.removal import play, verify_all
from tests.simulated.nodes.test_backups import saved
from tests.simulated.workflows.harness import has_status


@tallystick.workflow
async def receiving(agent):
    return await agent.receive()


@tallystick.workflow
async def never_suspended(agent):
    await asyncio.sleep(86400)


@tallystick.step
async def key_of_payment(effect_key):
    return effect_key


@tallystick.workflow
async def paying_child(agent):
    return await key_of_payment()


@tallystick.workflow
async def runs_its_child(agent):
    await agent.receive()
    other = await agent.client.agent("other").start(paying_child, id=await agent.random_id())
    assert other.id != await agent.random_id()
    return [await agent.client.agent("child").run(paying_child), await other.result()]


@pytest.mark.slow
def test_a_restored_store_starts_nothing_until_it_is_resumed():
    async def take(cluster):
        async with cluster.connect() as client, client.worker(receiving):
            await client.agent("timed").schedule("often", receiving, cron="* * * * *")
            await has_status(await client.agent("waiting").start(receiving, id="r"), "waiting")
            await client.agent("queued").send("sent before")
            await client.agent("queued").start(receiving, id="r", at=5)
            await has_status(await client.agent("running").start(receiving, id="r"), "running")
            return await saved(client), (await client.agent("running").describe_lease()).epoch

    async def look(cluster):
        async with cluster.connect() as client, client.worker(receiving):
            handles = [client.agent(name).get_run("r") for name in ("waiting", "running", "queued")]
            for name in ("waiting", "running"):
                await client.agent(name).send(f"to {name}")
            await cluster.sleep(200)
            await cluster.restart(*cluster.node_ids)
            assert [run.status async for run in client.runs()] == ["queued"] * 3
            assert [await client.resume_runs(), await client.resume_runs()] == [True, False]
            results = [await run.result(timeout_s=2) for run in handles]
            assert results == ["to waiting", "to running", "sent before"]
            assert (await client.agent("running").describe_lease()).epoch > old_epoch
            assert len([run async for run in client.runs(prefix="timed")]) == 1
        await verify_all(cluster)

    with SimCluster(nodes=1, seed=1) as cluster:
        backup, old_epoch = cluster.run(take)
    with SimCluster(nodes=3, seed=1) as cluster:
        restore_all(cluster, backup)
        cluster.run(look)


@pytest.mark.slow
def test_a_node_that_has_seen_no_workflow_catches_up_by_a_snapshot_and_serves_workers(caplog):
    async def scenario(cluster, client):
        await client.agent("erased").append(ops.set("/n", 1))
        await cluster.wait_equal()
        await cluster.kill("c")
        run = await client.agent("a").start(receiving)
        await client.agent("a").send("hello")
        await client.agent("erased").erase(wait_s=15)  # That also removes the journal which "c" needs.
        await cluster.start("c")
        await cluster.wait_equal()
        assert "snapshot_installed" in [getattr(record, "event", "") for record in caplog.records]
        async with cluster.connect(nodes=["c"]) as behind, behind.worker(receiving):
            assert await run.result(timeout_s=1) == "hello"

    caplog.set_level("INFO")
    play(scenario, nodes=3)


@pytest.mark.slow
def test_no_timer_fires_or_is_set_while_the_clocks_disagree():
    async def scenario(cluster, client):
        await client.agent("timed").schedule("hourly", receiving, cron="@hourly")
        later = await client.agent("later").start(receiving, at=3600)
        await cluster.wait_equal()
        cluster.kill("a", "b", "c")
        cluster.jump_clock("a", 86400)
        cluster.jump_clock("b", 2 * 86400)
        await cluster.start("a", "b")
        async with cluster.connect(nodes=["a", "b"], timeout_s=10) as other, other.worker(receiving):
            await other.agent("now").send("hello")
            assert await (await other.agent("now").start(receiving)).result(timeout_s=10) == "hello"
            with pytest.raises(Unavailable, match="clocks of the nodes disagree"):
                await other.agent("new").start(receiving, at=60)
            assert [(run.agent, run.status) async for run in other.runs()] == [("now", "done"), ("later", "queued")]
            limited = await other.agent("limited").start(receiving, timeout=5)
            await has_status(limited, "waiting")
            async with other.worker(never_suspended):
                busy = await other.agent("busy").start(never_suspended, timeout=5)
                await has_status(busy, "running")
                cluster.jump_clock("a", 2 * 86400)
                await has_status(later, "waiting")
                for run in (limited, busy):  # Their time limits begin once the clocks agree.
                    await has_status(run, "cancelled")
                assert (await busy.info()).detail == (await limited.info()).detail
        await cluster.start("c")

    play(scenario, nodes=3)


def test_a_step_that_was_begun_by_a_dead_worker_takes_a_message():
    async def scenario(_cluster, client):
        agent, calls = client.agent("a"), client._calls
        ref = common_pb2.AgentRef(namespace=client.namespace, agent="a")
        begin = step_pb2.BeginStepRequest(agent=ref, name="receive")
        await calls.write(lambda node: node.steps.BeginStep, begin, key="", timeout_s=None)
        for message in (1, 2):
            await agent.send(message)
        take = workflow_pb2.TakeMessageRequest(agent=ref, step="receive")
        for _ in range(2):
            taken = await calls.write(lambda node: node.workflows.TakeMessage, take, key="", timeout_s=None)
            assert taken.value == b"1"
        assert [(step.attempt, step.status.name) async for step in agent.steps.list()] == [(2, "COMPLETED")]

    play(scenario)


@pytest.mark.slow
def test_the_next_leader_passes_on_a_cancel_that_has_not_reached_all_children(monkeypatch):
    async def scenario(cluster, client):
        async with client.worker(starting):
            run = await client.agent("parent").start(starting, 30)
            await has_status(run, "waiting")
        await run.cancel()
        assert [each async for each in client.runs(status="queued", prefix="child")]
        leader = await cluster.wait_for_leader()
        cluster.kill(leader)

        async def all_cancelled():
            return len([each async for each in client.runs(status="cancelled")]) == 30

        await eventually(all_cancelled, within_s=10, what="all children are cancelled")
        await cluster.start(leader)

    monkeypatch.setattr(limits, "RUNS_CANCELLED_AT_ONCE", 1)
    play(scenario, nodes=3)


@tallystick.workflow
async def awaiting(agent):
    return await agent.client.agent("awaited").get_run("r").result()


@pytest.mark.slow
def test_the_leader_wakes_the_waiters_that_were_too_many_for_one_command(monkeypatch):
    async def scenario(_cluster, client):
        async with client.worker(receiving, awaiting):
            await client.agent("awaited").start(receiving, id="r")
            waiters = [await client.agent(f"waiter/{number}").start(awaiting) for number in range(3)]
            for run in waiters:
                await has_status(run, "waiting")
            await client.agent("awaited").send("hello")
            assert [await run.result(timeout_s=1) for run in waiters] == ["hello"] * 3

    monkeypatch.setattr(limits, "RUNS_WOKEN_AT_ONCE", 1)
    play(scenario, nodes=1)


def test_a_repeated_claim_that_finds_no_run_still_stops_its_first_attempt():
    async def scenario(_cluster, client):
        async def claim(key, **options):
            work = workflow_pb2.Work(namespace=client.namespace, workflows=[receiving.name], holder="worker")
            request = workflow_pb2.ClaimRunsRequest(
                work=work, max_recoveries=[0], claim=key, ttl_ms=1000, limit=1, **options
            )
            return (await client._calls.write(lambda node: node.workflows.ClaimRuns, request, key="", timeout_s=5)).runs

        assert not await claim("first", is_repeated=True)
        await client.agent("a").start(receiving)
        assert not await claim("first")
        assert await claim("second")

    play(scenario, nodes=1)


@tallystick.workflow
async def starting(agent, count):
    for number in range(count):
        await agent.client.agent(f"child/{number}").start(receiving)
    await agent.receive()


@pytest.mark.slow
def test_a_worker_leaves_a_node_that_is_cut_off_while_runs_of_others_become_due():
    async def scenario(cluster, client):
        follower = cluster.others(await cluster.wait_for_leader())[0]
        for second in range(1, 40):
            await client.agent(f"others/{second}").start(receiving, at=second)
        await client.agent("own/a").send("hello")
        async with cluster.connect(nodes=[follower, *cluster.others(follower)]) as own:
            own._calls.endpoints.move_to(own._calls.endpoints.all()[0])
            async with own.worker(receiving, prefix="own/"):
                await asyncio.sleep(1)
                cluster.partition([follower], cluster.others(follower))
                run = await client.agent("own/a").start(receiving)
                assert await run.result(timeout_s=20) == "hello"
        cluster.heal()

    play(scenario, nodes=3)


@pytest.mark.slow
def test_children_in_agent_run_or_with_a_random_id_keep_their_effect_keys_after_a_restore():
    async def pay(cluster):
        async with cluster.connect() as client, client.worker(runs_its_child, paying_child):
            await client.resume_runs()
            run = await client.agent("parent").start(runs_its_child, id="r")
            await has_status(run, "waiting")
            backup = await saved(client)
            await client.agent("parent").send("go")
            return backup, await run.result()

    with SimCluster(nodes=1, seed=1) as cluster:
        backup, key = cluster.run(pay)
    with SimCluster(nodes=1, seed=2) as cluster:
        restore_all(cluster, backup)
        assert cluster.run(pay)[1] == key
