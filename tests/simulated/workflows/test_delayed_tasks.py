"""A changed step doesn't swap the equal calls of parallel tasks unnoticed."""

import asyncio

import pytest

import tallystick
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import has_status, simulated
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    before_deploy,
    code,
    deployed,
    is_held,
)
from tests.simulated.workflows.test_lost_effects import fails_once

pytestmark = pytest.mark.slow

MUTEX = tallystick.Limit("counter", concurrency=1)


@tallystick.step
async def draft(prompt, item):
    """Task a is the faster one, except with the new prompt."""
    await asyncio.sleep(0 if (item == "b") == (prompt == "new") else 1)


def in_two_tasks(work):
    async def one(agent, item):
        await draft(code.prompt, item)
        await work(agent, item)

    return lambda agent: asyncio.gather(one(agent, "a"), one(agent, "b"))


def counting(counts):
    @tallystick.step
    async def read(item):
        return counts[-1]

    @tallystick.step
    async def write(item, count, *, effect_key):
        counts.append(count)

    async def add_one(agent, item):
        async with agent.limit(MUTEX):
            count = await read(item)
            await agent.sleep(20, key=item)
            await write(item, count + 1)

    return in_two_tasks(add_one)


async def retried_before_deploy(client, body):
    async def after_outage(agent):
        await fails_once("outage")
        await body(agent)

    code.body = after_outage
    async with client.worker(deployed, strict=True):
        await has_status(run := await client.agent("a").start(deployed), "failed")
        await run.retry()
        await has_status(run, "waiting")
    await client.agent("a").send("go on")
    code.prompt = "new"
    return run


@pytest.mark.parametrize("start", [before_deploy, retried_before_deploy])
@simulated()
async def test_a_strict_run_is_held_before_a_task_uses_the_mutex_of_another(cluster, client, start):
    run = await start(client, counting(counts := [0]))
    async with client.worker(deployed, strict=True):
        await cluster.sleep(20)
        assert "may have taken the mutex" in (await is_held(run)).detail
        code.prompt = "old"
        await cluster.sleep(HOLD_S + 40)
        await has_status(run, "done")
    assert (counts, (await run.info()).warnings) == ([0, 1, 2], ())


@pytest.mark.parametrize("strict", [False, True])
@simulated()
async def test_a_run_that_continues_instead_warns_of_the_lost_update(cluster, client, strict):
    run = await before_deploy(client, counting(counts := [0]))
    async with client.worker(deployed, strict=strict):
        await cluster.sleep(20)
        if strict:
            await is_held(run)
            await run.resolve("repeat")
        await run.result(timeout_s=200)
    assert counts == [0, 1, 1]
    assert "may have missed the work of another" in str((await run.info()).warnings)


@simulated()
async def test_a_changed_step_that_keeps_the_order_holds_no_run(cluster, client):
    run = await before_deploy(client, counting(counts := [0]))
    code.prompt = "reworded"
    async with client.worker(deployed, strict=True):
        await run.result(timeout_s=200)
    assert (counts, (await run.info()).warnings) == ([0, 1, 2], ())


@tallystick.step
async def sample():
    return "text"


async def own_message(agent):
    await agent.send("job")
    await agent.receive()


@pytest.mark.parametrize("prompt", ["old", "new"])
@pytest.mark.parametrize("start", [before_deploy, retried_before_deploy])
@pytest.mark.parametrize("call", [lambda agent: agent.random_id(), lambda _: sample(), own_message])
@simulated()
async def test_a_run_warns_if_its_tasks_may_have_swapped_their_results(cluster, client, call, start, prompt):
    run = await start(client, in_two_tasks(lambda agent, _: call(agent)))
    code.prompt = prompt
    async with client.worker(deployed, strict=True):
        await run.result(timeout_s=200)
    warnings = (await run.info()).warnings
    assert ["have swapped their results" in each for each in warnings] == [True] * (prompt == "new")
