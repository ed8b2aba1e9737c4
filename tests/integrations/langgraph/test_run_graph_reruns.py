"""A workflow catches a graph's error, and runs the graph again."""

import asyncio

import pytest

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import charge, deploy, deployed, sequence

pytestmark = pytest.mark.slow


async def pay_with_own_key():
    world.bank[tallystick.current_run().effect_key] = 9


async def pay_in_step():
    await charge(9)


@tallystick.step(name="charge", once_per="order")
async def charge_once(order, *, effect_key):
    world.bank[effect_key] = order


async def write_note():
    if world.is_down:
        await asyncio.sleep(10)
        raise ConnectionError("the provider is down")


@tallystick.workflow
async def rerun(agent, second, timeout_s):
    world.is_down = True
    try:
        async with asyncio.timeout(timeout_s):
            await run_graph(agent, deployed.graph, {"log": ["first"]}, model_calls={"attempts": 1})
    except ConnectionError, TimeoutError:
        await agent.sleep(60)  # The rerun then knows of the first turn only from a replay.
    world.is_down = False
    await run_graph(agent, deployed.graph, {"log": [second]})


def ended(pay, second="first", timeout_s=None):
    async def scenario(_cluster, client):
        async with client.worker(rerun):
            run = await client.agent("ann").start(rerun, second, timeout_s)
            await asyncio.gather(run.result(), return_exceptions=True)
            return await run.info()

    deploy(sequence(pay, write_note))
    return simulate(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("pay", "timeout_s"), [(pay_with_own_key, None), (pay_in_step, None), (pay_in_step, 5)])
def test_a_run_does_not_pay_with_a_second_key(pay, timeout_s):
    info = ended(pay, timeout_s=timeout_s)
    assert (info.status, len(world.bank)) == ("failed", 1)
    assert "has taken an effect_key in a failed turn" in info.error


@pytest.mark.parametrize(("pay", "second", "keys"), [(lambda: charge_once(7), "first", 1), (pay_in_step, "next", 2)])
def test_an_effect_with_once_per_and_another_input_are_not_refused(pay, second, keys):
    info = ended(pay, second)
    assert (info.status, info.warnings, len(world.bank)) == ("done", (), keys)


def test_a_retry_continues_after_the_refusal():
    async def scenario(_cluster, client):
        async with client.worker(rerun):
            run = await client.agent("ann").start(rerun, "first", None)
            with pytest.raises(tallystick.Invalid):
                await run.result()
            await run.retry()
            await run.result()

    deploy(sequence(pay_in_step, write_note))
    simulate(scenario)
    assert len(world.bank) == 2
