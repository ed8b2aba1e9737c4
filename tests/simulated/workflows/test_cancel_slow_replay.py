"""The speed of a replay doesn't decide where it gets its cancel."""

import asyncio

import pytest

from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.workflows.cancellation import SLOW_REPLAY_S
from tests.simulated.workflows.harness import happened, has_status, killed_afterwards, note, simulated
from tests.simulated.workflows.test_cancel_after_deploy import book, cancelled_after_deploy, has_cleaned_up
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    code,
    deployed,
    pay,
    think,
)

pytestmark = pytest.mark.slow


async def slow_read(seconds=20):
    """In a replay, wait as for a socket."""
    if code.prompt == "new":
        loop = asyncio.get_running_loop()
        loop.call_later(seconds, (answer := loop.create_future()).cancel)
        await asyncio.wait([answer])


async def slow_booking(agent):
    await slow_read()
    await book(agent)


async def after_the_last_result(agent):
    await pay(7, "old")
    await slow_read()
    try:
        await agent.receive()
    finally:
        await note("released old")


async def newest_result(agent):
    await asyncio.sleep(1)
    await think("last")
    await agent.sleep(1000)


def beside(branch, *, in_framework=False):
    async def body(agent):
        if in_framework:
            FRAMEWORK_LOOPS.set((object(),))
        async with asyncio.TaskGroup() as group:
            group.create_task(branch(agent))
            await newest_result(agent)

    return body


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    "body",
    [
        after_the_last_result,
        beside(slow_booking),
        beside(after_the_last_result),
        beside(slow_booking, in_framework=True),
    ],
)
@simulated()
async def test_a_slow_replay_reaches_its_cleanup(cluster, client, body, strict):
    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed, strict=strict):
        await cluster.sleep(20)
        await has_cleaned_up(run)


@simulated()
async def test_a_run_without_stored_calls_reaches_its_wait(cluster, client):
    async def body(agent):
        await slow_read()
        try:
            await agent.receive()
        finally:
            await note("released")

    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed):
        await cluster.sleep(20)
        await has_status(run, "cancelled")
    assert happened == ["released"]


@simulated()
async def test_a_replay_that_is_stuck_gets_its_cancel_with_a_warning(cluster, client):
    async def body(agent):
        await pay(7, "old")
        await slow_read(1000)
        await agent.receive()

    run = await cancelled_after_deploy(client, body)
    async with client.worker(deployed):
        await cluster.sleep(SLOW_REPLAY_S + 2)
        assert await run.status() == "cancelled"
    assert "cleanup was skipped" in (await run.info()).warnings[0]


@simulated()
async def test_a_heartbeat_does_not_delay_the_cancel(cluster, client):
    async def beat():
        while True:
            await asyncio.sleep(5)
            await think("alive")

    async def body(agent):
        async with asyncio.TaskGroup() as group:
            group.create_task(beat())
            await book(agent)

    code.body = body
    async with killed_afterwards(cluster, deployed):
        run = await client.agent("a").start(deployed)
        await cluster.sleep(100)
    await run.cancel()
    async with client.worker(deployed, strict=True), asyncio.timeout(15):
        await has_cleaned_up(run)
