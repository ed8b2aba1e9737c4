"""Time limits and annotated types don't silently send a replay another way."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress

import anyio
import pytest
from pydantic import BaseModel, Field

import tallystick
from tallystick import Invalid, RunCancelled, testing
from tests.simulated.workflows.harness import happened, has_status, note, simulated


@tallystick.step
async def slow():
    await asyncio.sleep(1000)


@tallystick.workflow
async def booking(agent, kind):
    if kind == "anyio":
        with anyio.move_on_after(3):
            await slow()
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(3):
                await (slow() if kind == "step" else agent.sleep(1000))
    await note("booked")
    try:
        await agent.receive()
    finally:
        await note("released")


async def cancel_when_suspended(client, workflow, *args):
    async with client.worker(workflow):
        run = await client.agent("a").start(workflow, *args)
        await has_status(run, "waiting")
        await run.cancel()
        with pytest.raises(RunCancelled):
            await run.result()


@pytest.mark.slow
@simulated()
async def test_a_cancel_reaches_the_cleanup_behind_a_call_that_has_timed_out(cluster, client):
    for kind in ("step", "wait", "anyio"):
        await cancel_when_suspended(client, booking, kind)
    assert happened == ["booked", "released"] * 3


@tallystick.step
async def close_stream():
    happened.append("closed")
    raise asyncio.CancelledError


@tallystick.workflow
async def closing(agent):
    try:
        await agent.receive()
    finally:
        with suppress(asyncio.CancelledError):
            await close_stream()
        await agent.sleep(60)
        await note("slept")


@simulated()
async def test_a_cleanup_step_that_raises_a_cancel_is_not_repeated(cluster, client):
    await cancel_when_suspended(client, closing)
    assert happened == ["closed", "slept"]


class Order(BaseModel):
    number: int = Field(default_factory=itertools.count().__next__, ge=0)


@tallystick.workflow
async def ordering(agent, order: Order):
    await agent.receive(as_type=Order)


def test_a_field_that_each_replay_makes_up_gets_a_warning(caplog):
    async def scenario(cluster):
        async with cluster.connect() as client:
            for order, warnings in ((Order(), 0), ({"number": 7}, 0), ({}, 2)):
                await client.agent("a").send(order)
                await client.agent("a").run(ordering, order)
                assert caplog.text.count("another value in each replay") == warnings

    with testing.SimCluster(nodes=1, seed=2) as cluster:
        cluster.run(scenario)


def test_the_step_that_makes_a_state_unreadable_is_named(caplog):
    @tallystick.step()
    def take(state: Order):
        state.number -= 1

    with pytest.raises(Invalid, match="does not fit"):
        testing.run(lambda agent: [take(), take()], state={"number": 0})
    assert "take: its argument 'state' has a value of type Order whose JSON doesn't fit" in caplog.text


@tallystick.workflow
async def joining(agent):
    await asyncio.sleep(0)
    agent.use_run()


@simulated()
async def test_use_run_says_what_a_workflow_uses_instead(cluster, client):
    with pytest.raises(RuntimeError, match=r"In a workflow, use agent\.executor"):
        await client.agent("a").run(joining)


@tallystick.step(attempts=1)
async def refuse():
    raise KeyError


@tallystick.workflow
async def grouping(agent):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(refuse())
    with suppress(asyncio.CancelledError):
        await close_stream()
    await agent.sleep(60)


@simulated()
async def test_a_failed_task_group_does_not_hide_that_a_step_has_raised_a_cancel(cluster, client):
    await cancel_when_suspended(client, grouping)
    assert happened == ["closed"]
