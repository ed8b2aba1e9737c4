"""Calls that `identified_by` makes equal keep their own results, and a cancel reaches code that is unwinding."""

import asyncio

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_happened, has_status, simulated

pytestmark = pytest.mark.slow

PROMPT = ["old"]


@tallystick.model_call(identified_by=())
async def poll_model(prompt):
    happened.append(prompt)
    return f"{prompt} {len(happened)}"


@tallystick.workflow
async def polling(agent):
    replies = [await poll_model(PROMPT[0])]
    while await agent.receive() == "again":
        replies.append(await poll_model(PROMPT[0]))
    return replies


@simulated()
async def test_a_later_call_with_the_new_prompt_does_not_attract_the_first(cluster, client):
    agent, PROMPT[0] = client.agent("a"), "old"
    async with client.worker(polling):
        run = await agent.start(polling)
        await has_status(run, "waiting")
        PROMPT[0] = "new"
        await agent.send("again")
        await has_happened("new")
        await has_status(run, "waiting")
        await agent.send("stop")
        assert await run.result(timeout_s=60) == ["old 1", "new 2"]


@tallystick.step(attempts=1)
async def fetch():
    if "mended" not in happened:
        raise ConnectionError


@tallystick.step(identified_by="order")
async def notify(order, text, *, effect_key):
    happened.append(text)


@tallystick.workflow
async def reports_each_error(agent):
    try:
        await fetch()
    except ConnectionError:
        await notify(7, f"failed with {PROMPT[0]}")
        raise


@simulated()
async def test_a_retry_that_fails_again_finds_the_report_that_names_its_item(cluster, client):
    PROMPT[0] = "old"
    async with client.worker(reports_each_error):
        run = await client.agent("a").start(reports_each_error)
        await has_status(run, "failed")
        PROMPT[0] = "new"
        await run.retry()
        await has_status(run, "failed")
        assert (await run.info()).retries == 1
    assert happened == ["failed with old"]


@tallystick.step
async def clean_up():
    happened.append("cleans up")
    await asyncio.sleep(5)


@tallystick.workflow
async def unwinding(agent):
    async def sibling():
        try:
            await asyncio.Future()
        finally:
            await clean_up()

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(sibling())
            group.create_task(fetch())
    except* ConnectionError:
        pass
    await notify(7, "paid")


@simulated()
async def test_a_cancel_is_not_lost_while_a_task_group_unwinds(cluster, client):
    async with client.worker(unwinding):
        run = await client.agent("a").start(unwinding)
        await has_happened("cleans up")
        await run.cancel()
        await has_status(run, "cancelled")
    assert "paid" not in happened
