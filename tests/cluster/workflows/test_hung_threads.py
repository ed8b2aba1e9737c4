"""A step that is ended on a thread leaves that thread behind, and its run continues on another."""

from __future__ import annotations

import asyncio
import threading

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
