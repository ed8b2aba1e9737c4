"""Workflows with parallel tasks: when they are suspended, and which task gets which kept result."""

from __future__ import annotations

import asyncio
import gc

import pytest

import tallystick
from tallystick import Invalid, ops
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import codes_of, happened, has_status, note, simulated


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


@pytest.mark.slow(keep=1)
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


@pytest.mark.slow
@pytest.mark.parametrize("how", ["wait_for", "timeout"])
@simulated()
async def test_a_time_limit_of_asyncio_keeps_the_worker_and_leaves_room_for_a_child(cluster, client, how, caplog):
    async with client.worker(limited, listening_meanwhile, concurrency=1):
        assert await (await client.agent("a").start(limited, how)).result(timeout_s=40) == "timed out"
    assert (happened, WarningCode.WORKER_KEPT in codes_of(caplog.messages, about="timeout_s")) == (["finished"], True)


@tallystick.workflow
async def gathering(agent, where):
    async def in_task(work):
        return await asyncio.create_task(work)

    async def fail():
        raise ValueError("before any call")

    async def gather():
        try:
            naps = [agent.sleep(5, key="short"), agent.sleep(60, key="long")]
            naps = map(in_task, naps) if where == "deep" else naps
            others = [fail()] if where == "beside a failure" else []
            happened.append((await asyncio.gather(*naps, *others, return_exceptions=True))[:2])
        finally:
            happened.append(await asyncio.gather(note("tidied"), return_exceptions=True))

    await (gather() if where == "function" else in_task(gather()))


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("where", ["function", "task", "deep", "beside a failure"])
@simulated()
async def test_gather_never_returns_the_suspension_as_a_value(cluster, client, caplog, where):
    await client.agent("a").run(gathering, where)
    gc.collect()  # asyncio reports an error that nobody has retrieved when it frees the task.
    assert (happened, caplog.messages) == ([[None, None], "tidied", ["tidied"]], [])


class Connection:
    """It gets its data after 10 s, and waits for it as asyncio's streams or as libraries do."""

    def __init__(self):
        self.stream, self.has_data = asyncio.StreamReader(), asyncio.Event()
        asyncio.get_running_loop().call_later(10, self.stream.feed_data, b"data\n")
        asyncio.get_running_loop().call_later(10, self.has_data.set)

    async def read(self, how):
        await (self.stream.readline() if how == "stream" else self.has_data.wait())


@tallystick.workflow
async def fetching(agent, how):
    queue = asyncio.Queue()
    asyncio.get_running_loop().call_later(10, queue.put_nowait, "from a library's callback")

    async def fetch():
        await (queue.get() if how == "queue" else Connection().read(how))
        await agent.send("fetched")

    return (await asyncio.gather(fetch(), agent.receive()))[1]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("how", ["stream", "event", "queue"])
@simulated()
async def test_a_run_is_not_suspended_while_a_task_waits_for_the_network(cluster, client, caplog, how):
    async with client.worker(fetching):
        assert await (await client.agent("a").start(fetching, how)).result(timeout_s=11) == "fetched"
    assert caplog.messages == []


@tallystick.workflow
async def cooperating(agent, how):
    queue, turns = asyncio.Queue(), asyncio.Semaphore()

    async def produce():
        async with turns:
            queue.put_nowait(await agent.receive())

    async def consume():
        return [await queue.get(), await queue.get()]

    tasks = [asyncio.create_task(each) for each in (consume(), produce(), produce())]
    if how == "wait":
        await asyncio.wait(tasks)
    elif how == "as_completed":
        for each in asyncio.as_completed(tasks):
            await each
    elif how == "shield":
        await asyncio.shield(asyncio.gather(*tasks))
    return await tasks[0]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("how", ["task", "wait", "as_completed", "shield"])
