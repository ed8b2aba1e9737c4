"""Runs are stored, executed one at a time for each agent, recovered, retried and listed."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

import tallystick
from tallystick import Compacted, Conflict, Invalid, NotFound, Reason, RunCancelled, StaleOwner, WorkersLost, ops
from tallystick.workflows import control
from tallystick_node.core import limits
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
async def echo(agent, text):
    await agent.append(ops.append("/said", await note(text)))
    return (await agent.get_state())["said"]


@tallystick.workflow
async def listen(agent):
    return await agent.receive()


@tallystick.step
async def hang(name):
    happened.append(name)
    if happened.count(name) == 1:
        await asyncio.Event().wait()


@simulated()
async def test_a_run_is_stored_before_any_worker_exists(cluster, client):
    run = await client.agent("a").start(echo, "hi")
    assert await run.status() == "queued"
    await asyncio.sleep(6)
    assert "no worker takes it" in (await run.info()).detail
    async with client.worker(echo):
        assert await run.result() == ["hi"]
    info = await client.agent("a").get_run(run.id).info()
    assert (info.status, info.arguments, info.result) == ("done", {"args": ["hi"], "kwargs": {}}, ["hi"])
    assert not (await client.agent("a").describe_lease()).is_held


@pytest.mark.slow
@simulated()
async def test_the_same_id_is_the_same_run(cluster, client):
    agent = client.agent("a")
    async with client.worker(echo):
        runs = await asyncio.gather(*(agent.start(echo, "hi", id="request 1") for _ in range(3)))
        assert [await run.result() for run in runs] == [["hi"]] * 3
        assert await (await agent.start("echo", "hi", id="request 1")).result() == ["hi"]
        with pytest.raises(Invalid) as refused:
            await agent.start(echo, "other", id="request 1")
    assert (refused.value.reason, happened) == (Reason.KEY_REUSED, ["hi"])


@pytest.mark.slow
@simulated(nodes=3)
async def test_the_runs_of_an_agent_keep_their_order_on_many_workers(cluster, client):
    agent = client.agent("a")
    late = await agent.start(echo, "late", at=3)
    async with client.worker(echo), cluster.connect() as other, other.worker(echo):
        for number in range(8):
            await agent.start(echo, number)
        assert await late.result() == [*range(8), "late"]


@pytest.mark.slow
@simulated()
async def test_a_waiting_run_keeps_its_turn(cluster, client):
    agent = client.agent("a")
    async with client.worker(listen, echo):
        first = await agent.start(listen)
        second = await agent.start(echo, "second")
        await has_status(first, "waiting")
        assert (await second.info()).behind == first.id
        with pytest.raises(Conflict) as busy:
            await agent.start(echo, "third", if_busy="reject")
        assert (busy.value.reason, happened) == (Reason.AGENT_BUSY, [])
        third = await agent.start(echo, "third", if_busy="interrupt")
        assert await third.result() == ["third"]
        for run in (first, second):
            with pytest.raises(RunCancelled, match="interrupted"):
                await run.result()


@simulated()
async def test_the_lease_of_another_client_holds_the_queue_back(cluster, client):
    async with client.worker(echo):
        async with client.agent("a").lease():
            run = await client.agent("a").start(echo, "hi")
            await asyncio.sleep(1)
            assert "holds the lease" in (await run.info()).detail
        assert await run.result() == ["hi"]


@tallystick.workflow
async def survivor(agent):
    before = await agent.get_state()
    appended = await agent.append(ops.increment("/n", 1), checkpoint="counted")
    await agent.save({"n": 1, "saved": True}, merge=False)
    drawn = [await agent.random_id(), str(await agent.now())]
    happened.append((before, appended, drawn))
    await hang("survivor")
    return await agent.get_state()


@pytest.mark.slow
@simulated(nodes=3)
async def test_another_worker_continues_with_the_same_reads_and_no_second_write(cluster, client):
    run = await client.agent("a").start(survivor)
    async with killed_afterwards(cluster, survivor):
        await has_happened("survivor")
    killed_s = cluster.now_s
    async with client.worker(survivor):
        await has_happened("survivor", times=2)
        assert cluster.now_s - killed_s < 2  # the lease's second, and one more
        assert await run.result() == {"n": 1, "saved": True}
    assert happened[0] == happened[2]
    assert happened[0][0] == {}
    assert (await run.info()).recoveries == 1


@tallystick.workflow(max_recoveries=1)
async def deadly(agent):
    await note("begun")
    happened.append("dying")
    if "cured" not in happened:
        await asyncio.Event().wait()
    return "well"


@simulated()
async def test_a_run_that_kills_its_workers_fails_and_can_be_retried(cluster, client):
    run = await client.agent("a").start(deadly)
    for times in (1, 2):
        async with killed_afterwards(cluster, deadly):
            await has_happened("dying", times)
    with pytest.raises(WorkersLost, match="lost 2 workers"):
        await run.result()
    happened.append("cured")
    await run.retry()
    async with client.worker(deadly):
        assert await run.result() == "well"
    assert happened.count("begun") == 1


@tallystick.workflow(max_recoveries=1)
async def plodding(agent):
    for number in range(4):
        await hang(number)


@simulated()
async def test_recoveries_count_only_since_the_last_completed_step(cluster, client):
    run = await client.agent("a").start(plodding)
    for number in range(4):
        async with killed_afterwards(cluster, plodding):
            await has_happened(number)
    async with client.worker(plodding):
        await run.result()
    assert (await run.info()).recoveries == 4


@tallystick.workflow
async def careful(agent):
    try:
        await asyncio.sleep(1)
        await note("before")
        await asyncio.sleep(1)
        return await note("after")
    except Exception:  # noqa: BLE001
        return await note("gave up")


@pytest.mark.slow
@simulated(nodes=3)
async def test_losing_the_cluster_never_fails_a_run_or_changes_its_way(cluster, client):
    run = await client.agent("a").start(careful)
    async with cluster.connect(timeout_s=1) as other, other.worker(careful, ttl_s=30):
        await has_happened("before")
        await asyncio.sleep(0.1)
        cluster.kill(*cluster.node_ids)
        await asyncio.sleep(8)
        await cluster.start(*cluster.node_ids)
        assert await run.result() == "after"
    assert happened == ["before", "after", "after"]  # A plain step begins without the cluster, and its result was lost.


@tallystick.step(attempts=1)
async def fragile(name):
    happened.append(name)
    if "mended" not in happened:
        raise KeyError(name)
    return name


@tallystick.workflow
async def failing(agent):
    await agent.get_state()
    try:
        first = await fragile("handled")
    except KeyError:
        first = "fallback"
    return [first, await fragile("fatal")]


@pytest.mark.slow
@simulated()
async def test_retry_forgets_only_the_error_that_ended_the_run(cluster, client, caplog):
    agent = client.agent("a")
    async with client.worker(failing, echo):
        run = await agent.start(failing)
        following = await agent.start(echo, "next")
        with pytest.raises(KeyError, match="fatal") as raised:
            await run.result()
        assert "in failing" in raised.value.__notes__[-1]
        assert (await run.info()).error == "KeyError: 'fatal'"
        await following.result()
        with raises_reason(Reason.RUN_CONFLICT, Conflict, status="done"):
            await following.retry()
        await run.retry()
        with pytest.raises(KeyError, match="fatal"):
            await run.result()
        happened.append("mended")
        await run.retry()
        assert await run.result() == ["fallback", "fatal"]
    assert happened == ["handled", "fatal", "next", "fatal", "mended", "fatal"]


@simulated()
async def test_retry_is_refused_once_a_state_that_was_read_is_gone(cluster, client):
    agent = client.agent("a")
    async with client.worker(failing):
        run = await agent.start(failing)
        await has_status(run, "failed")
    await agent.compact()
    with raises_reason(Reason.COMPACTED, Compacted):
        await run.retry()


@tallystick.workflow
async def reading_twice(agent):
    first = await agent.get_state()
    await agent.receive()
    return [first, await agent.get_state()]


@simulated()
async def test_others_write_while_a_run_waits_and_only_that_run_holds_retention_back(cluster, client):
    agent = client.agent("a")
    await agent.append(ops.set("/n", 1))
    async with client.worker(reading_twice):
        run = await agent.start(reading_twice)
        await has_status(run, "waiting")
        await agent.append(ops.set("/n", 2))
        await agent.compact()
        await agent.send("go")
        assert await run.result() == [{"n": 1}, {"n": 2}]
    await agent.compact()
    assert [step.name async for step in agent.steps.list()] == []


@tallystick.workflow
async def overlapping(agent):
    await hang("first")
    await agent.append(ops.increment("/n", 1))


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_worker_that_has_lost_its_lease_writes_nothing(cluster, client):
    agent = client.agent("a")
    async with client.worker(overlapping), cluster.connect() as other, other.worker(overlapping):
        run = await agent.start(overlapping)
        await has_happened("first")
        await agent.release_lease((await agent.describe_lease()).epoch)
        await run.result()
    assert await agent.get_state() == {"n": 1}


@tallystick.workflow
async def leaving_a_task(agent):
    happened.append(agent)


@simulated()
async def test_the_agent_of_an_ended_run_cannot_write(cluster, client):
    await client.agent("a").run(leaving_a_task)
    with pytest.raises(StaleOwner):
        await happened[0].append(ops.set("/n", 1))


@tallystick.step
async def slow(name):
    happened.append(name)
    await asyncio.sleep(1)


@tallystick.workflow
async def two_steps(agent):
    await slow("one")
    await slow("two")


@pytest.mark.slow
@simulated()
async def test_a_stopping_worker_finishes_its_step_and_hands_the_run_back(cluster, client):
    async with client.worker(two_steps, ttl_s=600):
        run = await client.agent("a").start(two_steps)
        await has_happened("one")
    assert (await run.status(), happened) == ("queued", ["one"])
    async with client.worker(two_steps):
        await run.result()
    assert (happened, (await run.info()).recoveries) == (["one", "two"], 0)


@simulated()
async def test_a_worker_keeps_to_its_concurrency_and_prefix(cluster, client):
    runs = [await client.agent(name).start(two_steps) for name in ("in/1", "in/2", "in/3", "out")]
    async with client.worker(two_steps, concurrency=2, prefix="in/"):
        await asyncio.sleep(0.5)
        assert [await run.status() for run in runs] == ["running", "running", "queued", "queued"]
        await runs[2].result()
    assert await runs[3].status() == "queued"


@pytest.mark.slow
@simulated()
async def test_run_continues_an_unended_run_and_retries_a_failed_one(cluster, client):
    agent = client.agent("a")
    with pytest.raises(KeyError):
        await agent.run(failing)
    happened.append("mended")
    assert await agent.run(failing) == ["fallback", "fatal"]
    queued = await agent.start(failing)
    assert await agent.run(failing) == await queued.result() == ["handled", "fatal"]
    assert [run.status async for run in client.runs()] == ["done", "done"]


@dataclass
class Page:
    number: int
    text: str


@tallystick.workflow
async def typed(agent, page: Page, *, times: int = 1) -> Page:
    return Page(page.number + 1, page.text * times)


@simulated()
async def test_arguments_and_results_keep_their_types_at_any_size(cluster, client):
    async with client.worker(typed):
        run = await client.agent("a").start(typed, Page(1, "x" * 300_000), times=2)
        assert await run.result() == Page(2, "x" * 600_000)
    with pytest.raises(TypeError, match="workflow typed"):
        await client.agent("a").start(typed)


@pytest.mark.slow
@simulated(payload_grace_s=60, runs_kept_s=3600, run_output_kept_s=600)
async def test_an_ended_run_is_kept_with_its_payloads_for_a_time(cluster, client):
    run = await client.agent("a").start(typed, Page(1, "x" * 300_000), id="big")
    await asyncio.sleep(600)
    async with client.worker(typed):
        await run.result()
    await asyncio.sleep(3000)
    assert (await run.result()).number == 2
    await asyncio.sleep(900)
    with raises_reason(Reason.RUN_NOT_FOUND, NotFound):
        await run.status()
    assert [each async for each in client.payloads.list()] == []


@simulated()
async def test_runs_are_listed_newest_first_across_pages(cluster, client, monkeypatch):
    monkeypatch.setattr("tallystick.workflows.store._PAGE", 2)
    runs = [await client.agent(name).start(echo, "hi") for name in ("x/1", "y", "x/2", "x/2")]
    waiting = await client.agent("y").start(listen)
    await runs[0].cancel()

    async def listed(**options):
        return [run.id async for run in client.runs(**options)]

    assert await listed() == [run.id for run in (waiting, *runs[::-1])]
    assert await listed(prefix="x/", status="Queued") == [runs[3].id, runs[2].id]
    assert await listed(status=["cancelled", "failed"]) == [runs[0].id]
    assert await listed(agent="y", workflow=listen) == [waiting.id]
    with raises_reason(Reason.INVALID_REQUEST, field="status"):
        await listed(status="finished")


@pytest.mark.slow
@simulated()
async def test_deleting_an_agent_deletes_its_runs_and_a_copy_gets_none(cluster, client):
    agent = client.agent("a")
    run = await agent.start(echo, "hi", at=timedelta(days=1))
    await agent.send("hello")
    await agent.schedule("daily", echo, "hi", cron="@daily")
    twin = await agent.copy_to("twin")
    waiting = asyncio.create_task(run.result())
    await agent.delete()
    with pytest.raises(NotFound):
        await waiting
    assert [each async for each in client.runs()] + [each async for each in client.schedules()] == []
    async with client.worker(listen):
        for each in (agent, twin):
            await has_status(await each.start(listen), "waiting")


@tallystick.workflow
async def misusing(agent, how):
    if how == "expected_seq":
        await agent.append(ops.set("/n", 1), expected_seq=1)
    elif how == "fork":
        await agent.fork("b")
    elif how == "result":
        return object()
    while True:
        await agent.now()


@simulated()
async def test_what_a_later_execution_could_not_repeat_is_refused(cluster, client, monkeypatch):
    monkeypatch.setattr(control, "RUN_CALLS", 5)
    agent = client.agent("a")
    for how, message in {"expected_seq": "lease", "fork": "inside a step", "result": "JSON", "": "continue_as"}.items():
        with pytest.raises(tallystick.Refused, match=message):
            await agent.run(misusing, how)
    with pytest.raises(Invalid, match="belongs in a workflow"):
        await agent.receive()
    with raises_reason(Reason.INVALID_REQUEST, field="agent"):
        await agent.on_branch("b").start(echo, "hi")


@simulated()
async def test_queues_inboxes_and_schedules_have_limits(cluster, client, monkeypatch):
    agent = client.agent("a")
    for limit, add in {
        "QUEUED_RUNS": lambda _: agent.start(echo, "hi"),
        "INBOX_MESSAGES": agent.send,
        "SCHEDULES": lambda name: agent.schedule(name, echo, "hi", cron="@daily"),
    }.items():
        monkeypatch.setattr(limits, limit, 1)
        await add("first")
        with pytest.raises(tallystick.QuotaExceeded, match="the maximum"):
            await add("second")
    with raises_reason(Reason.TOO_LARGE, field="message"):
        await client.agent("b").send("x" * 600_000)


def test_functions_that_a_worker_could_not_call_are_refused():
    captured, calls = {}, tallystick.Limit("calls", concurrency=1)

    class Robot:
        async def work(self, agent): ...

    async def closure(agent):
        return captured

    async def generator(agent):
        yield

    async def reserved(agent, timeout): ...  # noqa: ASYNC109

    for function, message in (
        (Robot.work, "no method"),
        (Robot().work, "no method"),
        (closure, "captured 'captured'"),
        (lambda agent: agent.limit(calls), "write `calls = tallystick.Limit.* at the top level"),
        (generator, "emit"),
        (reserved, "'timeout'"),
        (lambda agent: None, "lambda"),
    ):
        with pytest.raises(Invalid, match=message):
            tallystick.workflow(function)
