"""Workers that come, go and lose answers, and the test kit's clients as workers."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick import Conflict, Reason, Unavailable, Undecided, ops
from tallystick._warnings import WarningCode
from tallystick.testing import flaky
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    killed_afterwards,
    note,
    output_of,
    raises_reason,
    simulated,
)


@tallystick.step
async def slow(name):
    happened.append(name)
    await asyncio.sleep(1)


@tallystick.workflow
async def job(agent, name):
    for number in range(3):
        await slow(f"{name} {number}")
        await agent.append(ops.increment("/n", 1))
    return name


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_rolling_deploy_and_a_new_leader_strand_no_run_and_repeat_no_step(cluster, client):
    runs = [await client.agent(name).start(job, name) for name in "abcd"]
    for node_id in cluster.node_ids:
        async with cluster.connect() as other, other.worker(job, ttl_s=60):
            await asyncio.sleep(0.5)
            cluster.kill(node_id)
            await cluster.start(node_id)
    async with client.worker(job):
        assert [await run.result(timeout_s=30) for run in runs] == list("abcd")
    assert sorted(happened) == [f"{name} {number}" for name in "abcd" for number in range(3)]


@simulated()
async def test_one_of_the_workers_that_already_run_recovers_a_run(cluster, client):
    run = await client.agent("a").start(job, "a")
    async with cluster.connect() as other:
        first, second = client.worker(job), other.worker(job)
        async with killed_afterwards(cluster, job):
            await has_happened("a 0")
            await first.__aenter__()
            await second.__aenter__()
        await run.result(timeout_s=6)
        await asyncio.gather(first.stop(), second.stop())
    assert (happened, await client.agent("a").get_state()) == (["a 0", "a 0", "a 1", "a 2"], {"n": 3})


@tallystick.workflow(max_recoveries=0)
async def dying(agent):
    await tallystick.emit("last words")
    await note("emitted")
    await asyncio.Event().wait()


@simulated()
async def test_the_stream_of_a_run_that_has_lost_its_last_worker_says_that_it_failed(cluster, client):
    run = await client.agent("a").start(dying)
    live = asyncio.create_task(output_of(run))
    async with killed_afterwards(cluster, dying):
        await has_happened("emitted")
        await asyncio.sleep(0.1)
    assert await live == [("value", "last words"), ("end", "failed")]


@pytest.mark.slow
@simulated()
async def test_a_worker_stops_when_its_client_is_closed_and_its_run_continues_elsewhere(cluster, client):
    run = await client.agent("a").start(job, "a")
    other = cluster.connect()
    async with other.worker(job, ttl_s=1) as worker:
        await has_happened("a 1")
        await other.close()
        with raises_reason(Reason.STOPPING, Unavailable):
            await asyncio.wait_for(worker.wait(), 1)
    async with client.worker(job):
        assert await run.result() == "a"
    assert happened == ["a 0", "a 1", "a 1", "a 2"]


@simulated()
async def test_run_takes_no_run_that_is_queued_behind_its_own(cluster, client, monkeypatch):
    ended = tallystick.RunHandle._ended

    async def ended_late(handle):
        return await asyncio.sleep(1, await ended(handle))

    monkeypatch.setattr(tallystick.RunHandle, "_ended", ended_late)
    agent = client.agent("a")
    own = asyncio.create_task(agent.run(job, "own"))
    await has_happened("own 0")
    later = await agent.start(job, "later")
    await own
    assert (await later.info()).started is None


@tallystick.workflow
async def nesting(agent):
    await agent.run(job, "inner")


@simulated()
async def test_a_workflow_cannot_run_another_one_on_its_own_agent(cluster, client):
    with raises_reason(Reason.RUN_CIRCLE, Conflict):
        await asyncio.wait_for(client.agent("a").run(nesting), 60)


@tallystick.workflow
async def delegating(agent):
    await (await agent.client.agent("b").start(job, "b")).result()


@simulated()
async def test_a_wait_for_a_run_that_no_worker_takes_is_warned_about(cluster, client, caplog):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.agent("a").run(delegating), 20)
    assert WarningCode.NO_WORKER in codes_of(caplog.messages, about="workflow job")


@tallystick.workflow(max_recoveries=1000)
async def counting(agent):
    try:
        for _ in range(3):
            await agent.append(ops.increment("/n", await agent.receive()))
            await tallystick.emit((await agent.get_state())["n"])
            await agent.sleep(5)
    except tallystick.TallystickError:
        return "the code saw an error"
    return "counted"


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
@simulated()
async def test_a_flaky_client_changes_no_result_of_its_worker(cluster, client, seed):
    agent, failing = client.agent("a"), flaky(client, seed=seed, rate=0.1)
    for number in (1, 10, 100):
        await agent.send(number)
    async with failing.worker(counting):
        run = await agent.start(counting)
        assert await run.result(timeout_s=3000) == "counted"
    assert await output_of(run) == [("value", 1), ("value", 11), ("value", 111), ("end", "done")]
    assert failing.injected
    assert failing.agent("a").client is failing


@simulated()
async def test_a_claim_without_an_answer_costs_no_recovery(cluster, client, monkeypatch):
    write, lost = client._workflows.write, []

    async def losing_an_answer(method, request, key=""):
        answer = await write(method, request, key)
        if getattr(answer, "runs", None) and not lost:
            lost.append(answer)
            raise Undecided("no answer in time")
        return answer

    monkeypatch.setattr(client._workflows, "write", losing_an_answer)
    async with client.worker(job, ttl_s=60):
        run = await client.agent("a").start(job, "a")
        await run.result(timeout_s=10)
    assert (len(lost), (await run.info()).recoveries) == (1, 0)


@tallystick.workflow
async def pausable(agent, then):
    await slow("one")
    await asyncio.sleep(2) if then == "end" else await agent.sleep(60)


@pytest.mark.slow
@pytest.mark.parametrize("then", ["end", "wait"])
@simulated()
async def test_a_run_keeps_its_lease_for_a_pause_that_it_has_granted(cluster, client, then):
    agent = client.agent("a")
    async with client.worker(pausable):
        run = await agent.start(pausable, then)
        await has_happened("one")
        await asyncio.sleep(1.1)
        async with agent.pause():
            await asyncio.sleep(10)
            assert await run.status() == "running"
            await agent.append(ops.set("/edited", 1))
        await run.result()
    assert (await run.info()).recoveries == 0
