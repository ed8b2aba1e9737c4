"""An async step blocks the event loop for longer than the lease of its run lasts."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

import tallystick
from tallystick.leases.watchdog import Watchdog
from tallystick.workflows.execution import Execution
from tests.wait import until, until_sync

TTL_S = 4.0


@pytest.mark.long
def test_the_lease_is_kept_while_a_step_blocks_but_not_beyond_its_time_limit(tmp_path, caplog):
    store = str(tmp_path / "agents")

    def is_held(name):
        return watcher.agent(name).describe_lease().is_held

    @tallystick.step(name="calls-a-blocking-sdk")
    async def blocks():
        time.sleep(1.5 * TTL_S)  # noqa: ASYNC251
        return is_held("kept")

    @tallystick.step
    async def waits():
        await asyncio.gather(hangs(), asyncio.sleep(0.1))

    @tallystick.step(timeout_s=0.1)
    async def hangs():
        until_sync(lambda: not is_held("lost"))

    async def kept(agent):
        return await blocks(), agent.epoch

    async def lost(_agent):
        await waits()  # it has no time limit, and must not keep the lease for the step that hangs

    async def main():
        async with tallystick.connect(store, timeout_s=60) as client:
            assert await client.agent("kept").run(kept, ttl_s=TTL_S) == (True, 1)
            (warning,) = [each for each in caplog.messages if "event loop is blocked" in each]
            assert "by step calls-a-blocking-sdk of agent kept" in warning
            await client.agent("lost").run(lost, ttl_s=TTL_S)

    with tallystick.sync.connect(store, timeout_s=60) as watcher:
        asyncio.run(main())
    until_sync(lambda: "tallystick watchdog" not in {thread.name for thread in threading.enumerate()})


@pytest.mark.long
async def test_the_lease_is_kept_if_the_loop_is_blocked_while_a_workflow_is_loaded(tmp_path, monkeypatch):
    async def blocked_load(execution):
        monkeypatch.setattr(Execution, "_load", load)
        time.sleep(1.5 * TTL_S)  # noqa: ASYNC251
        await load(execution)

    @tallystick.workflow
    async def loaded_late(agent):
        return agent.epoch

    load = Execution._load
    monkeypatch.setattr(Execution, "_load", blocked_load)
    async with tallystick.connect(tmp_path / "agents", timeout_s=60) as client:
        assert await client.agent("a").run(loaded_late, ttl_s=TTL_S) == 1


@pytest.mark.long
async def test_a_blocked_worker_keeps_all_its_runs_with_one_request(tmp_path, monkeypatch):
    sizes, send, begun, is_over = [], Watchdog._send, [], asyncio.Event()

    def noting(watchdog, renewals, *args):
        sizes.append([len(each.request.runs.numbers) for each in renewals])
        send(watchdog, renewals, *args)

    @tallystick.step
    async def waits_behind_a_block():
        begun.append(None)
        await is_over.wait()

    @tallystick.workflow
    async def one_of_many_blocked(agent):
        await waits_behind_a_block()
        return agent.epoch

    async with tallystick.connect(tmp_path / "agents", timeout_s=60) as client:
        runs = await asyncio.gather(*(client.agent(f"a{each}").start(one_of_many_blocked) for each in range(300)))
        async with client.worker(one_of_many_blocked, concurrency=300, ttl_s=TTL_S):
            await until(lambda: len(begun) == 300)
            monkeypatch.setattr(Watchdog, "_send", noting)
            time.sleep(1.5 * TTL_S)  # noqa: ASYNC251
            is_over.set()
            assert await asyncio.gather(*(run.result() for run in runs)) == [1] * 300
    assert (sizes[0], {len(each) for each in sizes}) == ([300], {1})
