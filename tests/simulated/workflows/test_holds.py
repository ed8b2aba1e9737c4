"""How long a hold and a decision last, and what a hold does to the run's questions, races and parent."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick.runs.notes import DECIDED, Notes
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import happened, has_happened, has_status, is_held, killed_afterwards, simulated
from tests.simulated.workflows.held_runs import changing, code, held, hold_of, paying, result_of, waiting
from tests.simulated.workflows.versions import (
    ONE,
    asks,
    cut_off,
    does,
    idles,
    in_race,
    in_step,
    nothing,
    pay,
    receives,
    seq,
    sleeps,
    world,
)

pytestmark = pytest.mark.slow

each_decision = pytest.mark.parametrize(("decision", "payments"), [("keep", 1), ("repeat", 2)])


@simulated()
async def test_a_hold_stays_the_same_until_the_earlier_code_is_back(cluster, client):
    run, info = await held(client, paying(5), paying(6))
    async with client.worker(changing):
        await cluster.sleep(HOLD_S + 10)
        assert (await is_held(run)).questions == info.questions
        code.body = paying(5)
        assert await run.result(timeout_s=HOLD_S + 10) == [5]
    assert [each async for each in client.questions(holds=True)] == []


@simulated()
async def test_a_hold_is_listed_as_a_question_only_on_request(cluster, client):
    following = asyncio.ensure_future(anext(client.questions(follow=True)))
    _, info = await held(client, paying(5), paying(6))
    with pytest.raises(TimeoutError):
        await client.agent("b").ask("Approve?", id="later", timeout_s=0)
    assert (await following).id == "later"
    for options in ({}, {"limit": 1}):
        assert [each.id async for each in client.questions(**options)] == ["later"]
    assert [each.id async for each in client.questions(holds=True)] == [info.hold, "later"]


@simulated()
async def test_a_decision_during_a_replay_is_refused(cluster, client):
    run = await waiting(client, paying(5))
    code.body = seq(idles(10), paying(6))
    await client.agent("a").send("go on")
    async with client.worker(changing):
        await has_status(run, "running")
        with pytest.raises(tallystick.Conflict):
            await run.resolve("keep")
        await is_held(run)


@each_decision
@simulated()
async def test_a_decision_outlasts_a_kill_while_it_is_applied(cluster, client, monkeypatch, decision, payments):
    write = Notes._write

    async def hang_once(self, note):
        if note.kind == DECIDED and "hangs" not in happened:
            happened.append("hangs")
            await asyncio.Future()
        await write(self, note)

    run, _ = await held(client, does(pay, 7, "old"), does(pay, 7, "new"))
    await run.resolve(decision)
    monkeypatch.setattr(Notes, "_write", hang_once)
    async with killed_afterwards(cluster, changing):
        await has_happened("hangs")
    await result_of(client, run)
    assert len(world.keys) == payments


@tallystick.workflow
async def occupies(agent):
    async with agent.limit(ONE):
        await agent.sleep(100)


@each_decision
@simulated()
async def test_a_decision_outlasts_a_wait_for_a_permit(cluster, client, decision, payments):
    code.body = in_step(does(pay, "slow", "old"), limit=ONE)
    async with killed_afterwards(cluster, changing):
        run = await client.agent("a").start(changing)
        await has_happened("pay slow old")
    code.body, world.is_deployed = in_step(does(pay, "slow", "new"), limit=ONE), True
    await client.agent("a").send("go on")
    async with client.worker(changing, occupies):
        await is_held(run)
        await has_status(await client.agent("b").start(occupies), "waiting")
        await run.resolve(decision)
        await run.result(timeout_s=2 * HOLD_S)
    assert len(world.keys) == payments


@simulated()
async def test_a_message_that_came_in_time_wins_after_a_hold(cluster, client):
    def race(text):
        return in_race(reply=seq(does(pay, 7, text), receives), late=sleeps(40))

    run, _ = await held(client, race("old"), race("new"))
    await cluster.sleep(60)
    await run.resolve("keep")
    await client.agent("a").send("end")
    assert await result_of(client, run) == "reply"


@simulated()
async def test_a_question_with_an_own_id_ends_with_a_run_that_has_dropped_it(cluster, client):
    run = await waiting(client, asks("Sure?", id="sure"))
    code.body = nothing
    await run.cancel()
    async with client.worker(changing):
        hold = ""
        for _ in ("the new wait", "the missing question"):
            await run.resolve("repeat", hold=(hold := (await hold_of(run, hold)).hold))
        await has_status(run, "cancelled")
    assert [each async for each in client.questions(holds=True)] == []


@simulated()
async def test_so_does_one_that_a_finished_step_has_left_open(cluster, client):
    run = await waiting(client, in_step(cut_off(asks("Sure?", id="sure"))))
    await client.agent("a").send("go on")
    await result_of(client, run)
    assert [each async for each in client.questions(holds=True)] == []


@tallystick.workflow
async def lead(agent):
    await agent.results([await agent.client.agent(name).start(changing, id="m") for name in "ab"])


@simulated()
async def test_the_detail_of_a_lead_names_its_held_child(cluster, client):
    code.body, child = paying(5), client.agent("b").get_run("m")
    async with client.worker(lead, changing):
        run = await client.agent("lead").start(lead)
        await has_status(run, "waiting")
        await has_status(child, "waiting")
        waits = (await run.info()).detail
        code.body = paying(6)
        await client.agent("b").send("go on")
        await is_held(child)
        assert (await run.info()).detail == f"{waits}; run m of agent b is held"
        await child.resolve("keep")
        await child.result()
        assert "held" not in (await run.info()).detail


@simulated()
async def test_no_task_outlives_a_hold(cluster, client):
    tasks = []

    def in_tasks(amount):
        def body(agent):
            tasks[:] = [asyncio.ensure_future(each) for each in (agent.sleep(10), paying(amount)(agent))]
            return asyncio.gather(*tasks)

        return body

    await held(client, in_tasks(5), in_tasks(6))
    assert all(each.done() for each in tasks)
