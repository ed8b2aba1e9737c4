"""A write that a workflow has called is finished before its cancel is raised."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick import ops
from tallystick.workflows.control import WorkflowControl
from tallystick.workflows.execution import Execution
from tests.simulated.workflows.harness import happened, has_happened, note, simulated

clusters = []


async def free(agent, how):
    if how == "edit":
        await agent.edit_context("rooms", lambda rooms: rooms.map("state").update({"r7": "free"}))
    elif how == "parallel":
        await asyncio.gather(agent.update({"other": "free"}), agent.update({"r7": "free"}))
    else:
        await agent.update({"r7": "free"})


@tallystick.workflow
async def use(agent, how):
    try:
        await note("cleaned")
    finally:
        if "in finally" not in happened:
            happened.append("in finally")
            clusters.pop().partition(["worker"])
        await free(agent, how)
    await note("too late")


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=3)
@pytest.mark.parametrize("how", ["edit", "write", "parallel"])
@pytest.mark.parametrize("ttl_s", [1, 60], ids=["in a replay", "on the same worker"])
@simulated(contexts=True)
async def test_a_write_in_finally_survives_a_cancel_during_a_partition(cluster, client, how, ttl_s):
    clusters.append(cluster)
    async with cluster.connect(name="worker") as other, other.worker(use, ttl_s=ttl_s):
        run = await client.agent("guest").start(use, how)
        await has_happened("in finally")
        await run.cancel()
        await asyncio.sleep(5)
        cluster.heal()
        with suppress(tallystick.RunCancelled):  # The same worker may hear of the cancel only after its last step.
            await run.result()
    if how == "edit":
        async with client.context("rooms") as rooms:
            assert rooms.to_json()["state"] == {"r7": "free"}
    else:
        assert (await client.agent("guest").get_state())["r7"] == "free"
    if ttl_s == 1:
        assert (await run.status(), happened) == ("cancelled", ["cleaned", "in finally"])


@tallystick.workflow
async def count(agent):
    await agent.update({"counted": []})
    try:
        while True:
            happened.append("called")
            await agent.append(ops.append("/counted", 1))
    finally:
        await note("cleanup")


@simulated()
async def test_a_loop_of_writes_gets_the_cancel_once_its_open_write_is_stored(cluster, client):
    async with client.worker(count):
        run = await client.agent("a").start(count)
        await has_happened("called", 3)
        await run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            await run.result()
    assert happened == ["called"] * len((await client.agent("a").get_state())["counted"]) + ["cleanup"]


@tallystick.workflow
async def book(agent):
    try:
        while True:
            await agent.update({"room": "taken"})
            happened.append("written")
    finally:
        await agent.sleep(3600)
        await agent.update({"room": "free"})


@simulated()
async def test_a_replay_of_the_cleanup_gets_the_cancel_in_the_same_write(cluster, client):
    async with client.worker(book):
        run = await client.agent("a").start(book)
        await has_happened("written", 3)
        await run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            await run.result()
    assert (await client.agent("a").get_state(), list((await run.info()).warnings)) == ({"room": "free"}, [])


@tallystick.workflow
async def count_in_tasks(agent, tasks):
    async def loop(task):
        for number in range(1000):
            happened.append([task, number])
            await agent.append(ops.append("/counted", [task, number]))
            if task:
                await asyncio.sleep(0.001)

    await (loop(0) if tasks == 1 else asyncio.gather(*map(loop, range(tasks))))


@pytest.mark.slow
@pytest.mark.parametrize("tasks", [1, 3])
@simulated()
async def test_every_called_write_is_stored_if_the_cancel_comes_just_before_an_answer(
    cluster, client, tasks, monkeypatch
):
    # The simulation delivers one message at a time, whereas a busy worker reads several at once.
    cancel, call_was_made, news = Execution.cancel, WorkflowControl.call_was_made, []

    async def after_the_news(control, call, error):
        if news:
            cancel(news.pop())
            for _ in range(iterations):
                await asyncio.sleep(0)
        await call_was_made(control, call, error)

    monkeypatch.setattr(Execution, "cancel", lambda execution: news.append(execution))
    monkeypatch.setattr(WorkflowControl, "call_was_made", after_the_news)
    async with client.worker(count_in_tasks):
        for iterations in range(12):
            happened.clear()
            news.clear()
            agent = client.agent(f"a{iterations}")
            run = await agent.start(count_in_tasks, tasks)
            await has_happened([0, 1])
            await run.cancel()
            with pytest.raises(tallystick.RunCancelled):
                await run.result()
            assert sorted((await agent.get_state())["counted"]) == sorted(happened), iterations
