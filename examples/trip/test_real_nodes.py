"""The agent on three real nodes. The tests share them, and each has its own namespace."""

import pytest

from examples.trip.agent import book_trip
from examples.trip.checks import assert_booked_once
from examples.trip.services import services

pytestmark = pytest.mark.xdist_group("real_nodes")  # with `pytest -n`, one process starts the cluster


@pytest.fixture
def cluster(tallystick_async_shared_cluster):
    return tallystick_async_shared_cluster


async def book_with(cluster, fault):
    services.reset()
    services.hotel.during_next_call = fault
    async with cluster.connect(name="booker") as client:
        await book_trip(client, "rome")
        await assert_booked_once(client, "rome")


async def test_the_leader_is_killed(cluster):
    leader = await cluster.wait_for_leader()
    await book_with(cluster, lambda: cluster.kill(leader))
    assert await cluster.wait_for_leader() != leader


async def test_the_leader_is_frozen(cluster):
    leader = await cluster.wait_for_leader()
    await book_with(cluster, lambda: cluster.pause(leader))
    assert await cluster.wait_for_leader(among=cluster.others(leader)) != leader


async def test_answers_are_lost(cluster):
    await book_with(cluster, lambda: cluster.fail_next(2, client="booker", after_effect=True))


async def test_a_node_that_was_cut_off_catches_up(cluster):
    with cluster.partitioned([await cluster.wait_for_leader()]):
        await book_with(cluster, None)
    await cluster.wait_equal()
