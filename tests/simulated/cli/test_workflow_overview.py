"""What the overview and the metrics say about agents whose runs are those of workflows."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick_node.storage import limits
from tests.simulated.workflows.harness import has_status, killed_afterwards, note, simulated


@tallystick.step(name="overview-down", attempts=1)
async def down():
    raise ConnectionError("down")


@tallystick.workflow
async def behave(agent, how):
    if how == "raises at once":
        raise KeyError("early")
    await note(how)
    if how == "raises":
        raise KeyError("late")
    if how == "step fails":
        await down()
    if how in ("catches", "sleeps"):
        with suppress(ConnectionError):
            await down()
    if how == "sleeps":
        await agent.sleep(86400)


async def summaries(client):
    return {each.name: (each.activity, each.stop_reason, each.error) for each in (await client.overview()).agents}


@pytest.mark.slow
@simulated()
async def test_only_a_failed_run_stops_its_agent(cluster, client):
    idle = ("idle", None, None)
    expected = {
        "catches": idle,
        "raises": ("stopped", "run_unfinished", "KeyError: 'late'"),
        "raises at once": ("stopped", "run_unfinished", "KeyError: 'early'"),
        "returns": idle,
        "sleeps": idle,
        "step fails": ("stopped", "step_failed", "ConnectionError: down"),
    }
    async with client.worker(behave):
        for how in expected:
            run = await client.agent(how.replace(" ", "-")).start(behave, how)
            await has_status(run, {"sleeps": "waiting"}.get(how, "done" if expected[how] is idle else "failed"))
        assert list((await summaries(client)).values()) == list(expected.values())

        await (await client.agent("raises").start(behave, "returns")).result()
        for name in ("catches", "sleeps"):
            async with client.agent(name).lease():  # as an edit by a person does
                pass
        found = await summaries(client)
        assert found["raises"] == found["catches"] == found["sleeps"] == idle


@simulated()
async def test_an_agent_whose_worker_died_is_stopped_until_another_continues(cluster, client):
    async with killed_afterwards(cluster, behave):
        run = await client.agent("a").start(behave, "sleeps")
        await has_status(run, "running")
        await asyncio.sleep(0.5)
    await has_status(run, "queued")
    assert (await summaries(client))["a"][0] == "stopped"
    async with client.worker(behave):
        await has_status(run, "waiting")
    assert (await summaries(client))["a"] == ("idle", None, None)


@pytest.mark.slow
@simulated()
async def test_unended_runs_are_counted_in_batches(cluster, client, monkeypatch):
    monkeypatch.setattr(limits, "RUNS_COUNTED_AT_ONCE", 2)
    (node,) = cluster.nodes.values()

    def counted():
        batches, pauses = node._node._parts.database.reads.activities.count_unended_runs(), 0
        while True:
            try:
                next(batches)
            except StopIteration as end:
                return {status.name.lower(): count for status, count in end.value.items()}, pauses
            pauses += 1

    assert counted() == ({"queued": 0, "running": 0, "waiting": 0}, 0)
    async with client.worker(behave), cluster.connect(namespace="other") as other:
        await (await client.agent("done").start(behave, "returns")).result()
        await has_status(await client.agent("sleeper").start(behave, "sleeps"), "waiting")
        for each in (client, other, client, other, client, client, client):
            await each.agent("a").start("unserved")
    counts, pauses = counted()
    assert counts == {"queued": 7, "running": 0, "waiting": 1} and pauses >= 5
