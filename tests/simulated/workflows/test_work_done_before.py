"""A run doesn't skip an effect for one that had other arguments."""

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, raises_reason, simulated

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


@pytest.mark.parametrize("has_key", [True, False])
@simulated()
async def test_a_later_run_with_another_amount_is_refused(cluster, client, has_key):
    agent = client.agent("a")
    for amount, asks in ((10, False), (10, False), (25, True)):
        await agent.run(refunds, amount, has_key, asks)
    with raises_reason(tallystick.Reason.AMBIGUOUS_CALL):
        await agent.run(refunds, 25, has_key)
    assert happened == [(7, 10)]


@simulated()
async def test_so_is_a_plain_run(cluster, client):
    async def refund(_agent, amount):
        await refund_with_key(7, amount)

    await client.agent("a").run(refund, 10)
    with raises_reason(tallystick.Reason.AMBIGUOUS_CALL):
        await client.agent("a").run(refund, 25)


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


@simulated()
async def test_so_is_a_later_step_of_the_same_run(cluster, client):
    await client.agent("a").run(handles_requests, [10, 10])
    with raises_reason(tallystick.Reason.AMBIGUOUS_CALL):
        await client.agent("b").run(handles_requests, [10, 25])
    assert happened == [(7, 10)] * 2
