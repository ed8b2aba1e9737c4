"""`asyncio.gather` raises as soon as one task has ended, but the run waits for the cleanups of the others."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.workflows import failed_cleanups
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    simulated,
    warning_codes,
)
from tests.simulated.workflows.racing import answer_after


@tallystick.workflow
async def clerk(agent):
    await note("filed")


async def booking(agent, cleanup):
    await note("booked")
    try:
        await agent.sleep(1000, key="trip")
    finally:
        await note("cleaning")
        match cleanup:
            case "step":
                await answer_after("slow", 5)
            case "sleep":
                await agent.sleep(5)
            case "child":
                await agent.client.agent("clerk").run(clerk)
            case "endless":
                await agent.receive()
            case "error":
                raise LookupError
        await note("released")


@tallystick.workflow
async def trip(agent, shape, cleanup="step"):
    async def gathered():
        await asyncio.gather(agent.sleep(1000), booking(agent, cleanup))

    match shape:
        case "plain":
            await gathered()
        case "caught":
            with suppress(asyncio.CancelledError):
                await gathered()
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(gathered())
        case "loser":
            await agent.first(slow=gathered(), fast=agent.sleep(5, key="rival"))
        case "background":
            await asyncio.wait([asyncio.create_task(gathered())])


async def check_released(run, status):
    await has_status(run, status)
    assert (happened.count("released"), (await run.info()).warnings) == (1, ())


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=4)
@pytest.mark.parametrize("cleanup", ["step", "sleep", "child"])
@pytest.mark.parametrize(("shape", "status"), [("plain", "cancelled"), ("group", "cancelled"), ("caught", "done")])
@simulated()
async def test_a_cancel_lets_each_task_clean_up(cluster, client, shape, status, cleanup):
    async with client.worker(trip, clerk, concurrency=1):
        run = await client.agent("ann").start(trip, shape, cleanup)
        await has_status(run, "waiting")
        await run.cancel()
        await check_released(run, status)


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=3)
@pytest.mark.parametrize("end", ["none", "stop", "kill"])
@pytest.mark.parametrize(("shape", "limit_s", "status"), [("plain", 1, "cancelled"), ("loser", None, "done")])
@simulated()
async def test_the_cleanup_after_a_timeout_or_a_race_outlasts_its_worker(cluster, client, shape, limit_s, status, end):
    async with killed_afterwards(cluster, trip) if end == "kill" else client.worker(trip):
        run = await client.agent("ann").start(trip, shape, "sleep", timeout=limit_s)
        await has_happened("cleaning")
        await (has_status(run, status) if end == "none" else asyncio.sleep(1))
    async with client.worker(trip):
        await check_released(run, status)


@pytest.mark.parametrize(("cleanup", "named"), [("endless", "10 seconds"), ("error", "LookupError")])
@simulated()
async def test_a_task_that_does_not_end_or_fails_leaves_a_warning(cluster, client, monkeypatch, cleanup, named):
    monkeypatch.setattr(failed_cleanups, "CANCELLED_TASKS_S", 10)
    async with client.worker(trip):
        await has_status(run := await client.agent("ann").start(trip, "plain", cleanup, timeout=1), "cancelled")
        assert await warning_codes(run, about=named) == [WarningCode.CLEANUP_FAILED]


@simulated()
async def test_a_task_that_the_cancel_has_not_reached_does_not_delay_the_end(cluster, client):
    async with client.worker(trip):
        run = await client.agent("ann").start(trip, "background", timeout=1)
        await has_status(run, "cancelled")
        assert not (await run.info()).warnings
