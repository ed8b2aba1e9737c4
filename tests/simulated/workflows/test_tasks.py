"""Workflows with parallel tasks: when they are suspended, and which task gets which kept result."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import Invalid, ops
from tallystick.runs.pitfalls import warn_once
from tests.simulated.workflows.harness import happened, note, simulated


@tallystick.workflow
async def listening_meanwhile(agent):
    listener = asyncio.create_task(agent.receive())
    await asyncio.sleep(10)
    listener.cancel()
    return await note("finished")


@tallystick.workflow
async def helper_meanwhile(agent):
    async def later():
        await asyncio.sleep(10)
        await agent.send("finished")

    async with asyncio.TaskGroup() as group:
        group.create_task(later())
        return await agent.receive()


@pytest.mark.parametrize("workflow", [listening_meanwhile, helper_meanwhile])
@simulated()
async def test_a_run_is_not_suspended_while_a_task_is_between_two_calls(cluster, client, workflow, caplog):
    async with client.worker(workflow):
        assert await (await client.agent("a").start(workflow)).result(timeout_s=11) == "finished"
    assert caplog.messages == []


@tallystick.workflow
async def limited(agent, how):
    run = await agent.client.agent("b").start(listening_meanwhile)
    try:
        if how == "wait_for":
            await asyncio.wait_for(asyncio.gather(run.result(), agent.receive()), 30)
        else:
            async with asyncio.timeout(30):
                await run.result()
                await agent.receive()
    except TimeoutError:
        return "timed out"


@pytest.mark.parametrize("how", ["wait_for", "timeout"])
@simulated()
async def test_a_time_limit_of_asyncio_keeps_the_worker_and_leaves_room_for_a_child(cluster, client, how, caplog):
    warn_once.cache_clear()
    async with client.worker(limited, listening_meanwhile, concurrency=1):
        assert await (await client.agent("a").start(limited, how)).result(timeout_s=40) == "timed out"
    assert (happened, "Use timeout_s" in caplog.text) == (["finished"], True)


@tallystick.workflow
async def gathering(agent):
    happened.append(await asyncio.gather(agent.sleep(5), agent.sleep(60), return_exceptions=True))


@simulated()
async def test_gather_never_returns_the_suspension_as_a_value(cluster, client):
    await client.agent("a").run(gathering)
    assert happened == [[None, None]]


@tallystick.workflow
async def drawing(agent, has_keys):
    async def draw(name):
        await asyncio.sleep(1 if (name == "first") == bool(happened) else 0.1)
        return await agent.random_id(key=name if has_keys else "")

    happened.append(await asyncio.gather(draw("first"), draw("second")))
    await agent.sleep(60)


@simulated()
async def test_equal_calls_whose_order_is_chance_need_a_key(cluster, client):
    with pytest.raises(Invalid, match="Give each a `key`"):
        await client.agent("a").run(drawing, has_keys=False)
    await client.agent("a").run(drawing, has_keys=True)
    assert happened[0] == happened[1]


@tallystick.step
async def work(seconds):
    await asyncio.sleep(seconds)


@tallystick.workflow
async def reading_and_working(agent):
    async def draw(after):
        await after
        return await agent.random_id()

    happened.append(await asyncio.gather(draw(agent.get_state()), draw(work(1))))
    await agent.sleep(60)


@simulated()
async def test_a_kept_read_returns_in_its_first_order_though_it_is_fetched_again(cluster, client):
    await client.agent("a").run(reading_and_working)
    assert happened[0] == happened[1]


@tallystick.workflow
async def leaving_a_listener(agent):
    happened.append(asyncio.create_task(agent.receive()))
    await work(1)


@tallystick.workflow
async def looking(agent):
    return await agent.receive(timeout_s=0)


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_receive_that_outlives_its_run_leaves_the_message_in_the_inbox(cluster, client):
    async def race(number):
        agent = client.agent(f"a{number}")
        run = await agent.start(leaving_a_listener)
        await asyncio.sleep(0.98 + number * 0.002)
        await agent.send(number)
        await run.result()
        return await (await agent.start(looking)).result()

    async with client.worker(leaving_a_listener, looking, concurrency=50):
        left = await asyncio.gather(*map(race, range(40)))
    taken = [task.result() for task in happened if task.done() and not task.exception()]
    assert sorted(each for each in left + taken if each is not None) == list(range(40))


@tallystick.workflow
async def with_a_named_step(agent):
    async def effect():
        await tallystick.emit("inside")
        await agent.append(ops.increment("/n", 1))

    await agent.step("count", effect)
    await agent.sleep(60)
    await agent.append(ops.increment("/n", 1))


@simulated()
async def test_calls_in_the_effect_of_a_named_step_do_not_count_as_the_workflows_own(cluster, client):
    async with client.worker(with_a_named_step):
        run = await client.agent("a").start(with_a_named_step)
        await run.result()
    assert await client.agent("a").get_state() == {"n": 2}
    assert [(event.value, event.step) async for event in run.output()] == [("inside", "count"), ("done", "")]
