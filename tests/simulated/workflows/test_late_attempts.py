"""An attempt of a request that arrives after its retry was answered changes nothing."""

from __future__ import annotations

import pytest

import tallystick
from tests.simulated.workflows.harness import simulated
from tests.simulated.workflows.requests import delay_first


@tallystick.workflow(max_recoveries=0)
async def greet(agent):
    return "hello"


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["unschedule", "delete", "erase"])
@simulated()
async def test_a_delayed_schedule_does_not_come_back(cluster, client, monkeypatch, removal):
    agent = client.agent("a")
    deliver = delay_first(client, monkeypatch, lambda name, _: name == "SetScheduleRequest")
    await agent.schedule("daily", greet, cron="@daily")
    await (agent.unschedule("daily") if removal == "unschedule" else getattr(agent, removal)())
    await deliver()
    assert [each async for each in client.schedules()] == []
    assert len([each async for each in client.agents()]) == (removal == "unschedule")


@simulated()
async def test_a_delayed_unschedule_keeps_a_later_schedule(cluster, client, monkeypatch):
    agent = client.agent("a")
    deliver = delay_first(client, monkeypatch, lambda name, _: name == "DeleteScheduleRequest")
    await agent.unschedule("daily")
    await agent.schedule("daily", greet, cron="@daily")
    await deliver()
    assert [each.name async for each in client.schedules()] == ["daily"]


@simulated()
async def test_a_delayed_pause_keeps_a_resumed_schedule_going(cluster, client, monkeypatch):
    agent = client.agent("a")
    await agent.schedule("daily", greet, cron="@daily")
    deliver = delay_first(client, monkeypatch, lambda name, _: name == "ChangeScheduleRequest")
    await agent.pause_schedule("daily")
    await agent.resume_schedule("daily")
    assert not (await deliver()).schedule.is_paused


@simulated()
async def test_a_delayed_trigger_finds_the_run_that_it_has_started(cluster, client, monkeypatch):
    agent = client.agent("a")
    await agent.schedule("daily", greet, cron="@daily")
    deliver = delay_first(client, monkeypatch, lambda name, _: name == "ChangeScheduleRequest")
    runs = []
    for _ in range(2):
        runs.append(await agent.trigger_schedule("daily"))
        await runs[-1].cancel()
    assert (await deliver()).schedule.last_run == runs[0].id
    assert len([each async for each in client.runs()]) == 2


@simulated()
async def test_a_delayed_claim_costs_no_run_a_recovery(cluster, client, monkeypatch):
    deliver = delay_first(client, monkeypatch, lambda name, request: name == "ClaimRunsRequest" and request.limit)
    assert await client.agent("first").run(greet) == "hello"
    run = await client.agent("first").start(greet)
    await deliver()
    async with client.worker(greet):
        assert await run.result(timeout_s=1) == "hello"
