"""A worker keeps all its runs with one lease, and hears of their pauses through one wait."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick.leases.worker_lease import WorkerLease
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore
from tallystick_node.core.leases import RenewLease
from tallystick_node.core.workflows.renewals import RenewRuns
from tallystick_node.services import replicated_log
from tests.simulated.workflows.harness import happened, has_happened, simulated


@tallystick.step
async def toil_under_one_lease(seconds):
    happened.append("toil")
    await asyncio.sleep(seconds)


@tallystick.workflow
async def toiling(agent, seconds, steps=1):
    for _ in range(steps):
        await toil_under_one_lease(seconds)


async def start_toiling(client, count, *args):
    return await asyncio.gather(*(client.agent(f"a{each}").start(toiling, *args) for each in range(count)))


async def recoveries(runs):
    for run in runs:
        await run.result(timeout_s=60)
    return [(await run.info()).recoveries for run in runs]


@pytest.fixture
def renewals(monkeypatch):
    """Has the commands that renew leases."""
    found, encode = [], replicated_log.encode_with_key

    def noting(command, key):
        if isinstance(command, RenewLease | RenewRuns):
            found.append(command)
        return encode(command, key)

    monkeypatch.setattr(replicated_log, "encode_with_key", noting)
    return found


@pytest.mark.parametrize("count", [2, pytest.param(250, marks=pytest.mark.slow)])
@simulated()
async def test_the_work_of_keeping_runs_does_not_grow_with_their_number(cluster, client, called, renewals, count):
    runs = await start_toiling(client, count, 7)
    async with client.worker(toiling, concurrency=count, ttl_s=3):
        await has_happened("toil", count)
        await asyncio.sleep(2)
        called.clear()
        renewals.clear()
        await asyncio.sleep(3)
        assert called["RenewLeases"] == len(renewals) == 3
        assert (called["WatchPause"], called["DescribeLease"]) == (0, 0)
        assert await recoveries(runs) == [0] * count


@pytest.mark.slow
@simulated()
async def test_a_starved_worker_keeps_its_runs(cluster, client, monkeypatch):
    """Each lease in a request costs the worker time, and all runs together would cost more than a lease lasts."""

    async def slow_write(method, request, **options):
        await asyncio.sleep(0.05 * len(getattr(request, "leases", ())))
        return await write(method, request, **options)

    runs, write = await start_toiling(client, 60, 6), client._calls.write
    monkeypatch.setattr(client._calls, "write", slow_write)
    async with client.worker(toiling, concurrency=60, ttl_s=3):
        assert await recoveries(runs) == [0] * 60


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_upgraded", [True, False], ids=["one command", "during an upgrade"])
@simulated()
async def test_a_lease_that_is_ended_by_force_stops_only_its_run(cluster, client, monkeypatch, caplog, is_upgraded):
    async def as_nodes_answer(store, *args):
        answer = await write(store, *args)
        if isinstance(answer, workflow_pb2.ClaimRunsResponse):
            answer.renews_together &= is_upgraded
        return answer

    write = WorkflowStore.write
    monkeypatch.setattr(WorkflowStore, "write", as_nodes_answer)
    runs = await start_toiling(client, 3, 4)
    async with client.worker(toiling, concurrency=3, ttl_s=3):
        await has_happened("toil", 3)
        await client.agent("a1").release_lease((await client.agent("a1").describe_lease()).epoch)
        await asyncio.sleep(1.5)
        assert (happened.count("toil"), caplog.text.count("LEASE_LOST")) == (4, 1)
        assert await recoveries(runs) == [0, 1, 0]


@simulated()
async def test_a_run_whose_claim_is_answered_late_is_renewed_at_once(cluster, client, monkeypatch):
    async def answering_late(store, *args):
        answer = await write(store, *args)
        if isinstance(answer, workflow_pb2.ClaimRunsResponse) and answer.runs:
            await asyncio.sleep(2.9)
        return answer

    write = WorkflowStore.write
    async with client.worker(toiling, ttl_s=3):
        first = await client.agent("first").start(toiling, 6)
        await has_happened("toil")
        monkeypatch.setattr(WorkflowStore, "write", answering_late)
        assert await recoveries([first, await client.agent("second").start(toiling, 2)]) == [0, 0]


@simulated()
async def test_a_worker_that_cannot_renew_stops_its_runs_in_time(cluster, client, monkeypatch, caplog):
    async def unanswered(_lease, _group):
        return False

    await start_toiling(client, 2, 100)
    monkeypatch.setattr(WorkerLease, "_renew", unanswered)
    async with client.worker(toiling, ttl_s=2, grace_s=0):
        await has_happened("toil", 2)
        await asyncio.sleep(2.1)
        assert caplog.text.count("LEASE_LOST") == 2


@simulated()
async def test_pauses_stop_only_their_run(cluster, client):
    runs = await start_toiling(client, 2, 0.5, 8)
    async with client.worker(toiling):
        await has_happened("toil", 2)
        for _ in range(2):
            async with client.agent("a0").pause(wait_s=1):
                before = [(await client.agent(name).read()).seq for name in ("a0", "a1")]
                await asyncio.sleep(1.1)
                after = [(await client.agent(name).read()).seq for name in ("a0", "a1")]
                assert (after[0] == before[0], after[1] == before[1]) == (True, False)
        assert await recoveries(runs) == [0, 0]
