"""What a replay or a suspension makes unsafe for a team gives a warning that says what to do."""

from __future__ import annotations

import pytest

import tallystick
from tests.simulated.workflows.harness import simulated

pytestmark = pytest.mark.slow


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
