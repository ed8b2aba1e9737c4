"""An operator ends one step, and its run gets an error there, also in each replay."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import Conflict, Invalid, RunCancelled, StepEnded
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    poll,
    simulated,
)
from tests.simulated.workflows.requests import delay_first


async def hang(name="x"):
    happened.append(f"begin {name}")
    if "mended" not in happened:
        await asyncio.Event().wait()
    return name


plain = tallystick.step(name="hung-plain")(hang)


@tallystick.step(name="hung-retried", attempts=5, timeout_s=3600, retry_on=TimeoutError)
async def retried():
    return await hang()


@tallystick.step(name="hung-once", once_per="order")
async def once(order, *, effect_key):
    return await hang()


@tallystick.step(name="hung-outer", attempts=3)
async def outer():
    await note("outer")
    return await plain()


@tallystick.step(name="hung-translating", attempts=3)
async def translating():
    try:
        await hang()
    except asyncio.CancelledError:
        raise ConnectionError from None


@tallystick.step(name="hung-limited", limit=tallystick.Limit("hung", concurrency=1))
async def limited():
    return await hang()


STEPS = {
    "plain": lambda agent: plain(),
    "retried": lambda agent: retried(),
    "once": lambda agent: once(1),
    "inner": lambda agent: outer(),
    "translating": lambda agent: translating(),
    "limited": lambda agent: limited(),
    "named": lambda agent: agent.step("named", hang),
    "task": lambda agent: asyncio.gather(plain()),
    "race": lambda agent: agent.first(work=plain(), late=agent.sleep(86400)),
}


@tallystick.workflow
async def handles(agent, kind="plain"):
    try:
        await STEPS[kind](agent)
    except StepEnded:
        async with asyncio.timeout(60):  # The task must not look cancelled.
            await note("fallback")
        return await agent.receive()


@tallystick.workflow
async def fails(agent):
    return await plain()


@tallystick.workflow
async def in_two_steps(agent):
    outcomes = await asyncio.gather(plain("x"), plain("y"), return_exceptions=True)
    return [type(each).__name__ for each in outcomes]


async def open_steps(run, count=1):
    async def look():
        return len(found := [each for each in await run.calls() if each.status == "open"]) >= count and found

    await has_happened("begin x")
    await asyncio.sleep(1)  # The begin of a step is stored only if it takes some time.
    return await poll(look, within_s=60, what="the steps have begun")


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "choice"), [*((each, None) for each in STEPS), ("inner", 0)])
@simulated()
async def test_the_run_handles_the_error_and_a_replay_gets_it_too(cluster, client, kind, choice):
    run = await client.agent("a").start(handles, kind)
    async with client.worker(handles):
        await open_steps(run)
        await run.end_step(choice)
        await has_status(run, "waiting")
    happened.append("mended")
    await run.send("later")
    async with client.worker(handles):
        assert await run.result(timeout_s=60) == "later"
    assert [each for each in happened if each != "outer"] == ["begin x", "fallback", "mended"]
    assert (await run.info()).recoveries == 0


@simulated()
async def test_a_retry_makes_the_step_again_and_a_late_request_does_not_end_it(cluster, client, monkeypatch):
    run = await client.agent("a").start(fails)
    deliver = delay_first(client, monkeypatch, lambda name, _: name == "EndHungStepRequest")
    async with client.worker(fails):
        [step] = await open_steps(run)
        assert await run.end_step(step) == step.id
        with pytest.raises(StepEnded):
            await run.result()
        assert (await run.calls())[0].error.startswith("StepEnded")
        await run.retry()
        await has_happened("begin x", 2)
        await deliver()
        await asyncio.sleep(20)
        assert await run.status() == "running"
        await run.end_step()
        await has_status(run, "failed")


@tallystick.step(name="hung-once-unkeyed", once_per="order")
async def once_without_key(order):
    return await hang()


@tallystick.workflow
async def fails_once(agent, has_key):
    return await (once if has_key else once_without_key)(1)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("has_key", [False, True])
@simulated()
async def test_a_retry_asks_before_it_repeats_a_step_with_once_per_and_no_key(cluster, client, has_key):
    run = await client.agent("a").start(fails_once, has_key)
    async with client.worker(fails_once):
        await open_steps(run)
        await run.end_step()
        await has_status(run, "failed")
        happened.append("mended")
        await run.retry()
        await has_status(run, "done" if has_key else "waiting")
    assert happened.count("begin x") == 1 + has_key
    assert len([each async for each in client.questions()]) == (not has_key)


@simulated()
async def test_only_the_chosen_one_of_parallel_steps_ends(cluster, client):
    run = await client.agent("a").start(in_two_steps)
    async with client.worker(in_two_steps):
        first, second = await open_steps(run, 2)
        with pytest.raises(Invalid):
            await run.end_step()
        await run.end_step(second.id)
        await asyncio.sleep(20)
        assert [each.status for each in await run.calls()] == ["open", "failed"]
        with pytest.raises(Conflict):
            await run.end_step(second.index)
        await run.end_step(first)
        assert await run.result() == ["StepEnded"] * 2


@simulated()
async def test_a_run_that_is_in_no_step_is_refused(cluster, client):
    run = await client.agent("a").start(handles)
    for status in ("queued", "done"):
        await has_status(run, status)
        with pytest.raises(Conflict) as refused:
            await run.end_step()
        assert refused.value.reason == "RUN_CONFLICT"
        happened.append("mended")
        async with client.worker(handles):
            await run.result()


@pytest.mark.slow
@simulated()
async def test_a_request_ends_with_the_worker_that_it_was_for(cluster, client):
    run = await client.agent("a").start(fails)
    async with killed_afterwards(cluster, fails, ttl_s=10):
        await open_steps(run)
    await run.end_step()
    async with client.worker(fails, grace_s=0):
        await has_happened("begin x", 2)
        await asyncio.sleep(20)
        assert await run.status() == "running"


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_cancel_at_the_same_time_is_not_lost(cluster, client):
    run = await client.agent("a").start(handles)
    async with client.worker(handles):
        await open_steps(run)
        await asyncio.gather(run.end_step(), run.cancel(), return_exceptions=True)
        with pytest.raises(RunCancelled):
            await run.result(timeout_s=60)
