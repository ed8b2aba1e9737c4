"""A node claims a new run for a waiting worker, in the entry that starts it."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import pytest

import tallystick
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore
from tallystick_node.encoding.commands import decode_commands
from tallystick_node.services.applier import EntryApplier
from tallystick_node.services.pushed_work import ANNOUNCED_S, COLLECT_S
from tests.simulated.workflows.harness import happened, has_happened, note, simulated
from tests.simulated.workflows.requests import delay_first


@tallystick.workflow
async def pushed_along(agent, what, seconds=0):
    await note(what)
    await asyncio.sleep(seconds)


@tallystick.workflow(max_recoveries=0)
async def never_pushed(agent, what):
    await note(what)


async def warm_up(client):
    """Let a worker make a claim, which announces its places."""
    await (await client.agent("first").start(pushed_along, "first")).result()
    await asyncio.sleep(0.1)


@pytest.fixture
def entries(monkeypatch):
    """Has the names of the commands in each entry that a node applies."""
    found, apply = [], EntryApplier.apply

    def noting(applier, committed):
        for entry in committed:
            commands = [each for data in entry.commands if data for each in decode_commands(data)]
            found.append([type(getattr(each, "command", each)).__name__ for each in commands])
        return apply(applier, committed)

    monkeypatch.setattr(EntryApplier, "apply", noting)
    return found


@pytest.fixture
def may_claim(monkeypatch):
    """Claims wait in the worker while this event is cleared."""
    event, write = asyncio.Event(), WorkflowStore.write

    async def held_back(store, method, request, *key):
        if isinstance(request, workflow_pb2.ClaimRunsRequest) and store.actor == "slow":
            await event.wait()
        return await write(store, method, request, *key)

    event.set()
    monkeypatch.setattr(WorkflowStore, "write", held_back)
    return event


@asynccontextmanager
async def frozen_worker(cluster, may_claim):
    """Have a worker that has announced its places, and collects nothing. Its leases would outlast any test."""
    async with cluster.connect(actor="slow") as slow, slow.worker(pushed_along, never_pushed, ttl_s=600):
        await warm_up(slow)
        may_claim.clear()
        try:
            yield
        finally:
            may_claim.set()


@pytest.mark.parametrize("concurrency", [1, 10])
@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_start_and_claim_are_one_entry(entries, nodes, concurrency):
    @simulated(nodes=nodes)
    async def scenario(cluster, client):
        async with client.worker(pushed_along, concurrency=concurrency):
            await warm_up(client)
            entries.clear()
            for number in range(3):
                await (await client.agent("a").start(pushed_along, number)).result()
                await asyncio.sleep(0.1)

    scenario()
    assert [each for each in entries if "ClaimRuns" in each] == [["StartRun", "ClaimRuns"]] * 3 * nodes


@simulated()
async def test_a_worker_that_has_been_silent_gets_no_push(cluster, client, entries):
    async with client.worker(pushed_along):
        await warm_up(client)
        await asyncio.sleep(ANNOUNCED_S)
        entries.clear()
        await (await client.agent("a").start(pushed_along, "a")).result()
    assert entries[:2] == [["StartRun"], ["ClaimRuns"]]


@simulated()
async def test_a_worker_gets_only_runs_that_it_serves_and_has_places_for(cluster, client):
    async with client.worker(pushed_along, concurrency=3, prefix="f", grace_s=0):
        await warm_up(client)
        names = ["other", *(f"f{each}" for each in range(5))]
        runs = await asyncio.gather(*(client.agent(name).start(pushed_along, name, 100) for name in names))
        await asyncio.sleep(1)
        assert Counter([await run.status() for run in runs]) == {"running": 3, "queued": 3}
        assert (len(happened), "other" in happened) == (4, False)


@simulated()
async def test_a_run_that_never_reaches_its_worker_goes_to_another_without_a_recovery(cluster, client, may_claim):
    async with frozen_worker(cluster, may_claim):
        run = await client.agent("a").start(pushed_along, "a")
        async with client.worker(pushed_along) as worker:
            await run.result(timeout_s=1)
        info = await run.info()
        may_claim.set()
        await asyncio.sleep(1)
    assert (happened, info.recoveries, info.worker) == (["first", "a"], 0, worker.holder)


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=5)
@pytest.mark.parametrize("together", [1, 3])
@pytest.mark.parametrize(
    ("then", "status", "effects"),
    [
        pytest.param(lambda agent, run: run.cancel(), "cancelled", [], id="cancel"),
        pytest.param(
            lambda agent, run: agent.start(pushed_along, "new", if_busy="replace"), "cancelled", ["new"], id="replace"
        ),
        pytest.param(lambda agent, run: agent.update({"x": 1}), "queued", ["a"], id="update"),
        pytest.param(lambda agent, run: agent.delete(), None, [], id="delete"),
    ],
)
@simulated()
async def test_an_uncollected_run_has_not_begun(cluster, client, may_claim, entries, then, status, effects, together):
    async with frozen_worker(cluster, may_claim):
        names = ["a", "b", "c"][:together]
        run, *_ = await asyncio.gather(*(client.agent(name).start(pushed_along, name) for name in names))
        await then(client.agent("a"), run)
        if status:
            info = await run.info()
            assert (info.status, info.started, info.worker) == (status, None, "")
        assert ["ReturnRuns"] in entries
        may_claim.set()
        await asyncio.sleep(1)
    assert sorted(happened) == sorted(["first", *effects, *names[1:]])


@simulated()
async def test_a_cancel_that_overtakes_the_answer_to_the_start_ends_the_run(cluster, client, may_claim):
    async with frozen_worker(cluster, may_claim):
        starting = asyncio.ensure_future(client.agent("a").start(pushed_along, "a", id="r"))
        await asyncio.sleep(COLLECT_S / 2)
        await (run := client.agent("a").get_run("r")).cancel()
        assert (await run.status(), starting.done()) == ("running", False)
        info = await (await starting).info()
        assert (info.status, info.started, info.worker) == ("cancelled", None, "")


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(("workflow", "after_s"), [(pushed_along, 5), (never_pushed, 5), (never_pushed, COLLECT_S / 2)])
@simulated(nodes=3)
async def test_a_run_begins_although_its_node_dies_after_the_start(cluster, client, may_claim, workflow, after_s):
    async with frozen_worker(cluster, may_claim):
        starting = asyncio.ensure_future(client.agent("a").start(workflow, "a"))
        await asyncio.wait([starting], timeout=after_s)
        cluster.power_cut(*cluster.node_ids)
        await cluster.start(*cluster.node_ids)
        async with client.worker(workflow):
            await (run := await starting).result(timeout_s=30)
    assert (happened, (await run.info()).recoveries) == (["first", "a"], 0)


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=3)
@pytest.mark.parametrize("late_s", [COLLECT_S * each for each in (0.8, 1, 1.1, 1.2, 2)])
@simulated()
async def test_a_worker_that_comes_late_executes_the_run_once(cluster, client, may_claim, late_s):
    async with cluster.connect(actor="slow") as slow, slow.worker(pushed_along, ttl_s=1):
        await warm_up(client)
        may_claim.clear()
        asyncio.get_running_loop().call_later(late_s, may_claim.set)
        run = await client.agent("a").start(pushed_along, "a", 2)
        await run.result(timeout_s=5)
    assert (happened, (await run.info()).recoveries) == (["first", "a"], 0)


@simulated()
async def test_a_run_stays_with_the_worker_that_got_it_by_a_repeated_claim(cluster, client, monkeypatch):
    monkeypatch.setattr("tallystick_node.services.pushed_work.COLLECT_S", 0.5)  # So the repetition comes first.
    async with client.worker(pushed_along):
        await warm_up(client)
        deliver = delay_first(client, monkeypatch, lambda name, _: name == "ClaimRunsRequest")
        run = await client.agent("a").start(pushed_along, "a", 2)
        await has_happened("a")
        await deliver()
        await run.result(timeout_s=5)
    assert ((await run.info()).recoveries, (await client.agent("a").describe_lease()).epoch) == (0, 1)


@simulated()
async def test_a_worker_that_stops_gets_no_push(cluster, client):
    async with client.worker(pushed_along, grace_s=2) as worker:
        await client.agent("first").start(pushed_along, "first", 100)
        await has_happened("first")
        stopping = asyncio.ensure_future(worker.stop())
        await asyncio.sleep(0.01)
        assert await (await client.agent("a").start(pushed_along, "a")).status() == "queued"
        await stopping
