"""Idle stretches of virtual time are skipped, and an agent observes the same as without skipping."""

from __future__ import annotations

import asyncio
import contextlib
import functools

import pytest

from tallystick import Consistency, LeaseChange, LeaseEvent, RetentionPolicy, TallystickError, Unavailable, ops
from tallystick.history import beginning
from tallystick.testing import SimCluster
from tallystick.v1.context_pb2 import PresenceState
from tallystick_node.sim.idle_skip import is_cut_off
from tests.simulated.payloads.test_payload_retention import is_there
from tests.simulated.runs.test_leases import freeze

HOUR_S = 3600
DAY_S = 24 * HOUR_S
STRETCH_S = 25.0
"""Long enough for a skip, and short enough to simulate without one."""


def run(scenario, **options):
    """Return the scenario's result, the number of skips, and the trace hash."""
    with SimCluster(seed=1, **options) as cluster:
        skips = []
        skip = cluster.loop.skip
        cluster.loop.skip = lambda *args: (skips.append(args), skip(*args))
        return cluster.run(scenario), len(skips), cluster.trace_hash


def compare(scenario, *, within_s=0.3, **options):
    """The scenario returns facts, which must be equal in both runs, and times, which must be near."""
    (facts, times), skips, _ = run(scenario, **options)
    (plain_facts, plain_times), plain_skips, _ = run(scenario, skip_idle=False, **options)
    assert skips > plain_skips == 0
    assert facts == plain_facts
    assert times == pytest.approx(plain_times, abs=within_s, rel=0)
    return facts, times


async def facts_of(cluster):
    return [
        (each.role, each.leader_id, each.term, each.alarms, each.applied_index, abs(each.clock_offset_ms) < 10)
        for each in await cluster.statuses()
    ]


async def abandon_lease(client, ttl_s):
    await freeze(await client.agent("worker").lease(ttl_s=ttl_s).__aenter__())


async def expiry(client):
    async with contextlib.aclosing(client.watch()) as events:
        async for event in events:
            if isinstance(event, LeaseEvent) and event.change is LeaseChange.EXPIRED:
                return
    raise AssertionError("the watch ended")


FAULTS = {
    "none": lambda cluster, leader: None,
    "leader killed": lambda cluster, leader: cluster.kill(leader),
    "leader paused": lambda cluster, leader: cluster.pause(leader),
    "leader cut off": lambda cluster, leader: cluster.partition([leader]),
}


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_lease_expires_at_the_same_time_and_nodes_recover_alike(fault):
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        FAULTS[fault](cluster, leader)
        await cluster.sleep(2)
        async with cluster.connect(nodes=cluster.others(leader)) as client:
            await abandon_lease(client, STRETCH_S)
            await expiry(client)
            expired_s = cluster.now_s
            cluster.heal()
            cluster.resume(leader)
            await cluster.start(leader)
            await cluster.wait_equal()
            await cluster.sleep(0.5)
            await client.agent("x").append(ops.set("/n", 1))
            (mutation,) = [each async for each in client.agent("x").log()]
            assert mutation.time_unix_ms / 1000 == pytest.approx(cluster.now, abs=0.1, rel=0)
            await cluster.wait_equal()
            uptimes = [status.uptime_s > STRETCH_S for status in await cluster.statuses()]
            return (await facts_of(cluster), uptimes), [expired_s]

    compare(scenario)


@pytest.mark.slow
def test_timers_timeouts_and_renewals_keep_their_times():
    async def scenario(cluster):
        times = []
        async with (
            cluster.connect() as one,
            cluster.connect() as two,
            (agent := one.agent("w")).lease(ttl_s=150) as lease,
        ):
            asyncio.get_running_loop().call_later(17, lambda: times.append(cluster.now_s))
            with contextlib.suppress(TallystickError):
                async with two.agent("w").lease(wait_s=40):
                    pytest.fail("two holders")
            times.append(cluster.now_s)
            await cluster.sleep(200)
            await agent.append(ops.set("/n", 1))
            return (lease.is_held, await facts_of(cluster)), [*times, lease.remaining_s]

    (is_held, _), times = compare(scenario, nodes=1, within_s=0.05)
    assert is_held
    assert len(times) == 3


