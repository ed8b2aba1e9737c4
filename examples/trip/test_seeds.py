"""The agent on simulated nodes, with random faults from seeds."""

from functools import partial

import pytest

from examples.trip.agent import book_trip
from examples.trip.checks import assert_booked_once
from examples.trip.services import services
from tallystick.testing import FailureFound, check_repeatable, faults, find, replay


async def scenario(cluster, knows_keys=True):
    services.reset(delay_s=1.0, knows_keys=knows_keys)
    async with cluster.connect(timeout_s=2) as client, faults(cluster):
        await book_trip(client, "rome")
    async with cluster.connect() as client:
        await assert_booked_once(client, "rome")


def test_no_faults_make_it_book_twice():
    find(scenario, seeds=3)


def test_faults_are_found_for_a_service_without_keys():
    without_keys = partial(scenario, knows_keys=False)
    with pytest.raises(FailureFound) as found:
        find(without_keys, seeds=20, shrink_runs=3)
    with pytest.raises(AssertionError, match="bookings"):
        replay(without_keys, found.value.faults, seed=found.value.seed)


def test_the_scenario_repeats_itself():
    check_repeatable(scenario, 1)
