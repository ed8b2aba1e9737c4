"""Schedules start one run for each time, however often they are set, and catch up with one run."""

from __future__ import annotations

import asyncio
from datetime import datetime

import pytest

import tallystick
from tallystick import Reason
from tallystick._warnings import WarningCode
from tallystick_node.services.cron import next_time_unix_ms
from tests.simulated.workflows.harness import codes_of, happened, raises_reason, simulated, waiting_run


@tallystick.workflow
async def tick(agent, name, lasts_s=0):
    now = await agent.now()
    await agent.sleep(lasts_s)
    happened.append((name, now.minute, now.second))


@pytest.mark.slow
@simulated(nodes=3)
async def test_each_time_starts_one_run_on_any_number_of_workers(cluster, client):
    agent = client.agent("a")
    for name in ("old", "new"):
        first = await agent.schedule("hourly", tick, name, cron="15 * * * *")
    async with client.worker(tick), cluster.connect() as other, other.worker(tick):
        await asyncio.sleep(2 * 3600)
        (listed,) = [each async for each in client.schedules()]
        await agent.unschedule("hourly")
        await asyncio.sleep(3600)
    assert happened == [("new", 15, 0)] * 2
    assert (listed.due - first.due).total_seconds() == 2 * 3600
    assert (await agent.get_run(listed.last_run).info()).schedule == "hourly"


@pytest.mark.slow
@simulated()
async def test_missed_times_fire_once_also_if_the_schedule_is_set_again(cluster, client):
    agent = client.agent("a")
    await agent.schedule("daily", tick, "x", cron="@daily")
    await asyncio.sleep(5 * 86400)
    cluster.kill("a")
    await cluster.start("a")
    await agent.schedule("daily", tick, "x", cron="@daily")
    async with client.worker(tick):
        await asyncio.sleep(5)
    assert len(happened) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hours", "cron", "warns"),
    [(25, "0 3 * * *", False), (25, " 0  3 * * *", False), (25, "30 3 * * *", True), (0, "30 3 * * *", False)],
)
@simulated()
async def test_other_times_drop_a_missed_one_with_a_warning(cluster, client, caplog, hours, cron, warns):
    await client.agent("a").schedule("nightly", tick, "x", cron="0 3 * * *")
    await asyncio.sleep(hours * 3600)
    await client.agent("a").schedule("nightly", tick, "x", cron=cron)
    assert (WarningCode.RUN_NOT_STARTED in codes_of(caplog.messages)) == warns


@pytest.mark.slow
@simulated()
async def test_no_run_is_added_while_the_last_one_lasts(cluster, client, caplog):
    await client.agent("a").schedule("hourly", tick, "x", lasts_s=86400, cron="@hourly")
    async with client.worker(tick):
        await asyncio.sleep(4 * 3600)
    assert [run.status async for run in client.runs()] == ["waiting"]
    assert [each.schedule for each in caplog.records if getattr(each, "event", "") == "schedule_skipped"] == [
        "hourly"
    ] * 3


@pytest.mark.parametrize(
    ("cron", "after", "wanted"),
    [
        ("0 7 * * mon-fri", "2027-01-01T07:00:00+01:00", "2027-01-04T07:00:00+01:00"),
        ("30 2 * * *", "2027-03-28T01:00:00+01:00", "2027-03-28T03:00:00+02:00"),  # that time doesn't exist
        ("30 2 * * *", "2027-10-31T02:30:00+02:00", "2027-11-01T02:30:00+01:00"),  # that time comes twice
        ("30 2 * * *", "2027-10-31T02:10:00+01:00", "2027-11-01T02:30:00+01:00"),
        ("15 30 2 * * *", "2027-03-28T01:00:00+01:00", "2027-03-28T03:00:15+02:00"),
        ("15,45 30 2 * * *", "2027-10-31T02:30:15+02:00", "2027-10-31T02:30:45+02:00"),
        ("15,45 30 2 * * *", "2027-10-31T02:30:45+02:00", "2027-11-01T02:30:15+01:00"),
        ("*/10 * * * * *", "2027-10-31T02:59:55+02:00", "2027-10-31T02:00:00+01:00"),
        ("*/10 * * * * *", "2027-01-01T00:00:05+01:00", "2027-01-01T00:00:10+01:00"),
    ],
)
def test_times_follow_the_time_zone(cron, after, wanted):
    after_ms, wanted_ms = (round(datetime.fromisoformat(each).timestamp() * 1000) for each in (after, wanted))
    assert next_time_unix_ms(cron, "Europe/Berlin", after_ms) == wanted_ms


