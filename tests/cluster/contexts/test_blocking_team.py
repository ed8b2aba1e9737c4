"""The calls of a team in the blocking client, under the test kit's clock, which must not skip past a wake-up."""

from functools import partial

import pytest

import tallystick
import tallystick.testing


@tallystick.workflow
def blocking_member(agent):
    agent.claim("plan", "tasks", "t1").release()
    with agent.claim("plan", "tasks", "t1") as claim:
        agent.sleep(600)
        claim.finish()
    agent.edit_context("plan", lambda plan: plan.board("tasks").set("t1", status="done"))


@tallystick.workflow
def blocking_lead(agent):
    agent.edit_context("plan", lambda plan: plan.board("tasks").add("t1"))
    agent.client.agent("member").start(blocking_member)
    wait = partial(agent.wait_for, agent.client.context("plan"), path="/tasks/t1/status", differs_from="open")
    winner = agent.first(value=wait, timer=partial(agent.sleep, 3600))
    with pytest.raises(tallystick.Conflict, match="finished"):
        agent.claim("plan", "tasks", "t1")
    return [*winner, wait()]


@pytest.mark.slow
def test_a_blocking_team_claims_and_waits():
    assert tallystick.testing.run(blocking_lead) == ["value", "done", "done"]
