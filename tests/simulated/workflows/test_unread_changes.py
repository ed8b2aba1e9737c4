"""A run reads a context, someone else changes it, and the run then makes an edit."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tests.simulated.workflows.harness import has_status, simulated
from tests.simulated.workflows.held_runs import begun_by_earlier_release, deploy, refused_by

pytestmark = pytest.mark.slow


def set_key(plan, text):
    plan.map("doc")["summary"] = text


def set_field(plan, text):
    plan.board("tasks").set("t1", status=text)


def extend_field(plan, text):
    plan.board("tasks").set("t1", note=plan.board("tasks").get("t1", {}).get("note", "") + text)


def set_own_key(plan, text):
    plan.map("doc")[text] = text


def set_register(plan, text):
    plan.register("goal").set(text)


def reset_register(plan, text):
    if text == "done":
        plan.register("goal").clear()
    else:
        set_register(plan, text)


def set_text(plan, text):
    plan.text("draft").set(text)


def refill_list(plan, text):
    plan.list("steps").clear()
    plan.list("steps").append(text)


def append_to_list(plan, text):
    plan.list("steps").append(text)


def extend_key(plan, text):
    plan.map("doc")["summary"] = plan.map("doc").get("summary", "") + text


def extend_text(plan, text):
    plan.text("draft").set(str(plan.text("draft")) + text)


@tallystick.workflow
async def write(agent, how, text):
    await agent.edit_context("plan", lambda plan: globals()[how](plan, text), key=text)


@tallystick.workflow
async def revise(agent, how, *, waits_for_value=False):
    await agent.read_context("plan")
    await agent.edit_context("plan", lambda plan: globals()[how](plan, "working"), key="begin")
    await agent.sleep(100)
    if waits_for_value:
        await agent.wait_for(agent.client.context("plan"), path="/doc/summary", equals="other")
    await agent.edit_context("plan", lambda plan: globals()[how](plan, "done"), key="end")


async def is_refused(client, how, *, has_other_writer=True, other="other", **options):
    async with client.worker(revise):
        await client.agent("lead").run(write, how.__name__, "first")
        run = await client.agent("ann").start(revise, how.__name__, **options)
        await has_status(run, "waiting")
        if has_other_writer:
            await client.agent("bob").run(write, how.__name__, other)
        (ended,) = await asyncio.gather(run.result(), return_exceptions=True)
    assert ended is None or ended.reason is tallystick.Reason.MERGE_CONFLICT
    assert ("done" in str(await client.stored_context("plan").to_json())) <= (ended is None or other == "done")
    return ended is not None


@pytest.mark.parametrize("has_other_writer", [True, False])
@pytest.mark.parametrize("how", [set_key, set_field, set_register, reset_register, set_text, refill_list])
@simulated(contexts=True)
async def test_replacing_the_change_of_another_is_refused(cluster, client, how, has_other_writer):
    assert await is_refused(client, how, has_other_writer=has_other_writer) == has_other_writer


@pytest.mark.parametrize("how", [set_key, set_field, set_register, refill_list])
@simulated(contexts=True)
async def test_replacing_it_by_an_equal_value_is_refused_too(cluster, client, how):
    assert await is_refused(client, how, other="done")


@pytest.mark.parametrize("how", [set_own_key, append_to_list, extend_key, extend_field, extend_text])
@simulated(contexts=True)
async def test_an_edit_that_keeps_that_change_is_made(cluster, client, how):
    assert not await is_refused(client, how)


@simulated(contexts=True)
async def test_a_run_may_replace_the_value_that_it_has_waited_for(cluster, client):
    assert not await is_refused(client, set_key, waits_for_value=True)


@tallystick.workflow
async def rewrite(agent):
    await agent.edit_context("plan", lambda plan: plan.list("steps").append("a"), key="first")
    await agent.edit_context("plan", lambda plan: plan.text("draft").set("Ship teh parcel.\n"), key="draft")
    new = (await agent.read_context("plan"))["draft"].replace("teh", "the")
    await agent.edit_context("plan", lambda plan: plan.list("steps").append("b"), key="second")
    await agent.receive()
    await agent.edit_context("plan", lambda plan: plan.list("steps").clear(), key="clear")
    await agent.edit_context("plan", lambda plan: plan.text("draft").set(new), key="rewrite")
    return await agent.read_context("plan")


@simulated(contexts=True)
async def test_a_rewrite_keeps_what_another_has_added_and_own_edits_count_as_seen(cluster, client):
    async with client.worker(rewrite):
        await has_status(run := await client.agent("ann").start(rewrite), "waiting")
        async with client.context("plan") as plan:
            plan.text("draft").append("To Rome.\n")
        await client.agent("ann").send("go on")
        assert await run.result() == {"draft": "Ship the parcel.\nTo Rome.\n", "steps": []}


def change_a_copy(plan):
    plan.map("doc")["tags"] = []
    plan.map("doc")["tags"].append("late")


@simulated(contexts=True)
async def test_a_refusal_in_the_function_holds_a_run_of_an_earlier_release(cluster, client, monkeypatch):
    run = await begun_by_earlier_release(client, monkeypatch)

    async def body(agent):
        await refused_by(lambda: agent.edit_context("plan", change_a_copy))(agent)

    (info,) = await deploy(client, body, run)
    assert info.divergence.code == "refused"
    assert await client.stored_context("plan").to_json() == {}
