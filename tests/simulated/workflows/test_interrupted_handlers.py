"""A cancel that arrives while the code is handling an error."""

import asyncio

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, simulated

pytestmark = pytest.mark.slow


@tallystick.step(attempts=1)
async def fetch(name):
    await asyncio.sleep(2 if name == "late" else 1)
    if "repaired" not in happened:
        raise ConnectionError(name)
    return name


@tallystick.step
async def refund():
    happened.append("refund")
    await asyncio.sleep(30)


@tallystick.workflow(strict=True)
async def saga(agent, fails):
    try:
        await (fetch("early") if fails else refund())
    except ConnectionError:
        await refund()
        await note("released")
        raise


@pytest.mark.parametrize("fails", [True, False])
@simulated()
async def test_a_run_warns_if_its_cancel_interrupts_the_cleanup_of_an_error(cluster, client, fails):
    async with client.worker(saga):
        run = await client.agent("a").start(saga, fails)
        await has_happened("refund")
        await run.cancel()
        await has_status(run, "cancelled")
    assert happened == ["refund"]
    assert ["refund while the code was handling" in each for each in (await run.info()).warnings] == [True] * fails


@tallystick.step(attempts=1)
async def close_slowly(how):
    try:
        return await fetch("early")
    except ConnectionError:
        if how == "step":
            await note("fallback")
        if how == "own key":
            happened.append(f"fallback with key {bool(tallystick.current_run().effect_key)}")
        if "repaired" not in happened:
            await asyncio.sleep(30)
        return "handled"


@tallystick.workflow(strict=True)
async def siblings(agent, how):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(fetch("late")), group.create_task(close_slowly(how))]
    return [task.result() for task in tasks]


@pytest.mark.parametrize(("how", "result"), [("nothing", "early"), ("step", "handled"), ("own key", "handled")])
@simulated()
async def test_a_retry_repeats_the_failed_call_of_a_cancelled_step_unless_it_had_a_fallback(
    cluster, client, how, result
):
    async with client.worker(siblings):
        await has_status(run := await client.agent("a").start(siblings, how), "failed")
        happened.append("repaired")
        await run.retry()
        assert await run.result() == ["late", result]
