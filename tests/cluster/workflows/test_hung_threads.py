"""A step that is ended on a thread leaves that thread behind, and its run continues on another."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import tallystick
from tallystick import StepEnded
from tests.wait import until, until_sync

happened: list[str] = []
released, returned = threading.Event(), threading.Event()


@pytest.fixture(autouse=True)
def fresh():
    happened.clear()
    released.clear()
    returned.clear()
    yield
    released.set()


@tallystick.step(name="stuck-note")
def note(what):
    happened.append(what)


@tallystick.step(name="stuck", attempts=3, limit=tallystick.Limit("stuck", concurrency=1))
def stuck():
    happened.append("stuck")
    try:
        released.wait(120)
        note("too late")
    finally:
        returned.set()


@tallystick.step(name="stuck-outer")
def outer():
    note("before")
    stuck()


@tallystick.workflow
def blocking(agent, is_nested):
    try:
        outer() if is_nested else stuck()
    except StepEnded:
        note("fallback")
    return agent.receive()


@tallystick.workflow
async def with_thread(agent):
    try:
        await asyncio.to_thread(stuck)
    except StepEnded:
        await asyncio.to_thread(note, "fallback")
    return "done"


@pytest.mark.parametrize(("is_nested", "choice"), [(False, None), (True, None), (True, 0)])
def test_a_blocking_workflow_continues_without_its_thread(tmp_path, is_nested, choice):
    with tallystick.sync.connect(tmp_path / "agents") as client, client.worker(blocking, concurrency=1):
        run = client.agent("a").start(blocking, is_nested)
        until_sync(lambda: any(each.name == "stuck" for each in run.calls()) and "stuck" in happened)
        run.end_step(choice)
        until_sync(lambda: "fallback" in happened)
        released.set()
        assert returned.wait(60)
        until_sync(lambda: run.status() == "waiting")
        run.send("done")
        assert (run.result(timeout_s=60), run.info().recoveries) == ("done", 0)
    assert happened == ["before"] * is_nested + ["stuck", "fallback"]


async def test_an_async_workflow_ends_without_its_thread(tmp_path):
    async with tallystick.connect(tmp_path / "agents") as client, client.worker(with_thread):
        run = await client.agent("a").start(with_thread)
        await until(run.calls)
        await run.end_step()
        assert await run.result(timeout_s=60) == "done"
        released.set()
    assert happened == ["stuck", "fallback"]


@tallystick.step(name="stuck-in-pool")
def stuck_in_pool():
    happened.append("stuck")
    released.wait(120)


@tallystick.step(name="stuck-with-job")
async def stuck_with_job():
    await asyncio.to_thread(stuck_in_pool.plain)


@tallystick.step(name="stuck-large")
def large():
    return "x" * 1_000_000


@tallystick.workflow
async def in_pool(agent, kind):
    try:
        await (asyncio.to_thread(stuck_in_pool) if kind == "plain" else stuck_with_job())
    except StepEnded:
        await asyncio.to_thread(note, "fallback")


@tallystick.workflow
async def with_large_result(agent):
    return len(await asyncio.to_thread(large))


def with_pool_of_one(folder, scenario):
    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        async with tallystick.connect(folder) as client, client.worker(in_pool, with_large_result):
            try:
                await scenario(client)
            finally:
                released.set()

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["plain", "async"])
def test_ended_steps_do_not_keep_the_default_pool_full(tmp_path, kind):
    async def scenario(client):
        first = await client.agent("a").start(in_pool, kind)
        await until(lambda: happened)
        queued = await client.agent("b").start(in_pool, kind)
        for count, run in enumerate([first, queued], 1):
            await until(lambda count=count: happened.count("stuck") == count)
            await until(run.calls)
            await run.end_step()
        await until(lambda: happened.count("fallback") == 2)

    with_pool_of_one(tmp_path / "agents", scenario)


def test_a_large_result_is_stored_while_its_step_fills_the_default_pool(tmp_path):
    async def scenario(client):
        assert await (await client.agent("a").start(with_large_result)).result(timeout_s=60) == 1_000_000

    with_pool_of_one(tmp_path / "agents", scenario)
