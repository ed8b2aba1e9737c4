"""Runs that have begun go before new ones, and a start can replace runs that have not begun."""

from __future__ import annotations

import pytest

import tallystick
from tallystick_node.core import limits
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, simulated

pytestmark = pytest.mark.slow


@tallystick.workflow
async def in_line(agent, wait_s=0):
    await agent.receive(timeout_s=wait_s)
    await note(agent.name)


@simulated()
async def test_woken_runs_go_before_a_backlog(cluster, client):
    woken, backlog = ["q/told", "q/timed"], ["q/1", "q/2", "q/3"]
    async with client.worker(in_line):
        for name, wait_s in (("q/told", 1000), ("q/asleep", 1000), ("other", 15), ("q/timed", 15)):
            await has_status(await client.agent(name).start(in_line, wait_s), "waiting")
    for name in backlog:
        await client.agent(name).start(in_line)
    await cluster.sleep(1)
    await client.agent("q/told").send("now")
    await cluster.sleep(15)
    expected = woken + backlog
    async with client.worker(in_line, concurrency=1, prefix="q/"):
        await has_happened(expected[-1])
    assert happened == expected


@simulated()
async def test_a_start_replaces_only_runs_of_its_workflow_that_have_not_begun(cluster, client, monkeypatch):
    monkeypatch.setattr(limits, "QUEUED_RUNS", 4)
    agent = client.agent("a")
    async with client.worker(in_line):
        await has_status(await agent.start(in_line, 1000, id="begun"), "waiting")
    await agent.start(in_line, id="due")
    await agent.start(in_line, id="planned", at=500)
    await agent.start("another", id="another")
    await agent.start(in_line, id="new", at=5, if_busy="replace")
    await agent.start(in_line, id="later")
    await agent.start(in_line, id="new", at=5, if_busy="replace")  # A repetition replaces nothing.
    cancelled = {each.id: each.detail async for each in client.runs(status="cancelled")}
    assert cancelled == dict.fromkeys(("due", "planned"), "a later run replaced it")
