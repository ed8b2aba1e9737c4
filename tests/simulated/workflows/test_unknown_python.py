"""Workflows on a Python whose asyncio is not as `tallystick._inspection` assumes."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick._inspection import assumptions
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import codes_of, happened, has_happened, has_status, note, simulated

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _other_asyncio(monkeypatch):
    monkeypatch.setattr(asyncio.Timeout, "__repr__", object.__repr__)
    assumptions.hold.cache_clear()
    yield
    assumptions.hold.cache_clear()


@tallystick.workflow
async def waiting_unseen(agent):
    happened.append("executed")
    try:
        return await asyncio.gather(agent.sleep(20), note("noted"), return_exceptions=True)
    except asyncio.CancelledError:
        await note("cleaned up")
        raise


@tallystick.workflow
async def polling_unseen(agent):
    return await agent.ask("Deploy?", timeout_s=0)


@simulated()
async def test_the_worker_warns_once_and_keeps_a_run_that_waits(cluster, client, caplog):
    async with client.worker(waiting_unseen):
        assert WarningCode.UNKNOWN_PYTHON in codes_of(caplog.messages)
        assert await (await client.agent("a").start(waiting_unseen)).result(timeout_s=30) == [None, "noted"]
    assert (happened, len(caplog.messages)) == (["executed", "noted"], 1)


@simulated()
async def test_a_poll_raises(cluster, client):
    async with client.worker(polling_unseen):
        run = await client.agent("a").start(polling_unseen)
        await has_status(run, "failed")
        with pytest.raises(TimeoutError, match="has no answer yet"):
            await run.result()


@simulated()
async def test_a_run_is_still_handed_back_and_cancelled(cluster, client, caplog):
    async with client.worker(waiting_unseen):
        run = await client.agent("a").start(waiting_unseen)
        await has_happened("noted")
    await run.cancel()
    async with client.worker(waiting_unseen):
        await has_status(run, "cancelled")
    assert (happened, len(caplog.messages)) == (["executed", "noted", "executed", "cleaned up"], 1)
