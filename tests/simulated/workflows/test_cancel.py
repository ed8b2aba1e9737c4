"""A cancel reaches the code once, and at the same call in every execution."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick import RunCancelled
from tallystick.workflows.execution import Execution
from tests.simulated.workflows.harness import happened, has_happened, has_status, killed_afterwards, note, simulated


@tallystick.workflow
async def waiting_at_once(agent):
    await asyncio.sleep(0.1)
    try:
        return await agent.receive()
    except asyncio.CancelledError:
        await note(["left over", await agent.receive(timeout_s=10)])
        await agent.sleep(60)
        raise


@simulated()
async def test_cleanup_runs_though_nothing_was_kept_and_its_message_does_not_replace_the_cancel(cluster, client):
    async with client.worker(waiting_at_once):
        run = await client.agent("a").start(waiting_at_once)
        await has_status(run, "waiting")
        await run.cancel()
        await asyncio.sleep(1)
        await client.agent("a").send("late")
        with pytest.raises(RunCancelled):
            await run.result()
    assert happened == [["left over", "late"]]


@tallystick.workflow
async def stuck(agent):
    await note("kept")
    await asyncio.Event().wait()


@simulated()
async def test_a_recovered_run_that_makes_no_further_call_is_cancelled_too(cluster, client):
    run = await client.agent("a").start(stuck)
    async with killed_afterwards(cluster, stuck):
        await has_happened("kept")
        await asyncio.sleep(0.1)
    await run.cancel()
    async with client.worker(stuck):
        with pytest.raises(RunCancelled):
            await run.result(timeout_s=10)


@tallystick.workflow
async def delegating(agent, pause_s=0):
    await asyncio.sleep(pause_s)
    child = await agent.client.agent("child").start("nobody runs this")
    try:
        await child.result()
    except asyncio.CancelledError:
        await (await agent.client.agent("helper").start(tidying)).result()
        raise


@tallystick.workflow
async def tidying(agent):
    await note("tidied")


@pytest.mark.parametrize("pause_s", [0, 1])
@simulated()
async def test_a_parent_that_hears_late_of_its_cancel_ends_as_cancelled_with_its_child(
    cluster, client, monkeypatch, pause_s
):
    cancel = Execution.cancel
    monkeypatch.setattr(Execution, "cancel", lambda self: self.loop.call_later(1, cancel, self))
    async with client.worker(delegating, tidying):
        run = await client.agent("a").start(delegating, pause_s)
        await asyncio.sleep(0.5)
        await run.cancel()
        await asyncio.sleep(5)
    statuses = {each.agent: each.status async for each in client.runs()}
    assert (statuses, happened) == ({"a": "cancelled", "child": "cancelled", "helper": "done"}, ["tidied"])


@tallystick.step(attempts=1)
async def book(number):
    await asyncio.sleep(0.1)
    if number == 1:
        raise ValueError("sold out")


@tallystick.workflow
async def booking(agent):
    number = 0
    try:
        for number in range(3):
            with suppress(ValueError):
                await asyncio.gather(book(number)) if number == 2 else await book(number)
        number = 3
        await agent.receive()
    except asyncio.CancelledError:
        await note([agent.name, number])
        await agent.sleep(60)
        raise


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_cancel_that_comes_while_an_outcome_is_stored_stays_at_that_call(cluster, client):
    async def cancel_after(number):
        run = await client.agent(f"a{number}").start(booking)
        await asyncio.sleep(0.1 + number * 0.007)
        await run.cancel()
        with pytest.raises(RunCancelled):
            await run.result()

    async with client.worker(booking, concurrency=100):
        await asyncio.gather(*map(cancel_after, range(60)))
    assert sorted(name for name, _ in happened) == sorted(f"a{number}" for number in range(60))
    assert {number for _, number in happened} == {0, 1, 2, 3}
