"""`Worker.is_ready`."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tests.simulated.workflows.harness import simulated


@tallystick.workflow
async def never_started(agent):
    pass


@pytest.mark.slow
@simulated(nodes=3)
async def test_an_idle_worker_is_ready_only_while_its_cluster_has_a_leader(cluster, client):
    async with client.worker(never_started) as worker:
        await asyncio.sleep(20)
        assert worker.is_ready
        cluster.partition(["a"], ["b"], ["c"])
        await asyncio.sleep(20)
        assert not worker.is_ready
        cluster.heal()
        await asyncio.sleep(15)
        assert worker.is_ready
    assert not worker.is_ready
