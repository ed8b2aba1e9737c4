"""The agent with a client that fails by itself. The store is a folder, so no cluster is needed."""

import pytest

import tallystick
from examples.trip.agent import book_trip
from examples.trip.checks import assert_booked_once
from examples.trip.services import services
from tallystick.testing import flaky

pytestmark = pytest.mark.xdist_group("folder")  # with `pytest -n`, one process opens the store


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("store")
    with tallystick.sync.connect(folder) as keeps_it_open:
        keeps_it_open.status(timeout_s=60)
        yield folder


@pytest.fixture
async def client(folder, tallystick_namespace):
    async with tallystick.connect(folder, namespace=tallystick_namespace) as client:
        yield client


async def test_a_booked_trip_is_not_booked_again(client):
    services.reset()
    await book_trip(client, "rome")
    await book_trip(client, "rome")
    await assert_booked_once(client, "rome")


async def test_any_error_of_the_store(client):
    for seed in range(5):
        services.reset()
        failing = flaky(client, seed=seed, rate=0.1)
        try:
            await book_trip(failing, f"trip-{seed}", pause_s=0)
        finally:
            print(seed, failing.injected)  # pytest shows it if the test fails
        await assert_booked_once(client, f"trip-{seed}")


async def test_a_service_without_keys_books_twice(client):
    services.reset(knows_keys=False)
    await book_trip(flaky(client, seed=4, rate=0.1, errors=[tallystick.Undecided]), "rome", pause_s=0)
    assert max(services.counts().values()) > 1
