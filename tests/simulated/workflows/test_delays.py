"""Pauses between attempts and deadlines are stored, so they don't depend on which worker looks, or when."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick.workflows.delays import NEWER_CODE_S
from tests.simulated.workflows.harness import happened, has_happened, has_status, killed_afterwards, note, simulated


async def _call_provider(hangs_at):
    happened.append("call")
    if happened.count("call") == hangs_at:
        await asyncio.Event().wait()
    raise ConnectionError("come back later")


_OPTIONS = {"attempts": 3, "retry_on": lambda _: 100}
limited = tallystick.step(name="delays-limited", **_OPTIONS)(_call_provider)
limited_once = tallystick.step(name="delays-once", once_per="hangs_at", **_OPTIONS)(_call_provider)


@tallystick.workflow
async def rate_limited(agent, hangs_at=0, is_once=False):
    try:
        await (limited_once if is_once else limited)(hangs_at)
    except asyncio.CancelledError:
        await note("cleanup")
        raise


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_once", [False, True])
@simulated()
async def test_each_worker_keeps_the_pause_and_the_count(cluster, client, is_once):
    run = await client.agent("a").start(rate_limited, is_once=is_once)
    for calls in (1, 1, 2, 2):
        async with client.worker(rate_limited):
            await cluster.sleep(40 if happened.count("call") == calls else 58)
        (info,) = [each async for each in client.runs()]
        assert (info.status, happened.count("call")) == ("waiting", calls)
        assert all(each in info.detail for each in (f"attempt {calls} ", "come back later", f"{info.due:%H:%M:%S}"))
    async with client.worker(rate_limited):
        with pytest.raises(ConnectionError):
            await run.result()
    assert happened == ["call"] * 3


@pytest.mark.slow
@simulated()
async def test_a_retry_has_new_attempts_and_a_cancel_ends_their_pause(cluster, client):
    async with client.worker(rate_limited):
        run = await client.agent("a").start(rate_limited)
        with pytest.raises(ConnectionError):
            await run.result()
        await run.retry()
        await has_status(run, "waiting")
        await run.cancel()
        await has_status(run, "cancelled")
    assert happened == ["call"] * 4 + ["cleanup"]


@pytest.mark.slow
@pytest.mark.parametrize("is_once", [False, True])
@simulated()
async def test_an_interrupted_attempt_is_not_taken_for_a_failed_one(cluster, client, is_once):
    run = await client.agent("a").start(rate_limited, 2, is_once)
    async with killed_afterwards(cluster, rate_limited):
        await cluster.sleep(99)
        await has_happened("call", 2)
    async with client.worker(rate_limited):
        await cluster.sleep(120)
    info = await run.info()
    assert (happened.count("call"), len(info.questions)) == ((2, 1) if is_once else (4, 0))


@tallystick.workflow
async def bidder(agent):
    return await agent.receive()


@tallystick.workflow
async def short_offer(agent):
    child = await agent.client.agent("bidder").start(bidder)
    waits = agent.ask("Buy?", timeout_s=30), agent.receive(timeout_s=30), child.result(timeout_s=30)
    got = await asyncio.gather(*waits, return_exceptions=True)
    return [each is True for each in got], await agent.receive(timeout_s=0)


@pytest.mark.slow
@pytest.mark.parametrize("is_late", [False, True])
@simulated()
async def test_stored_times_decide_a_deadline(cluster, client, is_late):
    async with client.worker(short_offer):
        run = await client.agent("a").start(short_offer)
        await has_status(run, "waiting")
    await cluster.sleep(40 if is_late else 1)
    await client.answer((await run.info()).questions[0], value=True)
    async with client.worker(bidder):
        for name in ("a", "bidder"):
            await client.agent(name).send(message=True)
        await cluster.sleep(40)
    async with client.worker(short_offer):
        assert list(await run.result()) == [[not is_late] * 3, is_late or None]


@tallystick.workflow(name="delays-ship")
async def old_shipping(agent):
    return "old"


@tallystick.workflow(name="delays-ship")
async def new_shipping(agent, is_gift=False):
    return "new"


@pytest.mark.slow
@simulated()
async def test_an_old_worker_leaves_unknown_arguments_to_a_newer_one_for_a_time(cluster, client):
    async with client.worker(old_shipping):
        runs = [await client.agent(name).start(new_shipping, is_gift=True) for name in "abc"]
        await cluster.sleep(7)
        assert "is_gift" in (await runs[0].info()).detail
        await runs[2].cancel()
        await has_status(runs[2], "cancelled")
    async with client.worker(new_shipping, prefix="a"):
        assert await runs[0].result() == "new"
    await cluster.sleep(NEWER_CODE_S)
    async with client.worker(old_shipping):
        with pytest.raises(TypeError, match="is_gift"):
            await runs[1].result(timeout_s=5)


@tallystick.workflow
async def long_then_short(agent):
    options = {"name": "delays-mixed", "attempts": 3, "backoff": lambda attempt: 100 if attempt == 1 else 30}
    await tallystick.step(**options)(_call_provider)(0)


@pytest.mark.slow
@simulated()
async def test_a_short_pause_after_a_long_one_keeps_the_count(cluster, client):
    run = await client.agent("a").start(long_then_short)
    for seconds in (105, 100):
        async with client.worker(long_then_short, grace_s=1):
            await cluster.sleep(seconds)
    assert (await run.status(), happened) == ("failed", ["call"] * 3)
