"""A call doesn't get the run of another call: `agent.run` with equal arguments, and `start` with a known id."""

from __future__ import annotations

import asyncio
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta

import pytest

import tallystick
from tallystick import Conflict, GiveUp, Reason
from tests.simulated.workflows.harness import happened, has_happened, note, raises_reason, simulated


@tallystick.step
async def book_deposit(takes_s):
    happened.append("begun")
    await asyncio.sleep(takes_s)
    happened.append("booked")


@tallystick.workflow
async def make_deposit(agent, takes_s, sleeps_s=0):
    if sleeps_s:
        await agent.sleep(sleeps_s)
    await book_deposit(takes_s)
    return "done"


async def outcome(call):
    try:
        return await call
    except Conflict as error:
        return error.reason


@pytest.mark.slow
@pytest.mark.parametrize(
    ("apart_s", "takes_s", "sleeps_s", "within_s"),
    [(0, 1, 0, 2), (0.2, 1, 0, 2), (1, 60, 0, 6), (5, 1, 20, 22), (5, 1, 100, 45)],
)
@simulated()
async def test_a_living_caller_keeps_its_run(cluster, client, apart_s, takes_s, sleeps_s, within_s):
    async with cluster.connect() as other:
        calls = [asyncio.create_task(outcome(client.agent("a").run(make_deposit, takes_s, sleeps_s)))]
        await asyncio.sleep(apart_s)
        calls.append(asyncio.create_task(outcome(other.agent("a").run(make_deposit, takes_s, sleeps_s))))
        assert (await asyncio.wait(calls, timeout=within_s))[0]
        outcomes = await asyncio.gather(*calls)
    assert (outcomes if apart_s else sorted(outcomes, reverse=True)) == ["done", Reason.RUN_SHARED]
    assert happened == ["begun", "booked"]


@pytest.mark.slow
@pytest.mark.parametrize("has_worker", [False, True])
@simulated()
async def test_a_caller_continues_the_run_of_a_killed_one(cluster, client, has_worker):
    killed = cluster.connect()
    call = asyncio.create_task(killed.agent("a").run(make_deposit, 5, ttl_s=2))
    await has_happened("begun")
    killed._calls.closed = True  # It sends nothing more, and so releases nothing.
    call.cancel()
    await asyncio.gather(call, return_exceptions=True)
    killed._calls.closed = False
    await killed.close()
    async with client.worker(make_deposit if has_worker else trip):
        if has_worker:
            await has_happened("begun", 2)
        assert await client.agent("a").run(make_deposit, 5) == "done"
    assert happened == ["begun", "begun", "booked"]


@pytest.mark.slow
@simulated()
async def test_only_one_caller_gets_what_a_worker_returns(cluster, client):
    async with client.worker(make_deposit):
        await client.agent("a").start(make_deposit, 5)
        await has_happened("begun")
        outcomes = await asyncio.gather(*(outcome(client.agent("a").run(make_deposit, 5)) for _ in range(2)))
    assert sorted(outcomes) == [Reason.RUN_SHARED, "done"]


def reach_service():
    if "repaired" not in happened:
        raise ConnectionError("down")


@tallystick.step
async def look_up_car():
    reach_service()


@tallystick.step(attempts=1)
async def rent_car(*, effect_key):
    happened.append(effect_key)
    reach_service()


@tallystick.workflow
async def trip(_agent, way):
    if way in ("step", "saga", "give up"):
        await note("room")
    try:
        await (rent_car() if way == "effect" else look_up_car())
    except ConnectionError as error:
        if way in ("saga", "give up"):
            await note("undo")
        if way == "give up":
            raise GiveUp(error) from None
        raise
    return "done"


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("way", "is_written", "expected"),
    [
        ("step", False, "retried"),
        ("step", True, "refused"),
        ("saga", False, "refused"),
        ("give up", True, "new"),
        ("nothing", False, "retried"),
        ("nothing", True, "new"),
        ("effect", False, "retried"),
        ("effect", True, "refused"),  # It may have happened, and a new run would have another key.
    ],
)
@simulated()
async def test_what_an_equal_call_does_with_a_failed_run(cluster, client, way, is_written, expected):
    agent = client.agent("a")
    with pytest.raises(ConnectionError):
        await agent.run(trip, way)
    happened.append("repaired")
    if is_written:
        await agent.update({"later": True})
    if expected == "refused":
        with pytest.raises(Conflict) as raised:
            await agent.run(trip, way)
        failed = agent.get_run(raised.value.metadata["run"])
        assert (raised.value.reason, await failed.status()) == (Reason.RUN_OUTDATED, "failed")
        await failed.retry()
    assert await agent.run(trip, way) == "done"
    assert len([each async for each in client.runs()]) == (2 if expected == "new" else 1)


@tallystick.workflow
async def plans_twice(agent):
    with pytest.raises(ConnectionError):
        await agent.client.agent("child").run(trip, "saga")
    happened.append("repaired")
    with pytest.raises((ConnectionError, Conflict)):
        await agent.client.agent("child").run(trip, "saga")


@simulated()
async def test_a_second_call_in_a_workflow_retries_no_saga(cluster, client):
    await client.agent("a").run(plans_twice)


@simulated()
async def test_a_plain_run_is_not_continued_for_another_class(cluster, client):
    async def handle(_agent, _entry):
        await note("begun")
        await look_up_car()

    charge, refund = (make_dataclass(name, ["order"])(7) for name in ("Charge", "Refund"))
    with pytest.raises(ConnectionError):
        await client.agent("a").run(handle, charge)
    assert await outcome(client.agent("a").run(handle, refund)) is Reason.RUN_CONFLICT


LATER = datetime(2100, 1, 1, tzinfo=UTC)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ({"at": LATER}, {"at": LATER}, True),
        ({"at": 3600, "timeout": 60}, {"at": timedelta(hours=1), "timeout": timedelta(minutes=1)}, True),
        ({"at": LATER}, {"at": LATER + timedelta(days=1)}, False),
        ({"at": 3600}, {"at": 3590}, False),
        ({"at": 3600}, {}, False),
        ({}, {"at": LATER}, False),
        ({}, {"timeout": 60}, False),
        ({}, {"if_busy": "interrupt"}, False),
        ({"budget": {"tokens": 1}}, {"budget": {"tokens": 2}}, False),
    ],
)
@simulated()
async def test_a_known_id_needs_the_same_options(cluster, client, first, second, is_same):
    async def start(budget=None, **options):
        workflow = trip.with_options(budget=budget) if budget else trip
        await client.agent("a").start(workflow, "step", id="r", **options)

    await start(**first)
    await cluster.sleep(10)
    if is_same:
        await start(**second)
    else:
        with raises_reason(Reason.KEY_REUSED):
            await start(**second)
