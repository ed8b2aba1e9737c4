"""Sleep, messages, questions and children: a run that only waits holds no worker, and no wake-up is lost."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

import tallystick
from tallystick import Conflict, NotFound, Reason, RunCancelled
from tallystick.workflows.execution import WAITING_S
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    raises_reason,
    simulated,
)


@tallystick.workflow
async def sleeper(agent, days):
    began = await agent.now()
    try:
        await agent.sleep(timedelta(days=days))
    finally:
        await note("cleanup")
    return (await agent.now() - began).total_seconds()


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_sleep_of_days_holds_no_worker_and_survives_restarts(cluster, client):
    agent = client.agent("a")
    async with client.worker(sleeper) as worker:
        run = await agent.start(sleeper, 3)
        await has_status(run, "waiting")
        assert (worker._executions, happened, (await agent.describe_lease()).is_held) == ({}, [], False)
        assert "it waits for 20" in (await run.info()).detail
    await asyncio.sleep(86400)
    cluster.kill(*cluster.node_ids)
    await cluster.start(*cluster.node_ids)
    async with client.worker(sleeper):
        assert 3 * 86400 <= await run.result() < 3 * 86400 + 1
    assert happened == ["cleanup"]


@tallystick.workflow
async def counting_down(agent):
    happened.append("executed")
    await agent.sleep(60 / happened.count("executed"))  # as code does that computes the time that is left


@pytest.mark.slow
@simulated()
async def test_the_time_of_a_sleep_is_that_of_its_first_execution(cluster, client):
    began_s = cluster.now_s
    run = await client.agent("a").start(counting_down)
    async with killed_afterwards(cluster, counting_down):
        await asyncio.sleep(1)
    async with client.worker(counting_down):
        await run.result()
    assert 60 <= cluster.now_s - began_s < 61
    with raises_reason(Reason.INVALID_REQUEST, field="at"):
        await client.agent("a").start(counting_down, at=datetime(2030, 1, 1))  # noqa: DTZ001


@tallystick.workflow
async def until(agent, seconds):
    wanted = await agent.now() + timedelta(seconds=seconds)
    await agent.sleep(wanted.astimezone(UTC))
    return await agent.now() >= wanted


@pytest.mark.slow
@simulated()
async def test_the_clock_of_a_worker_fires_nothing_early(cluster, client, monkeypatch):
    monkeypatch.setattr(client.runtime, "unix_ms", lambda: 2**42)
    assert [await client.agent("a").run(until, seconds) for seconds in (-1, 0.5, 100)] == [True] * 3


@tallystick.workflow
async def collector(agent, count):
    return [await agent.receive() for _ in range(count)]


@pytest.mark.slow
@simulated(nodes=3)
async def test_each_message_is_taken_once_and_in_order(cluster, client):
    agent = client.agent("a")
    await agent.send("early", key="k")
    await agent.send("early", key="k")
    first, second = await agent.start(collector, 3), await agent.start(collector, 1)
    async with killed_afterwards(cluster, collector):
        await agent.send({"n": 2})
        await asyncio.sleep(0.5)
    async with client.worker(collector):
        await has_status(first, "waiting")
        for message in ("early", 3, 4):
            await agent.send(message, key="k" if message == "early" else None)
        assert [await first.result(), await second.result()] == [["early", {"n": 2}, 3], [4]]
    with raises_reason(Reason.KEY_REUSED):
        await agent.send("late", key="k")


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_message_that_arrives_while_the_run_is_suspended_is_not_lost(cluster, client):
    async def send_after(number):
        agent = client.agent(f"a{number}")
        run = await agent.start(collector, 1)
        await asyncio.sleep(WAITING_S + number * 0.002)
        await agent.send(number)
        return await run.result(timeout_s=5)

    async with client.worker(collector, concurrency=50):
        assert await asyncio.gather(*map(send_after, range(40))) == [[number] for number in range(40)]


@tallystick.workflow
async def impatient(agent):
    return [await agent.receive(timeout_s=0), await agent.receive(timeout_s=3600), await agent.receive()]


@pytest.mark.slow
@simulated()
async def test_a_receive_that_found_nothing_finds_nothing_in_later_executions(cluster, client):
    async with client.worker(impatient):
        run = await client.agent("a").start(impatient)
        await asyncio.sleep(4000)
        await client.agent("a").send("late")
        assert await run.result() == [None, None, "late"]


@tallystick.step
async def work(seconds):
    await asyncio.sleep(seconds)
    return "worked"


@tallystick.workflow
async def racing(agent, seconds):
    tasks = [asyncio.create_task(each) for each in (work(seconds), agent.receive())]
    done, left = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in left:
        task.cancel()
    return [task.result() for task in tasks if task in done]


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_receive_that_loses_a_race_leaves_its_message_in_the_inbox(cluster, client):
    async def race(number):
        agent = client.agent(f"a{number}")
        run = await agent.start(racing, 1)
        await asyncio.sleep(0.98 + number * 0.002)
        await agent.send("message")
        seen = await run.result()
        return "message" in seen or await (await agent.start(collector, 1)).result(timeout_s=5) == ["message"]

    async with client.worker(racing, collector, concurrency=50):
        assert await asyncio.gather(*map(race, range(40))) == [True] * 40


@pytest.mark.slow
@simulated()
async def test_a_run_is_not_suspended_while_a_step_runs(cluster, client):
    async with client.worker(racing):
        run = await client.agent("a").start(racing, 20)
        await asyncio.sleep(10)
        assert await run.status() == "running"
        assert await run.result() == ["worked"]


@tallystick.workflow
async def approval(agent, timeout_s=None):
    try:
        return await agent.ask("Refund?", timeout_s=timeout_s)
    except TimeoutError:
        return "no answer"


@pytest.mark.slow
@simulated()
async def test_an_answer_wakes_its_run_and_no_other_sees_it(cluster, client):
    agent = client.agent("a")
    async with client.worker(approval):
        for answer in (True, False):
            run = await agent.start(approval)
            await has_status(run, "waiting")
            (question,) = [each async for each in client.questions()]
            assert (await run.info()).questions == (question.id,)
            await client.answer(question.id, answer)
            assert await run.result() is answer
        assert await (await agent.start(approval, 600)).result() == "no answer"
    assert [each async for each in client.questions(holds=True)] == []


@tallystick.workflow
async def named_approval(agent, fails=False):
    answer = await agent.ask("Refund?", id="call_0")
    if fails:
        raise OSError
    return answer


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("end", ["done", "failed", "cancelled", "forced"])
@simulated()
async def test_a_run_that_reuses_the_id_of_a_question_gets_its_own_answer(cluster, client, end):
    agent = client.agent("a")
    async with client.worker(named_approval):
        first = await agent.start(named_approval, fails=end == "failed")
        await has_status(first, "waiting")
        if end in ("done", "failed"):
            await client.answer("call_0", value=True)
        else:
            await first.cancel(force=end == "forced")
        await has_status(first, "cancelled" if end == "forced" else end)
        assert [each async for each in client.questions(holds=True)] == []
        second = await agent.start(named_approval)
        await has_status(second, "waiting")
        await client.answer(await anext(client.questions()), value=False)
        assert await second.result() is False


@pytest.mark.slow
@pytest.mark.parametrize("first", ["answered", "timed out", "lost"])
@simulated()
async def test_an_answer_does_not_count_for_another_question_with_the_same_id(cluster, client, first):
    @tallystick.workflow
    async def confirm(agent, first):
        if first == "lost":
            await agent.first(answer=agent.ask("Pay 10?", id="pay"), pause=agent.sleep(20))
        else:
            with suppress(TimeoutError):
                await agent.ask("Pay 10?", id="pay", timeout_s=20)
        return await agent.ask({"pay": (9000, b"EUR")}, id="pay")

    async with client.worker(confirm):
        run = await client.agent("a").start(confirm, first)
        await has_status(run, "waiting")
        if first == "answered":
            await client.answer("pay", value=True)
        await asyncio.sleep(60)
        assert [each.value["pay"][0] async for each in client.questions()] == [9000]
        await client.answer(await anext(client.questions()), value=False)
        assert await run.result(timeout_s=60) is False


@pytest.mark.slow
@simulated()
async def test_a_withdrawn_question_fails_its_run_and_a_cancel_withdraws_it(cluster, client):
    async with client.worker(approval):
        run = await client.agent("a").start(approval)
        await has_status(run, "waiting")
        await client.withdraw((await run.info()).questions[0], agent="a")
        with pytest.raises(NotFound):
            await run.result()
        await run.retry()
        await has_status(run, "waiting")
    assert len([each async for each in client.questions()]) == 1
    await run.cancel(force=True)
    assert [each async for each in client.questions(holds=True)] == []


@tallystick.workflow
async def child(agent, number):
    tallystick.usage(tokens=10, dollars=0.25)
    await work(5)
    if number == "bad":
        raise ValueError("no good")
    return await note(number)


@tallystick.workflow
async def parent(agent, numbers):
    tallystick.usage(tokens=1)
    runs = [await agent.client.agent(f"{agent.name}/{each}").start(child, each) for each in numbers]
    results = await asyncio.gather(*(run.result() for run in runs), return_exceptions=True)
    return [str(each) for each in results]


@pytest.mark.slow
@simulated()
async def test_children_start_once_and_never_starve_behind_their_parents(cluster, client):
    async with client.worker(parent, child, concurrency=1):
        runs = [await client.agent(name).start(parent, [1, "bad", 2]) for name in "pq"]
        assert [await run.result() for run in runs] == [["1", "no good", "2"]] * 2
    assert sorted(happened) == [1, 1, 2, 2]
    assert (await runs[0].info()).usage == {"tokens": 31, "dollars": 0.75}
    assert [run.parent async for run in client.runs(prefix="p/")] == [("p", runs[0].id)] * 3


@tallystick.workflow
async def waiting_in_a_step(agent):
    @tallystick.step
    async def delegate():
        return await (await agent.client.agent("b").start(child, 7)).result()

    return await delegate()


@simulated()
async def test_a_step_that_waits_for_a_child_leaves_room_for_it(cluster, client):
    async with client.worker(waiting_in_a_step, child, concurrency=1):
        assert await (await client.agent("a").start(waiting_in_a_step)).result() == 7


@tallystick.workflow
async def caller(agent, *names):
    if names:
        return await (await agent.client.agent(names[0]).start(caller, *names[1:])).result()
    return "end"


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("names", [("a",), ("b", "a"), ("b", "c", "a")])
@simulated()
async def test_a_wait_that_would_close_a_circle_is_refused(cluster, client, names):
    async with client.worker(caller):
        with raises_reason(Reason.RUN_CIRCLE, Conflict):
            await (await client.agent("a").start(caller, *names)).result(timeout_s=60)


@tallystick.workflow
async def trip(agent):
    booked = []
    try:
        for part in ("flight", "hotel"):
            booked += [await note(part)]
        await agent.sleep(timedelta(days=1))
        await note("travelled")
    except asyncio.CancelledError:
        for part in booked:
            await note(f"undo {part}")
            await agent.sleep(60)
        raise


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_suspended", [False, True])
@simulated()
async def test_a_cancel_comes_at_the_same_call_in_each_execution(cluster, client, is_suspended):
    async with client.worker(trip):
        run = await client.agent("a").start(trip)
        await (has_status(run, "waiting") if is_suspended else has_happened("hotel"))
        await asyncio.sleep(0.5)
        await run.cancel()
        await run.cancel()
        with pytest.raises(RunCancelled, match="it was cancelled"):
            await run.result()
    assert happened == ["flight", "hotel", "undo flight", "undo hotel"]


@pytest.mark.slow
@simulated()
async def test_a_cancel_reaches_children_and_running_steps(cluster, client):
    async with client.worker(parent, child, concurrency=2):
        run = await client.agent("p").start(parent, [1, 2, 3, 4])
        await asyncio.sleep(1)
        await run.cancel()
        await asyncio.sleep(1)
        assert [each.status async for each in client.runs()] == ["cancelled"] * 5
    assert happened == []


@simulated()
async def test_force_ends_a_run_without_a_worker(cluster, client):
    async with client.worker(trip):
        run = await client.agent("a").start(trip)
        await has_status(run, "waiting")
    await run.cancel()
    assert await run.status() == "queued"
    await run.cancel(force=True)
    assert (await run.status(), happened) == ("cancelled", ["flight", "hotel"])


@pytest.mark.slow
@pytest.mark.parametrize("workflow", [trip, waiting_in_a_step])
@simulated()
async def test_a_run_that_takes_longer_than_its_timeout_is_cancelled(cluster, client, workflow):
    async with client.worker(workflow):
        run = await client.agent("a").start(workflow, timeout=30)
        await asyncio.sleep(29)
        assert not (await run.status()).has_ended
        with pytest.raises(RunCancelled, match="timeout"):
            await run.result()


@tallystick.step(name="greet", once_per="name")
async def greet(name, *, effect_key):
    happened.append(name)


@tallystick.workflow
async def greeter(agent):
    greeted = []
    for name in ("ann", "bob"):
        if not await greet.done(name):
            await greet(name)
            greeted.append(name)
            await agent.sleep(60)
    return greeted


@pytest.mark.slow
@simulated()
async def test_done_answers_as_it_did_in_the_first_execution(cluster, client):
    assert [await client.agent("a").run(greeter) for _ in range(2)] == [["ann", "bob"], []]
