"""A retry doesn't silently act on what was true before its run failed, and doesn't repeat what has finished."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_status, note, simulated
from tests.simulated.workflows.test_deploys import is_held

pytestmark = pytest.mark.slow

MUTEX, POOL = tallystick.Limit("account", concurrency=1), tallystick.Limit("pool", concurrency=2)
world = {}


@pytest.fixture(autouse=True)
def _outage():
    world.update(is_down=True, amount=4000)


def check_service():
    if world["is_down"]:
        raise ConnectionError


async def failed_and_retried(client, workflow, *args, **changes):
    await has_status(run := await client.agent("a").start(workflow, *args), "failed")
    world.update(is_down=False, **changes)
    await run.retry()
    return run


async def warnings_of(run):
    await run.result(timeout_s=600)
    return " ".join((await run.info()).warnings)


@tallystick.step(identified_by="order", attempts=1)
async def pay(order, amount, *, effect_key):
    check_service()
    happened.append(amount)


@tallystick.step
async def pay_inside():
    await pay(7, world["amount"])


@tallystick.workflow
async def refund(agent, is_inside=False):
    await (pay_inside() if is_inside else pay(7, world["amount"]))
    await agent.sleep(60)


@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize(("has_happened", "paid"), [(False, 40), (True, 4000)])
@simulated()
async def test_a_strict_retry_asks_before_it_uses_the_earlier_arguments(cluster, client, is_inside, has_happened, paid):
    async with client.worker(refund, strict=True):
        run = await failed_and_retried(client, refund, is_inside, amount=40)
        await cluster.sleep(60)
        (question,) = [each async for each in client.questions()]
        assert "pay happen?" in question.value
        assert happened == []
        await client.answer(question, has_happened)
        assert ("arguments of its unfinished call" in await warnings_of(run)) == has_happened
    assert happened == [paid]


@pytest.mark.parametrize(("strict", "amount"), [(False, 40), (False, 4000), (True, 4000)])
@simulated()
async def test_other_retries_warn_if_the_arguments_have_changed(cluster, client, strict, amount):
    async with client.worker(refund, strict=strict):
        run = await failed_and_retried(client, refund, amount=amount)
        assert ("arguments of its unfinished call" in await warnings_of(run)) == (amount != 4000)
    assert happened == [4000]


@tallystick.step
async def balance():
    return 100


@tallystick.step(attempts=1)
async def withdraw(*, effect_key):
    check_service()
    happened.append("withdrawn")


async def pay_out(agent, way):
    async with agent.limit(POOL if way == "pool" else MUTEX):
        if way != "no read":
            await balance()
        await withdraw()


@tallystick.step
async def pay_out_inside():
    await pay_out(world["agent"], "inside")


@tallystick.workflow
async def payout(agent, way):
    world["agent"] = agent
    await (pay_out_inside() if way == "inside" else pay_out(agent, way))
    await agent.sleep(60)


@pytest.mark.parametrize("way", ["read", "inside"])
@pytest.mark.parametrize("goes_on", [False, True])
@simulated()
async def test_a_strict_retry_is_held_in_a_mutex_that_it_has_given_up(cluster, client, way, goes_on):
    async with client.worker(payout, strict=True):
        run = await failed_and_retried(client, payout, way)
        assert "has given up that mutex" in (await is_held(run)).detail
        assert [each async for each in client.permits(MUTEX)] == [] or way == "inside"
        if goes_on:
            await run.resolve("repeat")
            assert await warnings_of(run) == ""
        else:
            await run.cancel()
            await has_status(run, "cancelled")
    assert happened == ["withdrawn"] * goes_on


@pytest.mark.parametrize(("way", "strict"), [("read", False), ("inside", False), ("no read", True), ("pool", True)])
@simulated()
async def test_other_retries_in_a_mutex_warn_if_they_use_an_earlier_outcome(cluster, client, way, strict):
    async with client.worker(payout, strict=strict):
        run = await failed_and_retried(client, payout, way)
        assert ("has given up that mutex" in await warnings_of(run)) == (not strict)
    assert happened == ["withdrawn"]


@tallystick.step(attempts=1)
async def fails():
    await asyncio.sleep(1)
    check_service()


@tallystick.step
async def mail(number):
    await asyncio.sleep(1 + number / 500)
    happened.append(number)


@tallystick.workflow(strict=True)
async def mails(agent):
    async with asyncio.TaskGroup() as group:
        group.create_task(fails())
        for number in range(30):
            group.create_task(mail(number))


@simulated()
async def test_a_step_that_has_returned_when_its_group_is_cancelled_keeps_its_result(cluster, client):
    async with client.worker(mails):
        await (await failed_and_retried(client, mails)).result(timeout_s=600)
    assert sorted(happened) == [*range(30)]


async def book(agent):
    await note("reserved")
    try:
        await withdraw()
    except ConnectionError:
        await note("released")
        raise


@simulated()
async def test_a_retry_mentions_an_undo_without_a_key(cluster, client, caplog):
    booking = tallystick.workflow(book)
    async with client.worker(booking):
        await (await failed_and_retried(client, booking)).result(timeout_s=600)
    assert "note after the error that ended it" in caplog.text


@simulated()
async def test_a_plain_run_mentions_an_undo_without_a_key(cluster, client, caplog):
    with suppress(ConnectionError):
        await client.agent("a").run(book)
    assert "note after the error that ended it" in caplog.text
