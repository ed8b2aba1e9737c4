"""A plain step of a workflow takes one commit, but its output is never stored before its begin."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_happened, killed_afterwards, note, output_of, simulated
from tests.simulated.workflows.requests import requests_of


@tallystick.workflow
async def three_notes(agent):
    await note(1)
    await agent.sleep(10)
    await note(2)
    await note(3)


@pytest.mark.slow
@simulated()
async def test_plain_steps_take_one_commit_also_after_a_wake_up(cluster, client):
    sent = requests_of(client)
    await client.agent("a").run(three_notes)
    assert happened == [1, 2, 3]
    assert "BeginStep" not in sent


@tallystick.step
async def speak():
    happened.append("speaking")
    await tallystick.emit("word")
    if happened.count("speaking") == 1:
        await asyncio.sleep(0.3)
        happened.append("hangs")
        await asyncio.Event().wait()


@tallystick.workflow
async def speech(_agent):
    await speak()


@simulated()
async def test_the_output_of_a_killed_step_is_withdrawn_however_short_it_was(cluster, client, monkeypatch):
    monkeypatch.setattr("tallystick.runs.log.BEGIN_AFTER_S", 5)
    run = await client.agent("a").start(speech)
    async with killed_afterwards(cluster, speech, ttl_s=10):
        await has_happened("hangs")
    async with client.worker(speech):
        await run.result()
    assert [kind for kind, _ in await output_of(run)] == ["reset", "value", "end"]
    assert [step.attempt async for step in client.agent("a").steps.list()] == [2]
