"""A worker is killed within a step, and a deploy changes a step inside that one."""

import asyncio
from types import SimpleNamespace

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, killed_afterwards, simulated
from tests.simulated.workflows.test_deploys import is_held, think
from tests.wait import until

pytestmark = pytest.mark.slow

deployed = SimpleNamespace()


@tallystick.step(identified_by="order")
async def refund(order, amount, *, effect_key):
    happened.append(f"refund {amount}")


@tallystick.step
async def voucher(*, effect_key):
    happened.append("voucher")


async def hang_at_first():
    if deployed.prompt == "old":
        await asyncio.sleep(5)  # The step's begin and its notes are stored by then.
        happened.append("hangs")
        await asyncio.Event().wait()


@tallystick.step
async def chooses():
    await (refund(1, "old") if await think(deployed.prompt) == "old" else voucher())
    await hang_at_first()


@tallystick.step
async def pays_itself(*, effect_key):
    happened.append(f"refund {await think(deployed.prompt)}")
    await hang_at_first()


@tallystick.step
async def reports():
    await refund(1, amount := await think(deployed.prompt))
    await hang_at_first()
    return amount


@tallystick.step
async def thinks_in_parallel(*, effect_key):
    async def second():
        await hang_at_first()
        return await think("second")

    async def first():
        await asyncio.sleep(0.5)
        return await think("first")

    return await asyncio.gather(first(), second())


@tallystick.workflow
async def settle(_agent):
    return await deployed.step()


async def killed_in(cluster, client, step):
    deployed.step, deployed.prompt = step, "old"
    async with killed_afterwards(cluster, settle):
        run = await client.agent("ann").start(settle)
        await until(lambda: "hangs" in happened)
    happened.remove("hangs")
    deployed.prompt = "new"
    return run


@pytest.mark.parametrize("step", [chooses, pays_itself])
@simulated()
async def test_a_strict_run_is_held_before_another_effect(cluster, client, step):
    run = await killed_in(cluster, client, step)
    async with client.worker(settle, strict=True):
        assert "a changed call of test_deploys.think" in (await is_held(run)).detail
        await run.resolve("keep", call="test_deploys.think")
        await run.result(timeout_s=100)
    assert set(happened) == {"refund old"}


@pytest.mark.parametrize("step", [chooses, pays_itself, reports])
@simulated()
async def test_any_other_run_warns(cluster, client, step):
    run = await killed_in(cluster, client, step)
    async with client.worker(settle):
        await run.result(timeout_s=100)
    assert any("has returned another result" in each for each in (await run.info()).warnings)


@simulated()
async def test_a_new_call_that_overtakes_a_stored_one_does_not_replace_it(cluster, client):
    run = await killed_in(cluster, client, thinks_in_parallel)
    async with client.worker(settle, strict=True):
        assert await run.result(timeout_s=100) == ["first", "second"]
    assert (await run.info()).warnings == ()
