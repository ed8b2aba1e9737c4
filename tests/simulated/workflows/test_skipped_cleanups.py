"""Cleanups that a cancel or the error of another task interrupts, and the retries that follow."""

import asyncio

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    note,
    simulated,
    warning_codes,
)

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


@tallystick.step
async def pay_back(*, effect_key):
    await refund.__wrapped__()


@tallystick.step
async def undo():
    await pay_back()


async def wait_for(wait):
    happened.append("refund")
    await wait


CLEANUPS = {
    "step": lambda _: refund(),
    "effect": lambda _: pay_back(),
    "nested effect": lambda _: undo(),
    "gather": lambda _: asyncio.gather(refund()),
    "sleep": lambda agent: wait_for(agent.sleep(300)),
    "question": lambda agent: wait_for(agent.ask("Refund?")),
}


@tallystick.workflow
async def saga(agent, cleanup, fails):
    try:
        if fails:
            await fetch("early")
    finally:
        await CLEANUPS[cleanup](agent)
        await note("released")


async def cancel_in_cleanup(client, cleanup, *, fails):
    async with client.worker(saga):
        run = await client.agent("a").start(saga, cleanup, fails)
        await has_happened("refund")
        if cleanup in ("sleep", "question"):
            await has_status(run, "waiting")
        await run.cancel()
        await has_status(run, "cancelled")
    assert "released" not in happened


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("cleanup", CLEANUPS)
@simulated()
async def test_the_worker_logs_a_cancel_in_the_cleanup_of_an_error(cluster, client, caplog, cleanup):
    await cancel_in_cleanup(client, cleanup, fails=True)
    assert codes_of(caplog.messages).count(WarningCode.CLEANUP_SKIPPED) == 1


@pytest.mark.parametrize("cleanup", ["effect", "nested effect", "sleep"])
@simulated()
async def test_without_an_error_the_worker_logs_an_interrupted_effect(cluster, client, caplog, cleanup):
    await cancel_in_cleanup(client, cleanup, fails=False)
    assert codes_of(caplog.messages, about="pay_back").count(WarningCode.CLEANUP_SKIPPED) == ("effect" in cleanup)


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


@tallystick.workflow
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


@tallystick.step
async def book(action, *, effect_key):
    happened.append(action)


async def book_and_wait():
    await book("booked")
    try:
        await asyncio.sleep(0 if "repaired" in happened else 5)
        await fetch("early")
    except asyncio.CancelledError:
        await book("released")
        raise


@tallystick.workflow
async def undoes_in_a_step(agent):
    async with asyncio.TaskGroup() as group:
        group.create_task(fetch("late"))
        group.create_task(tallystick.step(book_and_wait)())


@simulated()
async def test_a_retry_warns_of_an_undo_inside_a_cancelled_step(cluster, client, caplog):
    async with client.worker(undoes_in_a_step):
        await has_status(run := await client.agent("a").start(undoes_in_a_step), "failed")
    await run.retry()
    assert (happened, WarningCode.STEPS_UNDONE in codes_of(caplog.messages, about="book")) == (
        ["booked", "released"],
        True,
    )


@pytest.mark.parametrize("step", [book, note], ids=["with a key", "without a key"])
@simulated()
async def test_a_plain_run_warns_of_an_undo_when_it_fails(cluster, client, caplog, step):
    async def trip(_agent):
        await step("booked")
        try:
            await fetch("early")
        finally:
            await step("released")

    with pytest.raises(ConnectionError):
        await client.agent("a").run(trip)
    assert WarningCode.STEPS_UNDONE in codes_of(caplog.messages, about=step.__name__)


async def book_for_a_while():
    await book("booked")
    try:
        await refund()
    finally:
        await book("released")


@tallystick.workflow
async def gathers(agent, has_cleanup):
    await asyncio.gather(fetch("early"), book_for_a_while() if has_cleanup else pay_back())


@pytest.mark.parametrize("has_cleanup", [True, False])
@simulated()
async def test_a_failed_run_warns_of_an_unfinished_task_until_a_retry_continues_it(cluster, client, has_cleanup):
    async with client.worker(gathers):
        await has_status(run := await client.agent("a").start(gathers, has_cleanup), "failed")
        assert await warning_codes(run, about="book") == [WarningCode.CLEANUP_SKIPPED] * has_cleanup
        happened.append("repaired")
        await run.retry()
        await run.result()
    assert ((await run.info()).warnings, "released" in happened) == ((), has_cleanup)


@simulated()
async def test_a_plain_run_warns_of_the_call_that_such_a_task_can_no_longer_make(cluster, client, caplog):
    async def plain(_agent):
        tasks.append(asyncio.create_task(book_for_a_while()))
        await asyncio.gather(fetch("early"), *tasks)

    tasks = []
    with pytest.raises(ConnectionError):
        await client.agent("a").run(plain)
    await asyncio.wait(tasks)
    assert (happened, WarningCode.CALL_DROPPED in codes_of(caplog.messages, about="book")) == (
        ["booked", "refund"],
        True,
    )


@tallystick.step
async def arrange(has_effect):
    await (book("booked") if has_effect else note("looked"))


@tallystick.workflow
async def arranges(agent, has_effect, is_replayed):
    async def hotel():
        await arrange(has_effect)
        await agent.receive()

    async def van():
        await (agent.sleep(300) if is_replayed else asyncio.sleep(1))
        await fetch("early")

    await asyncio.gather(hotel(), van())


@pytest.mark.parametrize("is_replayed", [False, True])
@pytest.mark.parametrize("has_effect", [True, False])
@simulated()
async def test_the_effect_of_an_unfinished_task_may_be_inside_a_step(cluster, client, has_effect, is_replayed):
    async with client.worker(arranges):
        run = await client.agent("a").start(arranges, has_effect, is_replayed)
        await cluster.sleep(300)
        await has_status(run, "failed")
    assert await warning_codes(run, about="book") == [WarningCode.CLEANUP_SKIPPED] * has_effect
