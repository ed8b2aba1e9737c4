"""A run reads a context, someone else changes it, and the run then makes an edit."""

from __future__ import annotations

import pytest

import tallystick
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow


def set_key(plan, text):
    plan.map("doc")["summary"] = text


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


@tallystick.workflow(strict=True)
async def write(agent, how, text):
    await agent.edit_context("plan", lambda plan: globals()[how](plan, text), key=text)


@tallystick.workflow(strict=True)
async def revise(agent, how, *, waits_for_value=False):
    await agent.read_context("plan")
    await agent.edit_context("plan", lambda plan: globals()[how](plan, "working"), key="begin")
    await agent.sleep(100)
    if waits_for_value:
        await agent.wait_for(agent.client.context("plan"), path="/doc/summary", equals="other")
    await agent.edit_context("plan", lambda plan: globals()[how](plan, "done"), key="end")


async def warnings_of(client, how, *, has_other_writer=True, **options):
    async with client.worker(revise):
        await client.agent("lead").run(write, how.__name__, "first")
        run = await client.agent("ann").start(revise, how.__name__, **options)
        await has_status(run, "waiting")
        if has_other_writer:
            await client.agent("bob").run(write, how.__name__, "other")
        await run.result()
    return ["had changed since the run read" in each for each in (await run.info()).warnings]


@pytest.mark.parametrize("has_other_writer", [True, False])
@pytest.mark.parametrize("how", [set_key, set_register, reset_register, set_text, refill_list])
@simulated(contexts=True)
async def test_replacing_the_change_of_another_gives_a_warning(cluster, client, how, has_other_writer):
    assert await warnings_of(client, how, has_other_writer=has_other_writer) == [True] * has_other_writer


@pytest.mark.parametrize("how", [set_own_key, append_to_list, extend_key, extend_text])
@simulated(contexts=True)
async def test_an_edit_that_keeps_that_change_gives_none(cluster, client, how):
    assert await warnings_of(client, how) == []


@simulated(contexts=True)
async def test_a_run_may_replace_the_value_that_it_has_waited_for(cluster, client):
    assert await warnings_of(client, set_key, waits_for_value=True) == []