@pytest.mark.slow
def test_a_node_without_a_leader_knows_how_long_it_has_had_none():
    async def scenario(cluster):
        cluster.kill("b", "c")
        await cluster.sleep(60)
        node, _ = cluster.nodes["a"].running
        async with cluster.connect(timeout_s=3, consistency=Consistency.LINEARIZABLE) as client:
            with pytest.raises(Unavailable):
                await client.agent("x").read()
        return await facts_of(cluster), [node._parts.status.node_position().age_ms / 1000]

    compare(scenario)


async def note_next_event(cluster, client, times):
    async with contextlib.aclosing(client.watch()) as events:
        await anext(events)
        times.append(cluster.now_s)


async def removal_by_age(cluster, age_s):
    """Return whether the data is there before and after its age, and the times of the removal and of the runs."""
    facts, times = [], []
    async with cluster.connect() as client:
        await client.retention.set(RetentionPolicy(max_age_s=age_s))
        payload = await client.payloads.put(b"unused")
        for number in range(3):
            await client.agent("x").append(ops.set("/n", number))
        watching = asyncio.create_task(note_next_event(cluster, client, times))
        for share in (0.9, 0.5, 2):
            await cluster.sleep(share * age_s)
            facts.append((await beginning(client.agent("x")) is None, await is_there(client, payload)))
            retention = (await cluster.status(await cluster.wait_for_leader())).retention
            times.append(retention.run_unix_ms / 1000)
        await watching
    return facts, times


@pytest.mark.slow
def test_removal_by_age_runs_at_the_same_times():
    scenario = functools.partial(removal_by_age, age_s=50)
    facts, _ = compare(scenario, nodes=1, retention_every_s=7.0, payload_grace_s=100.0)
    assert facts == [(True, True), (False, True), (False, False)]


@pytest.mark.slow
def test_removal_by_age_after_a_month():
    scenario = functools.partial(removal_by_age, age_s=30 * DAY_S)
    (facts, _), skips, _ = run(scenario, payload_grace_s=60 * DAY_S)
    assert facts == [(True, True), (False, True), (False, False)]
    assert skips < 30


@pytest.mark.slow
def test_an_hours_lease_expires_within_the_default_limit_and_the_run_repeats():
    async def scenario(cluster):
        async with cluster.connect() as client:
            await abandon_lease(client, HOUR_S)
            began_s = cluster.now_s
            await expiry(client)
            return cluster.now_s - began_s

    first = run(scenario)
    assert HOUR_S <= first[0] < HOUR_S + 0.6
    assert run(scenario) == first


@pytest.mark.slow
def test_open_documents_go_on_after_a_day_and_edits_meet_after_a_partition():
    async def scenario(cluster):
        async with (
            cluster.connect(nodes=["a"]) as one,
            cluster.connect(nodes=["b"]) as two,
            one.context("plan") as mine,
            two.context("plan") as yours,
        ):
            cluster.partition(["a"])
            mine.map("tasks")["early"] = 1
            await cluster.sleep(DAY_S)
            assert yours.to_json() == {}
            cluster.heal()
            await cluster.sleep(DAY_S)
            assert yours.to_json() == {"tasks": {"early": 1}}
            yours.map("tasks")["late"] = 2
            await cluster.sleep(1)
            return mine.to_json()

    assert run(scenario, contexts=True)[0] == {"tasks": {"early": 1, "late": 2}}


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("is_cut", [False, True])
def test_a_day_is_skipped_while_a_document_watches_its_node(is_cut):
    async def scenario(cluster):
        async with cluster.connect() as one, one.context("plan") as mine:
            await cluster.sleep(20)
            own = mine._link._stream.endpoint.address.rpartition(":")[0]
            if is_cut:
                cluster.partition([own])
            mine.map("tasks")["early"] = 1
            await cluster.sleep(DAY_S)
            async with cluster.connect(nodes=cluster.others(own)) as two, two.context("plan") as yours:
                return yours.to_json()

    assert run(scenario, contexts=True)[0] == {"tasks": {"early": 1}}