@simulated()
async def test_tasks_that_wait_for_each_other_hold_no_worker(cluster, client, caplog, how):
    async with client.worker(cooperating):
        run, tasks = await client.agent("a").start(cooperating, how), asyncio.all_tasks()
        for message in "ab":
            await asyncio.sleep(3)
            assert await run.status() == "waiting"
            assert not [each for each in asyncio.all_tasks() - tasks if "cooperating" in repr(each)]
            await client.agent("a").send(message)
        assert await run.result() == ["a", "b"]
    assert caplog.messages == []


@tallystick.workflow
async def ticking(agent):
    await asyncio.gather(asyncio.sleep(100), agent.sleep(100))


@pytest.mark.slow
@simulated()
async def test_a_task_that_keeps_a_waiting_run_on_its_worker_for_long_is_warned_about(cluster, client, caplog):
    await client.agent("a").run(ticking)
    assert WarningCode.WORKER_KEPT in codes_of(caplog.messages, about="ticking")


SLOTS = asyncio.Semaphore()


@tallystick.workflow
async def sharing_slots(agent):
    async def approved(order):
        async with SLOTS:
            return await agent.ask("Pay?", id=order)

    answers = await asyncio.gather(approved("a"), approved("b"))
    await agent.sleep(10)
    return answers


@pytest.mark.slow
@pytest.mark.parametrize(("slots", "status", "warnings"), [(1, "running", 1), (2, "waiting", 0)])
@simulated()
async def test_a_run_shows_that_a_semaphore_keeps_it_awake(cluster, client, monkeypatch, slots, status, warnings):
    monkeypatch.setitem(globals(), "SLOTS", asyncio.Semaphore(slots))
    async with client.worker(sharing_slots):
        run = await client.agent("a").start(sharing_slots)
        await asyncio.sleep(65)
        info = await run.info()
        assert (info.status, len(info.warnings)) == (status, warnings)
        assert all("semaphore" in each and "tallystick.Limit" in each for each in info.warnings)
        for order in "ab":
            await client.answer(order, order == "a", agent="a")
            await asyncio.sleep(3)
        assert await run.result() == [True, False]
        assert (await run.info()).warnings == info.warnings


@tallystick.workflow
async def forwarding(agent):
    child = await agent.client.agent("b").start(with_a_named_step)
    return [event.value async for event in child.output()]


@pytest.mark.slow
@simulated()
async def test_a_parent_that_reads_the_output_of_a_child_leaves_room_for_it(cluster, client):
    async with client.worker(forwarding, with_a_named_step, concurrency=1):
        assert await (await client.agent("a").start(forwarding)).result(timeout_s=100) == ["inside", "done"]


@tallystick.workflow
async def drawing(agent, has_keys):
    async def draw(name):
        await asyncio.sleep(1 if (name == "first") == bool(happened) else 0.1)
        return await agent.random_id(key=name if has_keys else "")

    happened.append(await asyncio.gather(draw("first"), draw("second")))
    await agent.sleep(60)


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
@simulated()
async def test_calls_in_the_effect_of_a_named_step_do_not_count_as_the_workflows_own(cluster, client):
    async with client.worker(with_a_named_step):
        run = await client.agent("a").start(with_a_named_step)
        await run.result()
    assert await client.agent("a").get_state() == {"n": 2}
    assert [(event.value, event.step) async for event in run.output()] == [("inside", "count"), ("done", "")]


@tallystick.step
async def fetch_page(number):
    happened.append(number)
    await asyncio.sleep(3 - number)
    return number


@tallystick.workflow
async def with_eager_tasks(agent):
    async def fetch_later(number):
        page = await fetch_page(number)
        await agent.sleep(60)
        return page

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(fetch_later(number), eager_start=True) for number in range(3)]
    return [each.result() for each in tasks]


@simulated()
async def test_tasks_that_start_eagerly_are_suspended_and_replayed(cluster, client):
    async with client.worker(with_eager_tasks):
        run = await client.agent("a").start(with_eager_tasks)
        await has_status(run, "waiting")
        assert await run.result() == [0, 1, 2]
    assert (sorted(happened), (await run.info()).warnings) == ([0, 1, 2], ())
