"""A retry doesn't silently act on what was true before its run failed, and doesn't repeat what has finished."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT
from tallystick.runs.questions import is_asked_by_tallystick
from tests.simulated.workflows.harness import codes_of, happened, has_status, is_held, note, simulated, warning_codes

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
    return await warning_codes(run)


async def transfer(order, amount, *, effect_key):
    world["key"] = effect_key
    check_service()
    happened.append(amount)


pay = tallystick.step(identified_by="order", attempts=1)(transfer)
pay_once = tallystick.step(name="transfer-once", once_per="order", attempts=1)(transfer)


@tallystick.step
async def pay_inside():
    await pay(7, world["amount"])


@tallystick.workflow
async def refund(agent, way="identified"):
    await (pay_inside() if way == "inside" else (pay_once if way == "once" else pay)(7, world["amount"]))
    await agent.sleep(60)
    await withdraw()


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("way", ["identified", "inside", "once"])
@pytest.mark.parametrize(("has_happened", "paid"), [(False, 40), (True, 4000)])
@simulated()
async def test_a_retry_asks_before_it_uses_the_earlier_arguments(cluster, client, way, has_happened, paid):
    async with client.worker(refund):
        run = await failed_and_retried(client, refund, way, amount=40)
        await cluster.sleep(60)
        (question,) = [each async for each in client.questions()]
        assert is_asked_by_tallystick(question)  # A customer must not answer it.
        assert world["key"] in question.value
        assert happened == []
        await client.answer(question, has_happened)
        assert bool(await warnings_of(run)) == has_happened
    assert happened == [paid, "withdrawn"]


@simulated()
async def test_a_retry_with_the_same_arguments_asks_nothing(cluster, client):
    async with client.worker(refund):
        assert await warnings_of(await failed_and_retried(client, refund)) == []
    assert happened == [4000, "withdrawn"]


@tallystick.step(identified_by="order", attempts=1)
async def pay_with_read_key(order, amount):
    await transfer(order, amount, effect_key=tallystick.current_run().effect_key)


@tallystick.workflow
async def refund_with_read_key(agent):
    await pay_with_read_key(7, world["amount"])


@pytest.mark.parametrize("amount", [40, 4000])
@simulated()
async def test_a_step_that_reads_its_key_warns_if_its_arguments_have_changed(cluster, client, amount):
    async with client.worker(refund_with_read_key):
        run = await failed_and_retried(client, refund_with_read_key, amount=amount)
        assert (WarningCode.ARGUMENTS_DIFFER in await warnings_of(run)) == (amount != 4000)


@tallystick.step(identified_by="order")
async def set_status(order, status):
    happened.append(status)


@tallystick.workflow
async def ships(agent):
    try:
        await fails()
    except ConnectionError:
        await set_status(7, "failed")
        raise
    await set_status(7, "shipped")


@simulated()
async def test_a_retry_makes_its_own_call_of_a_step_without_a_key_that_its_handler_has_called(cluster, client):
    async with client.worker(ships):
        assert await warnings_of(await failed_and_retried(client, ships)) == []
    assert happened == ["failed", "shipped"]


@tallystick.step
async def balance():
    return 100


@tallystick.step(name="draw-number", once_per="order")
async def draw_number(order, *, effect_key):
    return 1


@tallystick.step(attempts=1)
async def withdraw(*, effect_key):
    check_service()
    happened.append("withdrawn")


async def pay_out(agent, way):
    async with agent.limit(POOL if way == "pool" else MUTEX):
        if way != "no read":
            await (draw_number(7) if way == "once" else balance())
        await withdraw()


@tallystick.step
async def pay_out_inside():
    await pay_out(world["agent"], "inside")


@tallystick.step(limit=MUTEX)
async def pay_out_under_limit():
    await balance()
    await withdraw()


@tallystick.workflow
async def payout(agent, way):
    world["agent"] = agent
    await {"inside": pay_out_inside, "step": pay_out_under_limit}.get(way, lambda: pay_out(agent, way))()
    await agent.sleep(60)


@pytest.mark.long(keep=5)
@pytest.mark.parametrize("way", ["read", "once", "inside", "step"])
@pytest.mark.parametrize("goes_on", [False, True])
@simulated()
async def test_a_retry_is_held_in_a_mutex_that_it_has_given_up(cluster, client, way, goes_on):
    async with client.worker(payout):
        run = await failed_and_retried(client, payout, way)
        assert "has given up that mutex" in (await is_held(run)).detail
        assert [each async for each in client.permits(MUTEX)] == []
        if goes_on:
            await run.resolve("repeat")
            assert await warnings_of(run) == []
        else:
            await run.cancel()
            await has_status(run, "cancelled")
    assert happened == ["withdrawn"] * goes_on


@pytest.mark.parametrize("way", ["no read", "pool"])
@simulated()
async def test_a_retry_continues_under_a_limit_that_has_protected_no_outcome(cluster, client, way):
    async with client.worker(payout):
        assert await warnings_of(await failed_and_retried(client, payout, way)) == []
    assert happened == ["withdrawn"]


@tallystick.step(attempts=2)
async def reads_and_fails_once():
    await balance()
    if world.pop("is_down", False):
        raise ConnectionError


@tallystick.step(limit=MUTEX, attempts=2)
async def is_repeated():
    await balance()
    if world.pop("is_down", False):
        raise ConnectionError


@tallystick.step(limit=MUTEX)
async def keeps_its_permit():
    await reads_and_fails_once()


@tallystick.workflow
async def attempts(agent, keeps_permit):
    await (keeps_its_permit() if keeps_permit else is_repeated())


@pytest.mark.parametrize("keeps_permit", [False, True])
@simulated()
async def test_an_attempt_under_a_new_permit_warns_of_a_stored_outcome(cluster, client, keeps_permit):
    async with client.worker(attempts):
        run = await client.agent("a").start(attempts, keeps_permit)
        assert (WarningCode.WRITE_MISSED in await warnings_of(run)) != keeps_permit


@tallystick.workflow
async def stays_in_mutex(agent):
    async with agent.limit(MUTEX):
        await agent.receive()


@tallystick.workflow
async def needs_mutex(agent):
    async with agent.limit(MUTEX):
        await note("entered")


@simulated()
async def test_a_caller_hears_that_the_holder_of_its_mutex_has_no_worker(cluster, client, caplog):
    async with client.worker(stays_in_mutex):
        await has_status(await client.agent("a").start(stays_in_mutex), "waiting")
    await client.agent("a").send("go on")
    with suppress(TimeoutError):
        await asyncio.wait_for(client.agent("b").run(needs_mutex), 60)
    assert WarningCode.NO_WORKER in codes_of(caplog.messages, about="stays_in_mutex")


@tallystick.step(attempts=1)
async def fails():
    await asyncio.sleep(1)
    check_service()


@tallystick.step
async def mail(number):
    await asyncio.sleep(1 + number / 500)
    happened.append(number)


@tallystick.workflow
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


@tallystick.workflow
async def serves_tickets(agent):
    async def model(ticket):
        if ticket == 0:
            check_service()

    async def tool(ticket):
        happened.append(ticket)

    errors = []
    for ticket in range(3):
        try:
            with open_loop("support", ticket, prompt=f"Serve ticket {ticket}.") as loop:
                await loop.call("model/support", 1, partial(model, ticket), ONE_ATTEMPT)
                await loop.call("tool/refund", [1, 0], partial(tool, ticket), ONE_ATTEMPT, is_tool=True)
                loop.unsaved.withdraw()
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("tickets", errors)


@simulated()
async def test_a_retried_turn_is_not_held_for_the_tools_of_later_turns(cluster, client):
    async with client.worker(serves_tickets):
        assert await warnings_of(await failed_and_retried(client, serves_tickets)) == []
    assert happened == [1, 2, 0]