UNSTEADY = {
    "delay": lambda cluster: cluster.delay("clients", "a", 0.3),
    "loss": lambda cluster: cluster.lose("clients", "a", 0.1),
    "cluster time is being corrected": lambda cluster: [cluster.jump_clock(node, -3) for node in cluster.node_ids],
    "clocks differ": lambda cluster: cluster.jump_clock("a", 60),
    "stuck disk": lambda cluster: cluster.nodes["a"].machine.stick(),
    "slow disk": lambda cluster: setattr(cluster.nodes["a"].machine, "sync_s", (0.1, 0.2)),
}


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("fault", UNSTEADY)
def test_nothing_is_skipped_under_a_fault_that_needs_each_step(fault):
    async def scenario(cluster):
        await cluster.sleep(1)
        UNSTEADY[fault](cluster)
        await cluster.sleep(STRETCH_S)

    assert run(scenario, nodes=2)[1] == 0


@pytest.mark.slow
def test_looking_for_an_idle_stretch_leaves_the_trace_alone():
    async def scenario(cluster):
        await cluster.sleep(15)

    assert run(scenario) == run(scenario, skip_idle=False)


@pytest.mark.slow
def test_the_presence_of_a_client_whose_node_died_ends_at_the_same_time():
    async def scenario(cluster):
        async with cluster.connect() as client, client.context("plan") as plan:
            node, _ = cluster.nodes["a"].running
            presence = node._parts.contexts.get().hub.presence
            plan.presence.set({"doing": "review"})
            await cluster.sleep(1)
            (guid,) = presence._documents
        presence.set(guid, [PresenceState(writer=99, clock=1, state=b"{}")], is_local=False)  # its node has died
        gone_s = []
        notify = presence._notify
        presence._notify = lambda *args: (
            gone_s.extend(cluster.now_s for each in args[2] if each.writer == 99),
            notify(*args),
        )
        await cluster.sleep(90)
        return len(gone_s), gone_s

    assert compare(scenario, nodes=1, contexts=True)[0] == 1


@pytest.mark.slow
@pytest.mark.parametrize("heal_after_s", [None, 45])
def test_a_holder_that_is_cut_off_loses_or_keeps_its_lease_as_without_skipping(heal_after_s):
    async def scenario(cluster):
        async with cluster.connect(name="holder") as holder, holder.agent("w").lease(ttl_s=60) as lease:
            cluster.partition(["holder"])
            asyncio.get_running_loop().call_later(heal_after_s or HOUR_S, cluster.heal)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(lease.wait_lost(), 62)
            ended_s = cluster.now_s
            cluster.heal()
            return lease.is_lost, [ended_s]

    assert compare(scenario, nodes=1, within_s=0.1)[0] == (heal_after_s is None)


@pytest.mark.slow
def test_the_lease_of_a_holder_that_is_cut_off_expires_with_little_simulated_time():
    async def scenario(cluster):
        async with cluster.connect(name="holder") as holder, cluster.connect() as other:
            async with holder.agent("w").lease(ttl_s=HOUR_S) as lease:
                cluster.partition(["holder"])
                began_s = cluster.now_s
                await expiry(other)
                assert HOUR_S <= cluster.now_s - began_s < HOUR_S + 0.6
                assert await lease.wait_lost()
                cluster.heal()
            assert cluster._limit.timer.when_s - cluster.now_s > HOUR_S - 60  # the default limit is not used up
            return cluster.now_s - began_s

    with SimCluster(seed=1) as cluster:
        skipped_s, skip = [], cluster.loop.skip
        cluster.loop.skip = lambda seconds, moved: (skipped_s.append(seconds), skip(seconds, moved))
        assert cluster.run(scenario) - sum(skipped_s) < 60


@pytest.mark.slow
def test_a_holder_learns_of_its_loss_on_time_while_no_node_counts_the_lease():
    async def scenario(cluster):
        async with cluster.connect() as holder, holder.agent("w").lease(ttl_s=60) as lease:
            cluster.kill("a")
            return await lease.wait_lost(), [cluster.now_s]

    assert compare(scenario, nodes=1, within_s=0.1)[0]


def test_a_holder_that_reaches_one_node_is_not_cut_off():
    async def scenario(cluster):
        async with cluster.connect(name="holder") as holder:
            found = []
            for node in cluster.node_ids:
                found.append(is_cut_off(holder._calls, cluster.loop.on_idle._is_unreachable))
                cluster.cut(node, "holder")
            return [*found, is_cut_off(holder._calls, cluster.loop.on_idle._is_unreachable)]

    assert run(scenario)[0] == [False, False, False, True]
