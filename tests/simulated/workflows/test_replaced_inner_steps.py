"""A worker is killed within a step, and a deploy changes a step inside that one."""

import asyncio
from contextlib import suppress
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
async def reads_its_key():
    amount = await think(deployed.prompt)
    assert tallystick.current_run().effect_key
    happened.append(f"refund {amount}")
    await hang_at_first()


@tallystick.step(attempts=1)
async def picky(prompt):
    if prompt != "old":
        raise ValueError
    return prompt


async def falls_back():
    try:
        amount = await picky(deployed.prompt)
    except ValueError:
        await voucher()
    else:
        await refund(1, amount)
    await hang_at_first()


@tallystick.step
async def pays_a_default(*, effect_key):
    try:
        happened.append(f"refund {await picky(deployed.prompt)}")
    except ValueError:
        happened.append("refund default")
    await hang_at_first()


@tallystick.step
async def with_prompt(prompt, *, is_killed):
    await (refund(1, "old") if await think(prompt) == "old" else voucher())
    if is_killed:
        await hang_at_first()


async def passes_prompt():
    await with_prompt(deployed.prompt, is_killed=False)
    await hang_at_first()


@tallystick.step
async def fails_as_before(*, effect_key):
    with suppress(ValueError):
        await picky("other")
    await picky("old")
    await hang_at_first()
    return ["first", "second"]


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


@pytest.mark.parametrize("step", [chooses, pays_itself, reads_its_key])
@simulated()
async def test_a_strict_run_is_held_before_another_effect(cluster, client, step):
    run = await killed_in(cluster, client, step)
    async with client.worker(settle, strict=True):
        assert "a changed call of test_deploys.think" in (await is_held(run)).detail
        await run.resolve("keep", call="test_deploys.think")
        await run.result(timeout_s=100)
    assert set(happened) == {"refund old"}


@pytest.mark.parametrize(
    "step",
    [
        falls_back,
        tallystick.step(falls_back),
        pays_a_default,
        passes_prompt,
        lambda: with_prompt(deployed.prompt, is_killed=True),
    ],
)
@simulated()
async def test_also_if_the_changed_step_fails_or_has_the_effect_inside_it(cluster, client, step):
    run = await killed_in(cluster, client, step)
    async with client.worker(settle, strict=True):
        await is_held(run)
        assert happened == ["refund old"]
        await run.resolve("repeat")
        await run.result(timeout_s=100)
    assert len(happened) == 2


@pytest.mark.parametrize("step", [falls_back, pays_a_default])
@simulated()
async def test_the_hold_says_that_the_changed_step_has_failed(cluster, client, step):
    run = await killed_in(cluster, client, step)
    async with client.worker(settle, strict=True):
        assert "picky has failed" in (await is_held(run)).detail


@simulated()
async def test_a_run_warns_if_it_keeps_the_key_of_an_unfinished_effect(cluster, client):
    @tallystick.step
    async def charge(amount, *, effect_key):
        await hang_at_first()

    run = await killed_in(cluster, client, lambda: charge(deployed.prompt))
    async with client.worker(settle, strict=True):
        await is_held(run)
        await run.resolve("keep")
        await run.result(timeout_s=100)
    assert ["that never finished" in each for each in (await run.info()).warnings] == [True]


@pytest.mark.parametrize("step", [chooses, pays_itself, reports])
@simulated()
async def test_any_other_run_warns(cluster, client, step):
    run = await killed_in(cluster, client, step)
    async with client.worker(settle):
        await run.result(timeout_s=100)
    assert any("has returned another result" in each for each in (await run.info()).warnings)


@pytest.mark.parametrize("step", [thinks_in_parallel, fails_as_before])
@simulated()
async def test_an_unchanged_call_before_a_stored_one_does_not_replace_it(cluster, client, step):
    run = await killed_in(cluster, client, step)
    async with client.worker(settle, strict=True):
        assert await run.result(timeout_s=100) == ["first", "second"]
    assert (await run.info()).warnings == ()
