"""Waits, readers and the news of pauses share the connection that carries a client's calls."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import aclosing

import pytest

import tallystick
from tallystick._common import call_limits
from tallystick_node.api import call_dispatch, limits
from tests.simulated.workflows.harness import has_happened, note, output_of, simulated


@tallystick.workflow
async def count(agent, upto):
    for number in range(upto):
        tallystick.emit(number)
        await note(number)
        await agent.sleep(0.2)
    return upto


@pytest.fixture(params=["shared", "of their own"])
def streams(request, monkeypatch):
    if request.param != "shared":  # An older node answers in the same way.
        monkeypatch.setattr(call_dispatch, "_SHAREABLE", ())


@pytest.mark.slow
@simulated(max_concurrent_calls=10)
async def test_waiters_keep_out_no_worker(cluster, client, streams):
    run = await client.agent("a").start(count, 1)
    waiting = asyncio.gather(*(each for _ in range(8) for each in (run.result(), output_of(run))))
    await asyncio.sleep(1)
    async with cluster.connect() as other, other.worker(count):
        assert await waiting == [1, [("value", 0), ("end", "done")]] * 8


@simulated()
async def test_cancelled_waits_free_their_places_and_further_ones_try_again(cluster, client, monkeypatch, called):
    monkeypatch.setattr(limits, "SHARED_STREAMS", 2)
    run = await client.agent("a").start(count, 1)
    for timeout_s in (0, 0, 0.1, 0.1):
        with pytest.raises(TimeoutError):
            await run.result(timeout_s=timeout_s)
    called.clear()
    async with client.worker(count):
        assert await asyncio.gather(*(run.result() for _ in range(3))) == [1] * 3
    assert called["FollowRun"] > 3


@pytest.mark.slow
@simulated()
async def test_a_reader_that_stops_reading_delays_nobody_and_loses_nothing(cluster, client):
    run = await client.agent("a").start(count, 5)
    async with client.worker(count), aclosing(run.output()) as slow:
        assert (await anext(slow)).value == 0
        assert await run.result() == 5
        assert [event.value async for event in slow] == [1, 2, 3, 4, "done"]


@pytest.mark.slow
@simulated()
async def test_an_idle_wait_causes_no_messages(cluster, client, called):
    run = await client.agent("a").start(count, 1, at=86400)
    waiting = asyncio.ensure_future(run.result())
    await asyncio.sleep(30)
    called.clear()
    await asyncio.sleep(3600)
    assert called == Counter()
    await run.cancel()
    with pytest.raises(tallystick.RunCancelled):
        await waiting


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "partition"])
@simulated(nodes=3)
async def test_idle_waits_leave_a_node_that_is_lost(cluster, client, fault):
    run = await client.agent("a").start(count, 1)
    waiting = asyncio.gather(*(run.result() for _ in range(5)), output_of(run))
    await asyncio.sleep(7)
    leader = await cluster.leader()
    await (cluster.kill(leader) if fault == "kill" else cluster.partition([leader]))
    async with cluster.connect() as other, other.worker(count), asyncio.timeout(30):
        assert await waiting == [*[1] * 5, [("value", 0), ("end", "done")]]


@tallystick.workflow
async def busy(agent):
    @tallystick.step
    async def work(number):
        await note(number)
        await asyncio.sleep(3)

    for number in range(3):
        await work(number)


@pytest.mark.slow
@simulated()
async def test_a_run_learns_of_a_pause_without_asking(cluster, client, called):
    async with client.worker(busy):
        run = await client.agent("a").start(busy)
        await has_happened(1)
        assert (called["DescribeLease"], called["WatchPause"]) == (0, 0)
        async with client.agent("a").pause():
            assert await run.status() == "running"
        await run.result()


@pytest.mark.slow
@simulated(nodes=3)
async def test_waits_and_pauses_leave_a_frozen_leader_with_the_calls(cluster, client):
    async with client.worker(count), cluster.connect() as other:
        run = await other.agent("a").start(count, 100)
        reading = asyncio.ensure_future(output_of(run))
        await has_happened(8)
        await cluster.pause(await cluster.leader())
        async with asyncio.timeout(6):
            async with other.agent("a").pause():
                assert await run.status() == "running"
            await run.cancel(force=True)
            assert (await reading)[-1] == ("end", "cancelled")


@pytest.mark.slow
@simulated(nodes=3)
async def test_waits_leave_a_leader_that_only_their_client_cannot_reach(cluster, client):
    async with cluster.connect(name="reader") as reader:
        run = await reader.agent("a").start(count, 1)
        reading = asyncio.ensure_future(output_of(run))
        await asyncio.sleep(1)
        await cluster.cut("reader", await cluster.leader())
        async with asyncio.timeout(6):
            await run.cancel(force=True)
            assert await reading == [("end", "cancelled")]


@pytest.mark.slow
@simulated()
async def test_waits_that_end_together_leave_room_for_other_work(cluster, client, monkeypatch):
    monkeypatch.setattr(call_limits, "STREAMS_WOKEN", 2)
    run = await client.agent("a").start(count, 1)
    waits = [asyncio.ensure_future(run.result()) for _ in range(40)]
    await asyncio.sleep(1)
    async with client.worker(count):
        ended, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        assert len(ended) < 10
        assert await asyncio.gather(*waits) == [1] * 40
