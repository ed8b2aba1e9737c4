"""A run doesn't end, and a block doesn't free its permit, while one of its steps is in an attempt."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.runs.limits import permits
from tallystick.workflows import ending
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    note,
    simulated,
    warning_codes,
)

PAIR = tallystick.Limit("pair", concurrency=2)
MUTEX = tallystick.Limit("mutex", concurrency=1)


async def work(name, seconds):
    happened.append(f"{name} begins")
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        happened.append(f"{name} is cut")
        raise
    tallystick.usage(dollars=1)
    happened.append(f"{name} ends")


@tallystick.step
async def mail(name="mail", seconds=3):
    await work(name, seconds)


@tallystick.step(limit=PAIR)
async def limited(name, seconds):
    await work(name, seconds)


@tallystick.step(attempts=1)
async def fail_once():
    await asyncio.sleep(1)
    if "failed" not in happened:
        happened.append("failed")
        raise OSError("down")


@tallystick.step
async def around():
    await asyncio.sleep(2)
    await mail()


@tallystick.step(attempts=1)
async def gathering():
    await asyncio.gather(fail_once(), mail_and_more())


@tallystick.step(backoff=0.5)
async def flaky():
    happened.append("flaky")
    await asyncio.sleep(2)
    raise OSError("down")


@tallystick.step
async def count(state):
    await work("count", 3)
    state["count"] = state.get("count", 0) + 1


@tallystick.step
async def ask_inside():
    await tallystick.current_run().agent.ask("May I?")


async def mail_and_more():
    await mail()
    await note("more")


@tallystick.workflow
async def failing(agent, shape):
    siblings = {
        "plain": lambda: [mail()],
        "task": lambda: [mail_and_more()],
        "nested": lambda: [around()],
        "inner gather": lambda: [gathering()],
        "named": lambda: [agent.step("mail", lambda: work("mail", 3))],
        "race": lambda: [agent.first(work=mail_and_more(), deadline=agent.sleep(60))],
        "flaky": lambda: [flaky(), mail(seconds=10)],
        "state": lambda: [count(), count()],
        "queue": lambda: [limited("slow", 30), limited("fast", 3), limited("third", 1), limited("fourth", 1)],
        "receive": lambda: [mail(), agent.receive()],
        "long": lambda: [mail(seconds=20)],
    }
    await asyncio.gather(*siblings[shape](), *([] if shape == "inner gather" else [fail_once()]))


async def leaving_a_task(agent, shape):
    sibling = {"mail": mail_and_more, "endless": lambda: mail(seconds=10_000), "question": ask_inside}[shape]
    tallystick.usage(dollars=0)  # A budget warns about a figure that is never reported.
    tasks = [asyncio.create_task(each) for each in (sibling(), agent.sleep(1))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    happened.append("returned")


returning = tallystick.workflow(name="returning", budget={"dollars": 100})(leaving_a_task)
returning_without_budget = tallystick.workflow(leaving_a_task)


@tallystick.workflow
async def following(agent):
    await note("next run")


@tallystick.workflow
async def borrowing(agent):
    await limited("other", 1)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("shape", ["plain", "task", "nested", "inner gather", "named", "race"])
@simulated()
async def test_the_sibling_of_a_failed_step_is_counted_and_not_repeated(cluster, client, shape):
    async with client.worker(failing, following):
        run = await client.agent("ann").start(failing, shape)
        await (await client.agent("ann").start(following)).result()
        assert [each for each in happened if each != "failed"] == ["mail begins", "mail ends", "next run"]
        info = await run.info()
        assert (info.status, info.usage, info.warnings) == ("failed", {"dollars": 1}, ())
        await run.retry()
        await run.result()
    assert happened.count("mail begins") == 1
    assert ("more" in happened) == (shape in ("task", "inner gather", "race"))


@pytest.mark.parametrize(("shape", "first"), [("flaky", "flaky"), ("state", "count begins")])
@simulated()
async def test_no_further_attempt_begins(cluster, client, shape, first):
    async with client.worker(failing):
        await has_status(await client.agent("ann").start(failing, shape), "failed")
    assert happened.count(first) == 1


@simulated()
async def test_running_siblings_keep_their_permits_and_queued_ones_leave(cluster, client):
    async with client.worker(failing, borrowing):
        run = await client.agent("ann").start(failing, "queue")
        await has_happened("failed")
        await (await client.agent("bob").start(borrowing)).result()
        await has_status(run, "failed")
    assert happened[3:] == ["fast ends", "other begins", "other ends", "slow ends"]


@simulated()
async def test_a_run_that_is_ending_leaves_a_message_to_the_next_one(cluster, client):
    async with client.worker(failing, listening):
        run = await client.agent("ann").start(failing, "receive")
        await has_happened("failed")
        await asyncio.sleep(1)
        await client.agent("ann").send("hello")
        await has_status(run, "failed")
        assert await client.agent("ann").run(listening) == "hello"


@tallystick.workflow
async def listening(agent):
    return await agent.receive(timeout_s=0)


@simulated()
async def test_a_run_that_has_returned_finishes_its_step_and_warns_of_the_next(cluster, client, caplog):
    async with client.worker(returning):
        await (run := await client.agent("ann").start(returning, "mail")).result()
        assert (await run.info()).usage == {"dollars": 1}
    assert happened == ["mail begins", "returned", "mail ends"]
    assert WarningCode.CALL_DROPPED in codes_of(caplog.messages)


@simulated()
async def test_a_run_without_a_budget_or_limits_returns_at_once(cluster, client):
    async with client.worker(returning_without_budget):
        await (await client.agent("ann").start(returning_without_budget, "endless")).result(timeout_s=5)
    assert happened == ["mail begins", "returned"]


@simulated()
async def test_a_step_that_only_waits_does_not_delay_the_end(cluster, client):
    async with client.worker(returning):
        await (run := await client.agent("ann").start(returning, "question")).result(timeout_s=5)
        assert not (await run.info()).warnings


@simulated()
async def test_a_step_that_does_not_end_is_cancelled_with_a_warning(cluster, client, monkeypatch):
    monkeypatch.setattr(ending, "LAST_ATTEMPTS_S", 5)
    async with client.worker(returning):
        await (run := await client.agent("ann").start(returning, "endless")).result(timeout_s=10)
        assert await warning_codes(run) == [WarningCode.WORK_OUTLASTED]
    assert happened[-1] == "mail is cut"


@pytest.mark.parametrize("limit_s", [None, 3])
@simulated()
async def test_a_cancel_or_a_timeout_interrupts_the_last_steps(cluster, client, limit_s):
    async with client.worker(returning):
        run = await client.agent("ann").start(returning, "endless", timeout=limit_s)
        await has_happened("returned")
        if limit_s is None:
            await run.cancel()
        await run.result(timeout_s=5)
    assert happened[-1] == "mail is cut"


@pytest.mark.parametrize(("grace_s", "status"), [(30, "failed"), (1, "waiting")])
@simulated()
async def test_a_stopping_worker_gives_the_last_steps_its_grace(cluster, client, grace_s, status):
    async with client.worker(failing, grace_s=grace_s):
        run = await client.agent("ann").start(failing, "long")
        await has_happened("failed")
        await asyncio.sleep(1)
    assert happened[-1] == ("mail ends" if status == "failed" else "mail is cut")
    assert (await run.status() == "failed") == (status == "failed")
    async with client.worker(failing):
        await has_status(run, "failed")


@tallystick.workflow
async def locking(agent, shape):
    if shape == "other":
        async with agent.limit(MUTEX):
            await note("other")
        return
    with suppress(OSError if shape == "caught" else ()):
        async with agent.limit(MUTEX):
            await asyncio.gather(fail_once(), mail(seconds=3))
    await agent.sleep(1000)


@pytest.mark.parametrize("shape", ["caught", "uncaught"])
@simulated()
async def test_a_block_that_an_error_leaves_keeps_its_permit_for_its_steps(cluster, client, shape):
    async with client.worker(locking):
        await client.agent("ann").start(locking, shape)
        await has_happened("mail begins")
        await (await client.agent("bob").start(locking, "other")).result(timeout_s=10)
    assert happened == ["mail begins", "failed", "mail ends", "other"]


@simulated()
async def test_a_block_that_was_left_keeps_its_permit_only_for_a_time(cluster, client, monkeypatch):
    monkeypatch.setattr(permits, "PERMIT_THREAD_S", 1)
    async with client.worker(locking):
        run = await client.agent("ann").start(locking, "caught")
        await has_happened("mail begins")
        await (await client.agent("bob").start(locking, "other")).result(timeout_s=10)
        await has_status(run, "waiting")
        assert await warning_codes(run, about="'mutex'") == [WarningCode.LIMIT_EXCEEDED]
    assert happened[2:] == ["other", "mail ends"]
