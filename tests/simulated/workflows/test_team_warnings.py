"""What a replay or a suspension makes unsafe for a team gives a warning that says what to do."""

from __future__ import annotations

import pytest

import tallystick
from tallystick.integrations._loops.loop import Loop
from tallystick.integrations._loops.options import ONE_ATTEMPT
from tallystick.runs import pitfalls
from tests.simulated.workflows.harness import simulated

pytestmark = pytest.mark.slow


async def hold_lease(agent, _folder):
    async with agent.client.agent("lock").lease():
        await agent.sleep(5)


async def hold_claim(agent, _folder):
    await agent.edit_context("plan", lambda plan: plan.board("tasks").add("t1"), key="t1")
    async with agent.client.context("plan") as plan, await plan.board("tasks").claim("t1"):
        await agent.sleep(5)


async def edit_open_context(agent, _folder):
    async with agent.client.context("plan") as plan:
        plan.counter("dollars").add(5)


async def read_open_context(agent, _folder):
    async with agent.client.context("plan") as plan:
        plan.to_json()


async def open_outbox(agent, folder):
    async with agent.outbox(f"{folder}/outbox"):
        pass


@tallystick.workflow
async def do(agent, what, in_step, folder):
    async def teamwork():
        await globals()[what](agent, folder)

    await (tallystick.step(teamwork) if in_step else teamwork)()


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("what", "in_step", "warning"),
    [
        ("hold_lease", False, "Hold the lease within one step"),
        ("hold_lease", True, ""),
        ("hold_claim", False, "Use agent.claim"),
        ("hold_claim", True, ""),
        ("edit_open_context", False, "Use agent.edit_context"),
        ("edit_open_context", True, ""),
        ("read_open_context", False, "Use agent.read_context"),
        ("open_outbox", True, "uses an outbox"),
    ],
)
@simulated(contexts=True)
async def test_only_unsafe_uses_give_a_warning(cluster, client, caplog, tmp_path, what, in_step, warning):
    pitfalls.warn_once.cache_clear()
    await client.agent("ann").run(do, what, in_step, str(tmp_path))
    said = " ".join(each.message for each in caplog.records if each.name == pitfalls.__name__)
    assert warning in said if warning else not said


@tallystick.workflow
async def edits_open_context_in_tool(agent):
    await Loop("bot", "bot").call("tool/note", 1, lambda: edit_open_context(agent, ""), ONE_ATTEMPT, is_tool=True)


@simulated(contexts=True)
async def test_a_tool_that_edits_an_open_context_gets_a_warning(cluster, client, caplog):
    pitfalls.warn_once.cache_clear()
    await client.agent("ann").run(edits_open_context_in_tool)
    assert "Use agent.edit_context" in caplog.text


@tallystick.workflow
async def writes_in_tool(agent, name, is_tool):
    async def write():
        await (agent.client.agent(name) if name else agent).append(tallystick.ops.increment("/count"))

    await Loop("bot", "bot").call("tool/count", 1, write, ONE_ATTEMPT, is_tool=is_tool)


@pytest.mark.parametrize(("name", "is_tool", "warns"), [("bob", True, True), ("bob", False, False), ("", True, False)])
@simulated()
async def test_a_tool_that_writes_to_another_agent_gets_a_warning(cluster, client, caplog, name, is_tool, warns):
    pitfalls.warn_once.cache_clear()
    await client.agent("ann").run(writes_in_tool, name, is_tool)
    assert ("write twice" in caplog.text) == warns


def set_up(plan):
    plan.board("tasks").add("t1", notes=[])
    plan.list("rows").append({"count": 1})


def add_again(plan):
    plan.board("tasks").remove("t1")
    plan.board("tasks").add("t1")


def lose_in_loop(plan):
    plan.counter("seen").add(1)
    for row in plan.list("rows"):
        row["count"] += 1


EDITS = {
    "adds again": (add_again, "TASK_CLAIMED"),
    "opens again": (lambda plan: plan.board("tasks").set("t1", status="open"), "TASK_CLAIMED"),
    "adds another": (lambda plan: plan.board("tasks").add("t2"), None),
    "changes a copy": (lose_in_loop, "INVALID_OPERATION"),
}


@tallystick.workflow
async def edits_after_task(agent, what):
    await agent.edit_context("plan", set_up)
    await (await agent.claim("plan", "tasks", "t1")).finish()
    before = await agent.read_context("plan")
    try:
        await agent.edit_context("plan", EDITS[what][0], key="later")
    except tallystick.Refused as error:
        assert await agent.read_context("plan") == before
        return error.reason.value
    return None


@pytest.mark.parametrize("what", EDITS)
@simulated(contexts=True)
async def test_an_edit_that_would_have_no_effect_is_refused(cluster, client, what):
    assert await client.agent("ann").run(edits_after_task, what) == EDITS[what][1]
