"""Other code in the process cancels a task of a worker."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.workflows.store import WorkflowStore
from tests.simulated.workflows.harness import codes_of, output_of, simulated


@tallystick.step
async def emit_despite_cancels():
    await tallystick.emit("word")


@tallystick.workflow(max_recoveries=0)
async def speak_despite_cancels(agent):
    await emit_despite_cancels()


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("name", ["watch for runs", "renew the leases of runs", "write the output of runs"])
@simulated()
async def test_the_task_is_restarted(cluster, client, name, caplog):
    async with client.worker(speak_despite_cancels):
        await asyncio.sleep(0.1)
        next(task for task in asyncio.all_tasks() if task.get_name() == name).cancel()
        run = await client.agent("a").start(speak_despite_cancels)
        await run.result(timeout_s=5)
    assert name in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("has_arrived", [False, True])
@simulated()
async def test_output_on_its_way_is_stored_once(cluster, client, has_arrived, monkeypatch, caplog):
    write = WorkflowStore.write

    async def interrupted(store, method, request, *key):
        if not hasattr(request, "batches"):
            return await write(store, method, request, *key)
        monkeypatch.setattr(WorkflowStore, "write", write)
        if has_arrived:
            await write(store, method, request, *key)
        raise asyncio.CancelledError

    monkeypatch.setattr(WorkflowStore, "write", interrupted)
    async with client.worker(speak_despite_cancels):
        run = await client.agent("a").start(speak_despite_cancels)
        await run.result(timeout_s=5)
    assert await output_of(run) == [("value", "word"), ("end", "done")]
    assert WarningCode.TASK_RESTARTED in codes_of(caplog.messages)


@simulated()
async def test_a_worker_whose_main_task_is_cancelled_says_so(cluster, client, caplog):
    async with client.worker(speak_despite_cancels) as worker:
        worker._serving.cancel()
        await asyncio.sleep(0.1)
    assert "other code cancelled its task" in caplog.text


@tallystick.workflow
async def linger_despite_cancels(agent):
    await asyncio.sleep(1)


@simulated()
async def test_a_run_whose_deadline_is_no_longer_watched_is_recovered(cluster, client, caplog):
    async with client.worker(linger_despite_cancels, ttl_s=1):
        run = await client.agent("a").start(linger_despite_cancels, timeout=100)
        await asyncio.sleep(0.2)
        next(task for task in asyncio.all_tasks() if task.get_coro().__name__ == "_watch_deadline").cancel()
        await run.result(timeout_s=10)
    assert codes_of(caplog.messages).count(WarningCode.RUN_INTERRUPTED) == 1


@pytest.mark.slow
@simulated()
async def test_a_call_survives_a_cancel_of_the_task_that_connects(cluster, client):
    async with cluster.connect() as fresh:
        earlier = asyncio.all_tasks()
        call = asyncio.ensure_future(fresh.agent("a").update({"n": 1}))
        await asyncio.sleep(1e-6)
        next(task for task in asyncio.all_tasks() - earlier if task.get_coro().__name__ == "_connected").cancel()
        await call
    assert await client.agent("a").get_state() == {"n": 1}
