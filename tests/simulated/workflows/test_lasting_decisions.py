"""One decision about a held call is enough, whatever happens before the replay gets back to that call."""

import asyncio

import pytest

import tallystick
from tallystick.runs.notes import DIVERGED, KEPT, Notes
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import happened, has_happened, killed_afterwards, simulated
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    before_deploy,
    code,
    deployed,
    finished,
    is_held,
    keys,
    killed_in_payment,
    pay,
    refund,
)

pytestmark = pytest.mark.slow
each_decision = pytest.mark.parametrize(("decision", "payments"), [("keep", 1), ("repeat", 2)])

ONE = tallystick.Limit("one-payment", concurrency=1)


@tallystick.step(limit=ONE, backoff=lambda *_: 1000)
async def limited():
    if "bank is down" in happened:
        happened.remove("bank is down")
        raise ConnectionError
    return await pay(7, code.prompt)


@tallystick.workflow
async def occupy(agent):
    async with agent.limit(ONE):
        happened.append("occupied")
        await agent.sleep(HOLD_S + 100)


async def occupied(client):
    run = await client.agent("b").start(occupy)
    await has_happened("occupied")
    return run


@pytest.mark.long(keep=1)
@each_decision
@pytest.mark.parametrize("wait", ["permit", "next attempt"])
@simulated()
async def test_a_decision_outlasts_a_suspension(cluster, client, wait, decision, payments):
    run = await killed_in_payment(cluster, client, lambda _: limited())
    async with client.worker(deployed, occupy, strict=True):
        await is_held(run)
        if wait == "permit":
            await occupied(client)
        else:
            happened.append("bank is down")
        await run.resolve(decision)
        await run.result(timeout_s=2000)
    assert len(keys()) == payments


@simulated()
async def test_an_open_question_outlasts_a_wait_for_a_permit(cluster, client):
    run = await killed_in_payment(cluster, client, lambda _: limited())
    async with client.worker(deployed, occupy, strict=True):
        held = await is_held(run)
        await (await occupied(client)).result()
        assert (await is_held(run)).questions == held.questions


@each_decision
@simulated()
async def test_a_decision_outlasts_the_hold_of_another_call(cluster, client, decision, payments):
    @tallystick.step
    async def unlimited():
        await pay(8, "new" if "occupied" in happened else "old")
        await has_happened("occupied")  # It is still unfinished at the first hold.

    code.body, code.hangs = lambda _: asyncio.gather(limited(), unlimited()), True
    async with killed_afterwards(cluster, deployed):
        run = await client.agent("a").start(deployed)
        await cluster.sleep(1)
    await client.agent("a").send("go on")
    code.prompt, code.hangs = "new", False
    async with client.worker(deployed, occupy, strict=True):
        await is_held(run)
        await occupied(client)
        await run.resolve(decision)
        await run.resolve(decision, hold=(await is_held(run)).hold)
        await run.result(timeout_s=2000)
    assert len(keys()) == 2 * payments


@each_decision
@simulated()
async def test_a_decision_outlasts_a_kill_while_it_is_applied(cluster, client, monkeypatch, decision, payments):
    write = Notes._write

    async def hang_once(self, note):
        if note.kind in (KEPT, DIVERGED) and not happened:
            happened.append("hangs")
            await asyncio.Future()
        await write(self, note)

    run = await before_deploy(client, refund)
    async with client.worker(deployed, strict=True):
        await is_held(run)
    await run.resolve(decision)
    monkeypatch.setattr(Notes, "_write", hang_once)
    async with killed_afterwards(cluster, deployed):
        await has_happened("hangs")
    await finished(client, run)
    assert len(keys()) == payments
