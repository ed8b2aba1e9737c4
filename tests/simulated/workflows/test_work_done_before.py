"""A run says so if it skips an effect that had other arguments, or starts a child again after that has failed."""

from contextlib import suppress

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


@tallystick.step
async def charge(order, *, effect_key):
    happened.append(order)


@tallystick.workflow
async def ships(agent, order, trouble):
    await charge(order)
    if trouble == "slow":
        await agent.sleep(3000)
    elif trouble and "trouble" not in happened:
        happened.append("trouble")
        raise ValueError


@tallystick.workflow
async def supervises(agent, trouble, second_order, way):
    shipper = agent.client.agent("shipper")
    first = await shipper.start(ships, 1, trouble)
    with suppress(ValueError, TimeoutError):
        await (agent.results([first], return_exceptions=True) if way == "results" else first.result(timeout_s=600))
    await agent.sleep(60)
    if way == "cancel":
        await first.cancel()
    if way == "retry":
        await first.retry()
        return await first.result()
    return await (await shipper.start(ships, second_order, trouble)).result()


@pytest.mark.parametrize(
    ("trouble", "second_order", "way", "count"),
    [
        ("error", 1, "result", 1),
        ("error", 1, "results", 1),
        ("slow", 1, "result", 1),
        ("slow", 1, "cancel", 1),
        ("error", 1, "retry", 0),
        ("error", 2, "result", 0),
        ("", 1, "result", 0),
    ],
)
@simulated()
async def test_a_parent_warns_if_it_starts_a_child_again(cluster, client, trouble, second_order, way, count):
    async with client.worker(supervises, ships):
        warnings = await warnings_of(client.agent("a"), supervises, trouble, second_order, way)
    assert ["starts ships again" in each for each in warnings] == [True] * count
    assert happened.count(1) == (1 if way == "retry" or second_order == 2 else 2)
