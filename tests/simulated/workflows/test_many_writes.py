"""A run that gathers many steps neither floods its node nor loses its lease."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick._connection import calls
from tests.simulated.workflows.harness import happened, note, simulated

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def two_places(monkeypatch):
    monkeypatch.setattr(calls, "RUN_WRITES", 2)


@tallystick.workflow
async def gather_notes(agent):
    return await asyncio.gather(*map(note, range(40)))


@simulated(max_concurrent_calls=6)
async def test_steps_wait_for_their_turn_for_longer_than_a_call_may_take(cluster, client):
    async with cluster.connect(timeout_s=1) as slow, slow.worker(gather_notes):
        await cluster.delay("a", "clients", 0.2, least_s=0.2)
        run = await client.agent("a").start(gather_notes)
        assert await run.result(timeout_s=60) == sorted(happened) == list(range(40))


@simulated()
async def test_queued_steps_share_one_time_limit_if_no_node_answers(cluster, client):
    async with cluster.connect(timeout_s=2) as other, asyncio.timeout(6):
        await cluster.kill("a")
        agent = other.agent("a")
        errors = await asyncio.gather(*(agent.steps.begin(f"s{each}") for each in range(20)), return_exceptions=True)
    assert {type(each) for each in errors} == {tallystick.Unavailable}


@simulated(max_concurrent_calls=1)
async def test_a_node_at_its_limit_of_calls_renews_leases(cluster, client):
    async with client.agent("a").lease(ttl_s=1) as lease:
        writes = asyncio.gather(*(client.agent("b").update({"n": each}) for each in range(5)))
        await asyncio.sleep(0)
        await lease.renew(timeout_s=0.1)  # That leaves no time for a second attempt.
        await writes