@pytest.mark.parametrize(
    ("cron", "timezone"), [("daily", ""), ("0 0 30 2 *", ""), ("", ""), ("@daily", "Berlin"), ("@daily", "../etc")]
)
def test_a_mistake_is_named(cron, timezone):
    with raises_reason(Reason.INVALID_REQUEST, field="timezone" if timezone else "cron"):
        next_time_unix_ms(cron, timezone, 0)


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_pause_outlasts_deploys_and_restarts_and_its_times_are_not_made_up(cluster, client):
    agent = client.agent("a")
    await agent.schedule("hourly", tick, "old", cron="15 * * * *")
    assert (await agent.pause_schedule("hourly")).is_paused
    for cron in ("15 * * * *", "30 * * * *"):
        assert (await agent.schedule("hourly", tick, "new", cron=cron)).is_paused
    cluster.kill("a")
    await cluster.start("a")
    async with client.worker(tick):
        await asyncio.sleep(3 * 3600)
        assert [each.is_paused async for each in client.schedules()] == [True]
        resumed = await agent.resume_schedule("hourly")
        assert (resumed.is_paused, resumed.due.minute, happened) == (False, 30, [])
        assert await agent.resume_schedule("hourly") == resumed
        await asyncio.sleep(3600)
    assert happened == [("new", 30, 0)]


@tallystick.workflow
async def when_scheduled(agent, name):
    return [name, abs((await agent.now() - tallystick.current_run().scheduled).total_seconds()) < 60]


@pytest.mark.parametrize("is_paused", [False, True])
@simulated()
async def test_a_trigger_starts_one_run_and_leaves_the_times(cluster, client, is_paused):
    agent = client.agent("a")
    before = await agent.schedule("yearly", when_scheduled, "x", cron="@yearly")
    before = await agent.pause_schedule("yearly") if is_paused else before
    run = await agent.trigger_schedule("yearly")
    with pytest.raises(tallystick.Conflict) as refused:
        await agent.trigger_schedule("yearly")
    assert (refused.value.reason, refused.value.metadata["run"]) == ("RUN_CONFLICT", run.id)
    async with client.worker(when_scheduled):
        assert (await run.result(), (await run.info()).schedule) == (["x", True], "yearly")
        assert (second := await agent.trigger_schedule("yearly")).id != run.id
    [after] = [each async for each in client.schedules()]
    assert (after.due, after.is_paused, after.last_run) == (before.due, is_paused, second.id)


@pytest.mark.parametrize("change", ["pause", "resume", "trigger"])
@simulated()
async def test_a_schedule_that_does_not_exist_cannot_be_changed(cluster, client, change):
    with pytest.raises(tallystick.NotFound) as refused:
        await getattr(client.agent("a"), f"{change}_schedule")("none")
    assert refused.value.reason == "SCHEDULE_NOT_FOUND"
    assert [each async for each in client.agents()] == []


@tallystick.workflow
async def operator(agent):
    run = await agent.client.agent("b").trigger_schedule("yearly")
    await agent.client.agent("b").pause_schedule("yearly")
    await agent.receive()
    return run.id


@simulated()
async def test_a_replay_does_not_change_a_schedule_again(cluster, client):
    await client.agent("b").schedule("yearly", tick, "x", cron="@yearly")
    async with client.worker(operator, tick):
        run = await waiting_run(client, operator)
        await client.agent("b").resume_schedule("yearly")
        await run.send("go")
        started = await run.result()
    assert [(each.is_paused, each.last_run) async for each in client.schedules()] == [(False, started)]
