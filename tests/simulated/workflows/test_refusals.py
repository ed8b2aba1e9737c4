"""A refusal is an error in a new run, and a hold in a run that an earlier release has begun."""

import asyncio

import pytest

import tallystick
from tallystick import Invalid
from tallystick.runs.refusals import refusal, refuse
from tallystick.runs.scope import CURRENT
from tests.simulated.workflows.harness import happened, simulated
from tests.simulated.workflows.held_runs import (
    begun_by_earlier_release,
    code,
    deploy,
    first_part,
    refused_by,
    result_of,
    waiting,
)

pytestmark = pytest.mark.slow


async def awaited():
    await refuse(CURRENT.get(), Invalid("that is not allowed"))


async def raised():
    raise refusal(CURRENT.get(), Invalid("that is not allowed"))


async def in_a_task():
    await asyncio.gather(raised())


@tallystick.step
async def in_a_step():
    await raised()


async def nothing():
    pass


@pytest.mark.parametrize("call", [awaited, raised, in_a_task, in_a_step])
@simulated()
async def test_a_new_run_gets_the_error(cluster, client, call):
    run = await waiting(client, first_part)
    code.body = refused_by(call)
    for _ in range(2):
        await client.agent("a").send("go on")
    assert await result_of(client, run) == "refused"


@pytest.mark.parametrize("call", [awaited, raised, in_a_task, in_a_step])
@simulated()
async def test_an_earlier_run_is_held_until_its_code_is_mended(cluster, client, monkeypatch, call):
    run = await begun_by_earlier_release(client, monkeypatch)
    (info,) = await deploy(client, refused_by(call), run)
    assert (info.divergence.code, happened) == ("refused", [("pay", "o1", 5)])
    if call is not in_a_step:  # Its history has the begin of that step.
        code.body = refused_by(nothing)
        await client.agent("a").send("go on")
        await run.retry()
        assert await result_of(client, run) == "allowed"


@simulated()
async def test_a_person_can_give_an_earlier_run_the_error(cluster, client, monkeypatch):
    run = await begun_by_earlier_release(client, monkeypatch)
    await deploy(client, refused_by(raised), run)
    await client.agent("a").send("go on")
    await run.resolve("repeat")
    assert await result_of(client, run) == "refused"


async def saves_unread():
    await tallystick.current_run().agent.save({"balance": 0})


@simulated()
async def test_an_earlier_run_is_held_at_a_refused_save(cluster, client, monkeypatch):
    run = await begun_by_earlier_release(client, monkeypatch)
    await client.agent("a").update({"balance": 70})
    (info,) = await deploy(client, refused_by(saves_unread), run)
    assert (info.divergence.code, await client.agent("a").get_state()) == ("refused", {"balance": 70})
