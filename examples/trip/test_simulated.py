"""The agent on simulated nodes. Each test causes one fault while the hotel has booked and not yet answered."""

import asyncio

from examples.trip.agent import book_trip
from examples.trip.checks import assert_booked_once
from examples.trip.services import services
from tallystick.testing import SimCluster


def book_with(fault):
    """Book a trip with this fault, which lasts ten seconds."""

    async def scenario(cluster):
        services.reset(delay_s=0.1)
        has_begun = asyncio.Event()

        async def begin():
            await fault(cluster)
            has_begun.set()

        services.hotel.during_next_call = begin
        async with cluster.connect(name="booker", timeout_s=2) as client:
            booking = asyncio.create_task(book_trip(client, "rome"))
            await has_begun.wait()
            await cluster.sleep(10)  # virtual time
            await repair(cluster)
            await booking
            await assert_booked_once(client, "rome")

    with SimCluster(seed=1) as cluster:
        cluster.run(scenario)


async def repair(cluster):
    await cluster.heal()
    for node in cluster.node_ids:
        await cluster.heal_disk(node)
        if await cluster.status(node) is None:
            await cluster.start(node)


def test_the_leader_is_cut_off():
    async def fault(cluster):
        await cluster.partition([await cluster.wait_for_leader()])

    book_with(fault)


def test_the_agent_is_on_the_side_of_the_minority():
    book_with(lambda cluster: cluster.partition(["a", "booker"], ["b", "c"]))


def test_answers_are_lost():
    book_with(lambda cluster: cluster.fail_next(20, client="booker", after_effect=True))


def test_the_network_is_slow_and_loses_messages():
    async def fault(cluster):
        for node in cluster.node_ids:
            await cluster.delay("booker", node, most_s=0.8, least_s=0.2)
            await cluster.lose(node, "booker", 0.3)

    book_with(fault)


def test_all_nodes_lose_power():
    book_with(lambda cluster: cluster.power_cut(*cluster.node_ids))


def test_all_disks_are_full():
    async def fault(cluster):
        for node in cluster.node_ids:
            await cluster.fill_disk(node)

    book_with(fault)


def test_the_clock_of_the_leader_is_a_day_ahead():
    async def fault(cluster):
        await cluster.jump_clock(await cluster.wait_for_leader(), 24 * 3600)

    book_with(fault)


def test_a_second_agent_continues_after_a_lease_of_an_hour():
    async def scenario(cluster):
        services.reset()
        is_stuck = asyncio.Event()

        async def vanish():
            await cluster.partition(["first"])
            is_stuck.set()
            await asyncio.Event().wait()

        services.hotel.during_next_call = vanish
        async with cluster.connect(name="first") as first, cluster.connect() as second:
            stuck = asyncio.create_task(book_trip(first, "rome", ttl_s=3600))
            await is_stuck.wait()
            stuck.cancel()
            began = cluster.now
            await book_trip(second, "rome")
            assert cluster.now - began > 3500
            await assert_booked_once(second, "rome")

    with SimCluster(seed=1) as cluster:
        cluster.run(scenario)
