"""A run says so if it skips an effect that had other arguments."""

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, simulated

pytestmark = pytest.mark.slow


@tallystick.step(name="refund_order", once_per="order")
async def refund_with_key(order, amount, *, effect_key):
    happened.append((order, amount))


@tallystick.step(name="refund_order_without_key", once_per="order")
async def refund_without_key(order, amount):
    happened.append((order, amount))


@tallystick.workflow
async def refunds(agent, amount, has_key=True, asks=False):
    refund = refund_with_key if has_key else refund_without_key
    if not (asks and await refund.done(7)):
        await refund(7, amount)
    await agent.sleep(3600)


async def warnings_of(agent, workflow, *arguments, **keywords):
    run = await agent.start(workflow, *arguments, **keywords)
    await run.result(timeout_s=20_000)
    return (await run.info()).warnings


@pytest.mark.parametrize("has_key", [True, False])
@simulated()
async def test_a_later_run_warns_if_its_other_amount_is_skipped(cluster, client, has_key):
    agent = client.agent("a")
    async with client.worker(refunds):
        assert not await warnings_of(agent, refunds, 10, has_key)
        assert not await warnings_of(agent, refunds, 10, has_key)
        assert not await warnings_of(agent, refunds, 25, has_key, asks=True)
        [warning] = await warnings_of(agent, refunds, 25, has_key)
    assert "was skipped" in warning
    assert happened == [(7, 10)]


@simulated()
async def test_a_plain_run_logs_that(cluster, client, run_warnings):
    async def refund(_agent, amount):
        await refund_with_key(7, amount)

    for amount in (10, 25):
        await client.agent("a").run(refund, amount)
    assert ["was skipped" in each for each in run_warnings()] == [True]


@simulated()
async def test_a_number_and_its_text_are_the_same_value(cluster, client, run_warnings):
    async def refund(_agent, orders):
        for order in orders:
            await refund_with_key(order, 10)

    for orders in ([7, "7"], ["7"]):
        await client.agent("a").run(refund, orders)
    assert (happened, run_warnings()) == ([(7, 10)], [])


@tallystick.step
async def handle_request(amount):
    await refund_with_key(7, amount)


@tallystick.workflow
async def handles_requests(agent, amounts):
    for amount in amounts:
        await handle_request(amount)
        await agent.sleep(3600)


@pytest.mark.parametrize(("amounts", "count"), [([10, 25], 1), ([10, 10], 0)])
@simulated()
async def test_a_later_step_of_the_same_run_warns_too(cluster, client, amounts, count):
    async with client.worker(handles_requests):
        warnings = await warnings_of(client.agent("a"), handles_requests, amounts)
    assert ["was skipped" in each for each in warnings] == [True] * count
    assert happened == [(7, 10)]
