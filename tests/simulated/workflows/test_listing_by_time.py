"""`Client.runs` with `since`, `until` and `errors`."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

import tallystick
from tallystick.workflows import store
from tests.simulated.workflows.harness import has_status, raises_reason, simulated


@tallystick.workflow
async def fails_on_message(agent):
    raise ValueError(await agent.receive())


@pytest.mark.slow
@pytest.mark.parametrize("page", [1, 200])
@simulated()
async def test_a_run_counts_by_its_end_and_an_open_one_by_its_creation(cluster, client, monkeypatch, page):
    monkeypatch.setattr(store, "_PAGE", page)

    async def listed(**filters):
        return [(run.agent, run.error) async for run in client.runs(**filters)]

    async with client.worker(fails_on_message):
        runs = {name: await client.agent(name).start(fails_on_message) for name in ("late", "early", "old")}
        await client.agent("early").send("first")
        await asyncio.sleep(20)
        await client.agent("late").send("second")
        await has_status(runs["late"], "failed")
        await client.agent("new").start(fails_on_message)

    recent, end = timedelta(seconds=10), (await runs["late"].info()).ended
    assert await listed(since=recent) == [("new", ""), ("late", "")]
    assert await listed(until=recent, errors=True) == [("old", ""), ("early", "ValueError: first")]
    assert await listed(status="failed", since=end) == [("late", "")]
    assert await listed(status="failed", until=end) == [("early", "")]
    for wrong in (3600, -recent, end.replace(tzinfo=None)):
        with raises_reason(tallystick.Reason.INVALID_REQUEST, field="since"):
            await listed(since=wrong)
