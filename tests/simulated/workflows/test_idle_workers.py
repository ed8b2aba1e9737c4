"""Idle workers cost a run little, and a run still finds the only one that has room for it."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

import tallystick
from tallystick_node.storage.state.workflows import SqlWorkflowTables
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow


@tallystick.step
async def work(duration_s):
    await asyncio.sleep(duration_s)


@tallystick.workflow
async def job(agent, duration_s=0):
    await work(duration_s)


@tallystick.workflow
async def other(agent):
    return None


@pytest.mark.parametrize(("workflow", "prefix", "most"), [(other, "", 1), (job, "b/", 1), (job, "", 8)])
@simulated()
async def test_a_run_wakes_few_of_the_idle_workers(cluster, client, monkeypatch, workflow, prefix, most):
    woken, look = set(), SqlWorkflowTables.cancelled_of
    async with AsyncExitStack() as stack, client.worker(job):
        await (await client.agent("a/0").start(job)).result()
        for _ in range(20):
            await stack.enter_async_context(client.worker(workflow, prefix=prefix))
        await asyncio.sleep(1)
        monkeypatch.setattr(SqlWorkflowTables, "cancelled_of", lambda *args: woken.add(args[-1]) or look(*args))
        await (await client.agent("a/1").start(job)).result()
        assert 1 <= len(woken) <= most


@simulated()
async def test_a_run_soon_passes_the_workers_that_are_full(cluster, client):
    async with AsyncExitStack() as stack:
        for number in range(14):
            await stack.enter_async_context(client.worker(job, concurrency=1, grace_s=0))
            await has_status(await client.agent(f"busy/{number}").start(job, 3600), "running")
        await asyncio.sleep(1)
        async with client.worker(job):
            await asyncio.sleep(0.1)
            await (await client.agent("a").start(job)).result(timeout_s=0.3)
