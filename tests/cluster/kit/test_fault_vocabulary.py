"""Each fault of the test kit has the same visible effect on real nodes and in the simulation."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import re
from itertools import permutations, product

import pytest

from tallystick import Consistency, NotFound, Reason, Unavailable, Undecided, ops
from tallystick._common.call_limits import FRAMES_FROM_CALL
from tallystick.testing import LocalCluster, SimCluster, SyncLocalCluster, eventually

WAIT_S = 60.0
BRIEF_S = 0.3
"""Time for a call that a fault must stop. A busy machine can only make it fail too."""
VOCABULARY = (
    *("partition", "partitioned", "cut", "mend", "heal", "drop", "delay", "lose", "fail_next"),
    *("kill", "pause", "resume", "stop", "start", "restart", "rolling_restart"),
    *("power_cut", "jump_clock", "fill_disk", "heal_disk", "connect", "connect_via", "sleep"),
)
ONLY_SIMULATED = {"connect": {"observe", "identity"}, "resume": {"clock_stood"}}
SCENARIOS = []


def scenario(function):
    SCENARIOS.append(function)
    return function


class Stage:
    """A cluster, its leader, and clients of a new namespace that are closed after the scenario."""

    def __init__(self, cluster, namespace, leader, stack):
        self.cluster, self.namespace, self.leader, self._stack = cluster, namespace, leader, stack
        self.follower, self.third = cluster.others(leader)

    async def client(self, **options):
        client = await self._stack.enter_async_context(
            self.cluster.connect(self.namespace, timeout_s=WAIT_S, **options)
        )
        for _ in range(FRAMES_FROM_CALL + 1):  # so that it has its TCP connection too
            await client.agent("warm-up").append(ops.increment("/n"))
        return client

    async def via(self, node_id):
        return await self._stack.enter_async_context(self.cluster.connect_via(node_id, self.namespace))

    async def reaches(self, client, node_id):
        async def answers():
            with contextlib.suppress(Unavailable):
                return await client.status(self.cluster.endpoint(node_id), timeout_s=5)

        await eventually(answers, within_s=WAIT_S, what=f"an answer of {node_id}")

    async def misses(self, client, node_id):
        with pytest.raises(Unavailable):
            await client.status(self.cluster.endpoint(node_id), timeout_s=BRIEF_S)

    async def until(self, node_id, holds):
        async def look():
            status = await self.cluster.status(node_id)
            return status is not None and holds(status)

        await eventually(look, within_s=WAIT_S, what=f"a status of {node_id}")

    async def is_behind(self, client, node_id):
        """Write, and check that the node does not get it."""
        revision = (await write(client)).revision.position
        await self.cluster.sleep(BRIEF_S)
        assert (await self.cluster.status(node_id)).revision.position < revision
        return revision


async def write(client, **options):
    return await client.agent("x").append(ops.increment("/n"), **options)


async def count(client, **options):
    try:
        return (await client.agent("x").read(**options)).state["n"]
    except NotFound:
        return 0


async def until_count(client, expected, **options):
    async def look():
        return await count(client, **options) == expected

    await eventually(look, within_s=WAIT_S, what=f"the count {expected}")


async def cannot_write(client):
    with pytest.raises((Unavailable, Undecided)):
        await client.agent("lost").append(ops.increment("/n"), timeout_s=BRIEF_S)


@scenario
async def partition_and_heal(cluster, stage):
    client = await stage.client()
    await cluster.partition([stage.leader])
    assert await cluster.wait_for_leader(among=cluster.others(stage.leader)) != stage.leader
    revision = await stage.is_behind(client, stage.leader)
    await stage.reaches(client, stage.leader)
    await cluster.heal()
    await stage.until(stage.leader, lambda status: status.revision.position >= revision)


@scenario
async def cut_and_mend_between_nodes(cluster, stage):
    client = await stage.client()
    for source in cluster.others(stage.follower):
        await cluster.cut(source, stage.follower)
    revision = await stage.is_behind(client, stage.follower)
    for source in cluster.others(stage.follower):
        await cluster.mend(source, stage.follower)
    await stage.until(stage.follower, lambda status: status.revision.position >= revision)


@scenario
async def cut_of_answers_to_one_client(cluster, stage):
    booker, other = await stage.client(name="booker"), await stage.client()
    await write(booker)
    for node_id in cluster.node_ids:
        await cluster.cut(node_id, "booker")
    writing = asyncio.create_task(write(booker))
    await until_count(other, 2)
    await cluster.sleep(BRIEF_S)
    assert not writing.done()
    for node_id in cluster.node_ids:
        await cluster.mend(node_id, "booker")
    await writing
    assert await count(other) == 2


@scenario
async def named_clients(cluster, stage):
    booker, payer, other = await stage.client(name="booker"), await stage.client(name="payer"), await stage.client()
    with cluster.partitioned(["booker"]):
        await cannot_write(booker)
        await write(payer)
        await write(other)
    with cluster.partitioned(["clients"], [*cluster.node_ids, "payer"]):
        await write(payer)
        await cannot_write(booker)
        await cannot_write(other)
        async with cluster.connect(stage.namespace, name="late") as late:
            await cannot_write(late)
            await cluster.mend("late", stage.follower)
            await cluster.mend(stage.follower, "late")
            await stage.reaches(late, stage.follower)
            await stage.misses(other, stage.follower)
    await write(booker)
    assert await count(other) == 4


@scenario
async def placed_clients(cluster, stage):
    placed, via = await stage.client(place=stage.follower), await stage.via(stage.follower)
    await stage.misses(via, stage.leader)
    with cluster.partitioned(["clients"]):
        await write(placed)
        await until_count(via, 1, consistency=Consistency.LOCAL)
    with cluster.partitioned([stage.follower]):
        await stage.reaches(placed, stage.follower)
        await stage.misses(placed, stage.leader)
    await stage.reaches(placed, stage.leader)


@scenario
async def partitioned_mends_only_its_own_cuts(cluster, stage):
    client = await stage.client(name="booker")
    await cluster.cut("booker", "a")
    async with cluster.partitioned(["booker", "c"], ["a", "b"]):
        with pytest.raises(KeyError), cluster.partitioned(["booker"]):  # noqa: PT012 - the block's end is tested
            await stage.misses(client, "c")
            raise KeyError
        await stage.reaches(client, "c")
        await stage.misses(client, "b")
    await stage.reaches(client, "b")
    await stage.misses(client, "a")


@scenario
async def drop(cluster, stage):
    booker, other = await stage.client(name="booker"), await stage.client()
    await write(booker)
    for node_id in cluster.node_ids:
        await cluster.cut(node_id, "booker")
    writing = asyncio.create_task(write(booker))
    await until_count(other, 2)
    for node_id in cluster.node_ids:
        await cluster.drop(node_id, "booker")
    await cluster.heal()
    assert (await writing).replayed, "the first answer was lost with its connection"
    assert await count(other) == 2


@scenario
async def delay(cluster, stage):
    client = await stage.client(name="booker")
    for links in (product(["booker"], "abc"), product("abc", ["clients"]), permutations("abc", 2)):
        for source, target in links:
            await cluster.delay(source, target, most_s=0.15, least_s=0.1)
        before_s = cluster.now_s
        await write(client)
        assert cluster.now_s - before_s >= 0.1
        await cluster.heal()
    assert await count(client) == 3


@scenario
async def lose(cluster, stage):
    booker, other = await stage.client(name="booker"), await stage.client()
    for share in (1, 0.1):
        for node_id in cluster.node_ids:
            await cluster.lose("booker", node_id, share)
        if share == 1:
            await cannot_write(booker)
            await write(other)
    for _ in range(10):
        await write(booker)
    assert await count(other) == 11


@scenario
async def fail_next(cluster, stage):
    booker, other = await stage.client(name="booker"), await stage.client()
    await cluster.fail_next(client="booker", after_effect=True)
    assert not (await write(other)).replayed
    assert (await write(booker)).replayed
    await cluster.fail_next(10_000)
    await cannot_write(booker)
    await cannot_write(other)
    await cluster.heal()
    await write(booker)
    assert await count(other) == 3


@scenario
async def pause_and_resume(cluster, stage):
    await cluster.pause(stage.follower)
    assert await cluster.status(stage.follower) is None
    revision = (await write(await stage.client(nodes=[stage.leader]))).revision.position
    await cluster.resume(stage.follower)
    await stage.until(stage.follower, lambda status: status.revision.position >= revision)


@scenario
async def kill_power_cut_and_start(cluster, stage):
    client = await stage.client(name="booker")
    await write(client)
    await cluster.kill(stage.follower)
    await cluster.power_cut(stage.leader, stage.third)
    assert not await cluster.statuses()
    await cannot_write(client)
    await cluster.start(*cluster.node_ids)
    await write(client)
    assert await count(client) == 2


@scenario
async def rolling_restart(cluster, stage):
    def steps():
        return re.findall(r" s +(stop|start) ([abc])$", cluster.timeline.report(), re.MULTILINE)

    async def has_started_one():
        return len(steps()) >= before + 2

    client, written, before = await stage.client(), 0, len(steps())
    leader = await cluster.wait_for_leader()
    with cluster.partitioned([cluster.others(leader)[0]]):
        restarting = asyncio.create_task(cluster.rolling_restart())
        await eventually(has_started_one, within_s=WAIT_S, what="the first restart")
        await stage.until(cluster.others(leader)[0], lambda _: True)
        await cluster.sleep(BRIEF_S)
        assert len(steps()) == before + 2, "the next node waits until the first has caught up"
    while not restarting.done():
        await write(client)
        written += 1
        await cluster.sleep(0.05)
    await restarting
    assert await count(client) == written
    assert steps()[before:] == [
        (step, name) for name in (*cluster.others(leader), leader) for step in ("stop", "start")
    ]


@scenario
async def jump_clock_and_now(cluster, stage):
    await cluster.jump_clock(stage.follower, 86_400)
    await stage.until(stage.follower, lambda status: status.clock_offset_ms > 86_000_000)
    assert abs((await write(await stage.client())).time_unix_ms / 1000 - cluster.now) < WAIT_S
    await cluster.jump_clock(stage.follower, 0)
    await stage.until(stage.follower, lambda status: abs(status.clock_offset_ms) < 400_000)


@scenario
async def fill_disk(cluster, stage):
    await cluster.fill_disk(stage.follower)
    await stage.until(stage.follower, lambda status: Reason.DISK_FULL in status.alarms)
    await cluster.heal_disk(stage.follower)
    await stage.until(stage.follower, lambda status: Reason.DISK_FULL not in status.alarms)


@scenario
async def wrong_arguments_change_nothing(cluster, stage):
    client = await stage.client(name="booker")
    before = cluster.timeline.report().count("booker")
    for call, *arguments in (
        (cluster.partition, ["booker"], ["nobody"]),
        (cluster.partition, ["booker"], ["booker"]),
        (cluster.cut, "booker", "nobody"),
        (cluster.mend, "nobody", "booker"),
        (cluster.drop, "booker", "nobody"),
        (cluster.delay, "booker", "nobody", 1),
        (cluster.lose, "booker", "a", 1.5),
        (cluster.lose, "booker", "a", math.nan),
        (cluster.fail_next, -1),
        (cluster.add_node, "booker"),
    ):
        with pytest.raises(ValueError, match=r"nobody|booker|share|count"):
            await call(*arguments)
    for options in ({"name": "a"}, {"name": "clients"}, {"name": "booker", "place": "a"}):
        with pytest.raises(ValueError, match="name"):
            cluster.connect(**options)
    assert cluster.timeline.report().count("booker") == before
    await write(client)


async def play(cluster, function):
    await cluster.heal()
    await cluster.resume(*cluster.node_ids)
    if down := cluster.others(*(status.node_id for status in await cluster.statuses())):
        await cluster.restart(*down)
    await cluster.wait_equal()
    async with contextlib.AsyncExitStack() as stack:
        await function(cluster, Stage(cluster, function.__name__, await cluster.wait_for_leader(), stack))


@pytest.fixture(scope="module")
def real():
    """Opened, used and closed in different event loops."""
    cluster = LocalCluster(nodes=3, flags=["--no-contexts"])
    asyncio.run(cluster.__aenter__())
    yield cluster
    asyncio.run(cluster.__aexit__(None, None, None))


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("function", SCENARIOS)
async def test_on_real_nodes(real, function):
    await play(real, function)


@pytest.mark.parametrize("function", SCENARIOS)
def test_in_the_simulation(function):
    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(lambda cluster: play(cluster, function))


@pytest.mark.parametrize("name", VOCABULARY)
def test_the_three_clusters_have_the_same_signatures(name):
    def parameters(kind):
        found = inspect.signature(getattr(kind, name)).parameters.values()
        in_order = [each.name for each in found if each.kind is not each.KEYWORD_ONLY]
        return in_order, {each.name: (each.kind, each.default) for each in found}

    assert parameters(SyncLocalCluster) == parameters(LocalCluster)
    in_order, simulated = parameters(SimCluster)
    shared = {key: value for key, value in simulated.items() if key not in ONLY_SIMULATED.get(name, ())}
    assert (in_order, shared) == parameters(LocalCluster)


@pytest.mark.parametrize("kind", [LocalCluster, SyncLocalCluster, SimCluster])
def test_the_three_clusters_have_a_time(kind):
    assert isinstance(kind.now, property) and isinstance(kind.now_s, property)


@pytest.mark.long
async def test_a_rolling_restart_of_real_nodes_does_not_wait_for_one_that_is_no_member():
    async with LocalCluster(nodes=1) as cluster:
        await cluster.add_node("d")
        await cluster.rolling_restart()
        assert re.findall(r" s +stop (\w)$", cluster.timeline.report(), re.MULTILINE) == ["d", "a"]
