"""A cancel reaches the code once, and at the same call in every execution."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick import RunCancelled
from tallystick._model.digests import digest_of
from tallystick.workflows.code import Code
from tallystick.workflows.execution import Execution
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    is_held,
    killed_afterwards,
    note,
    simulated,
)


@tallystick.workflow
async def waiting_at_once(agent):
    await asyncio.sleep(0.1)
    try:
        return await agent.receive()
    except asyncio.CancelledError:
        await note(["left over", await agent.receive(timeout_s=10)])
        await agent.sleep(60)
        raise


@pytest.mark.slow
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


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("pause_s", [0, 1])
@simulated()
async def test_a_parent_that_hears_late_of_its_cancel_ends_as_cancelled_with_its_child(
    cluster, client, monkeypatch, pause_s
):
    cancel = Execution.cancel
    monkeypatch.setattr(Execution, "cancel", lambda self: self.run.loop.call_later(1, cancel, self))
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


@pytest.mark.long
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


async def clean_up(agent, what):
    """The sleep makes the run execute again, and a step with another argument would then run too."""
    await note(["cleaned up", what])
    await agent.sleep(600)


async def cancelled_after(client, seconds, workflow, *args):
    async with client.worker(workflow):
        run = await client.agent("a").start(workflow, *args)
        await asyncio.sleep(seconds)
        await run.cancel()
        with suppress(RunCancelled):
            return await run.result(timeout_s=1000)
    return "cancelled"


async def pausing(agent):
    phase = "first"
    try:
        await asyncio.sleep(0.5)
        await note("kept")
        phase = "second"
        await asyncio.sleep(0.5)
        phase = "third"
        await asyncio.sleep(4)
        phase = "fourth"
        await note("also kept")
        phase = "last"
        await asyncio.sleep(0.5)
    except asyncio.CancelledError:
        await clean_up(agent, phase)
        raise


@tallystick.workflow
async def pausing_in(agent, where):
    if where == "function":
        await pausing(agent)
    elif where == "gather":
        await asyncio.gather(pausing(agent), agent.receive(), return_exceptions=True)
    else:
        async with asyncio.TaskGroup() as group:
            group.create_task(pausing(agent))
            group.create_task(agent.receive())


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("where", "seconds", "phase"),
    [
        ("function", 0.3, "first"),
        ("function", 3, "third"),
        ("function", 5.4, "last"),
        ("gather", 0.8, "second"),
        ("group", 3, "third"),
    ],
)
@simulated()
async def test_a_cancel_between_two_calls_comes_at_the_same_line_again(cluster, client, caplog, where, seconds, phase):
    assert await cancelled_after(client, seconds, pausing_in, where) == "cancelled"
    assert ([each for each in happened if "kept" not in each], caplog.messages) == ([["cleaned up", phase]], [])


@tallystick.workflow
async def counting(agent):
    for number in range(10):
        try:
            await asyncio.sleep(1)
        except asyncio.CancelledError:
            await clean_up(agent, number)
            return number
    return None


@pytest.mark.slow
@simulated()
async def test_a_cancel_in_a_loop_without_calls_comes_in_the_same_round_again(cluster, client):
    assert (await cancelled_after(client, 4.5, counting), happened) == (4, [["cleaned up", 4]])


@tallystick.step
async def release(job):
    is_first = "releasing" not in happened
    happened.append("releasing")
    await asyncio.sleep(100 if is_first else 0)
    happened.append(["released", job])


@tallystick.workflow
async def polling(agent, first_polls, later_polls):
    for job, polls in enumerate(later_polls if "releasing" in happened else first_polls):
        try:
            for _ in range(polls):
                await asyncio.sleep(1)
            await note(job)
        except asyncio.CancelledError:
            await release(job)
            raise


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("first_polls", "later_polls", "job", "is_old"),
    [
        pytest.param([9], [2], 0, False, id="the loop ends earlier"),
        pytest.param([1, 9], [9, 9], 1, False, id="an earlier loop takes longer"),
        pytest.param([3, 99], [3, 99], 1, True, id="an earlier release has stored the cancel"),
    ],
)
@simulated()
async def test_a_replay_finishes_the_cleanup_of_a_loop_that_polls(
    cluster, client, monkeypatch, first_polls, later_polls, job, is_old
):
    run = await client.agent("a").start(polling, first_polls, later_polls)
    if is_old:
        monkeypatch.setattr(Code, "position", property(lambda code: digest_of([code._place, 5])))
    async with killed_afterwards(cluster, polling):
        await asyncio.sleep(4.5)
        await run.cancel()
        await has_happened("releasing")
    monkeypatch.undo()
    async with client.worker(polling):
        with pytest.raises(RunCancelled):
            await run.result(timeout_s=30)
    assert (happened[-1], list((await run.info()).warnings)) == (["released", job], [])


@pytest.mark.slow
@simulated()
async def test_a_replay_that_misses_the_cancel_is_held_if_it_lacks_a_begun_cleanup(cluster, client):
    run = await client.agent("a").start(polling, [9], [])
    async with killed_afterwards(cluster, polling):
        await asyncio.sleep(4.5)
        await run.cancel()
        await has_happened("releasing")
    async with client.worker(polling):
        assert (await is_held(run)).divergence.code == "missing_call"


@tallystick.step
async def dictate():
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(100)
    return "half a text"


@tallystick.workflow
async def stopping_a_step(agent, is_named):
    text = await (agent.step("dictate", dictate.__wrapped__) if is_named else dictate())
    await agent.sleep(600)
    return await note(text)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_named", [False, True])
@simulated()
async def test_a_cancel_that_a_step_has_caught_does_not_come_again(cluster, client, caplog, is_named):
    assert (await cancelled_after(client, 1, stopping_a_step, is_named), caplog.messages) == ("half a text", [])


@tallystick.step
async def pay():
    await asyncio.sleep(5)
    happened.append("paid")
    return "receipt"


@tallystick.workflow
async def paying(agent, how):
    payment = asyncio.ensure_future(agent.step("pay", pay.__wrapped__) if how == "named" else pay())
    try:
        await (asyncio.shield(payment) if how == "shielded" else payment)
    except asyncio.CancelledError:
        await clean_up(agent, await payment if how == "shielded" else "unpaid")
        raise


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("how", "expected"), [("shielded", ["paid", ["cleaned up", "receipt"]]), ("named", [["cleaned up", "unpaid"]])]
)
@simulated()
async def test_a_cancel_comes_again_during_a_shielded_or_a_named_step(cluster, client, caplog, how, expected):
    assert (await cancelled_after(client, 1, paying, how), happened, caplog.messages) == ("cancelled", expected, [])


@tallystick.workflow
async def erratic(agent):
    try:
        if not happened:
            await asyncio.sleep(10)
    except asyncio.CancelledError:
        await clean_up(agent, "once")
        raise


@pytest.mark.slow
@simulated()
async def test_a_run_that_has_cleaned_up_and_misses_that_place_later_is_held(cluster, client):
    async with client.worker(erratic):
        run = await client.agent("a").start(erratic)
        await asyncio.sleep(1)
        await run.cancel()
        await asyncio.sleep(600)
        assert (await is_held(run)).divergence.code == "missing_call"


@tallystick.step
async def toil_in_background():
    happened.append("toiling")
    await asyncio.Event().wait()


@tallystick.workflow
async def stopping_its_helper_late(agent):
    helper = asyncio.create_task(toil_in_background())
    try:
        await agent.receive()
    finally:
        await asyncio.sleep(0.2)
        helper.cancel()
        await agent.sleep(3)


@pytest.mark.slow
@simulated()
async def test_a_replay_does_not_repeat_a_step_that_the_cleanup_has_cancelled(cluster, client):
    async with client.worker(stopping_its_helper_late):
        run = await client.agent("a").start(stopping_its_helper_late)
        await has_happened("toiling")
        await run.cancel()
        await has_status(run, "waiting")
        with pytest.raises(RunCancelled):
            await run.result()
    assert happened == ["toiling"]
