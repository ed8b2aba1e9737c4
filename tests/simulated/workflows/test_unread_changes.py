"""A run reads a context, someone else changes it, and the run then makes an edit."""

from __future__ import annotations

import asyncio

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


def add_to_key(plan, _name):
    plan.map("doc")["total"] = plan.map("doc").get("total", 0) + 1


def add_to_own_key(plan, name):
    plan.map("doc")[name] = plan.map("doc").get(name, 0) + 1


def add_to_register(plan, _name):
    plan.register("total").set((plan.register("total").value or 0) + 1)


def add_next_task(plan, _name):
    plan.board("tasks").add(f"t{len(plan.board('tasks'))}")


def add_own_task(plan, name):
    plan.board("tasks").add(f"{name}{len(plan.board('tasks'))}")


@tallystick.workflow
async def count(agent, how):
    name = agent.name
    for number in range(5):
        await agent.edit_context("plan", lambda plan: globals()[how](plan, name), key=str(number))


@tallystick.workflow
async def total(agent):
    content = await agent.read_context("plan")
    return content.get("total") or len(content.get("tasks", ())) or sum(content["doc"].values())


@pytest.mark.parametrize(
    ("how", "is_lost"),
    [
        (add_to_key, True),
        (add_to_register, True),
        (add_next_task, True),
        (add_to_own_key, False),
        (add_own_task, False),
    ],
)
@simulated(nodes=3, contexts=True)
async def test_edits_on_two_workers_warn_if_they_lose_an_addition(cluster, client, how, is_lost):
    await client.agent("lead").run(write, "append_to_list", "first")
    async with cluster.connect() as other:
        await asyncio.gather(*(agent.run(count, how.__name__) for agent in (client.agent("a"), other.agent("b"))))
    runs = [client.agent(run.agent).get_run(run.id) async for run in client.runs()]
    warnings = {each for run in runs for each in (await run.info()).warnings}
    assert ["while someone else changed it" in each for each in warnings] == [True] * is_lost
    assert (await client.agent("lead").run(total) < 10) == is_lost
