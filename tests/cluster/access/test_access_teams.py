"""The calls of a team work with the rights that the manual names, and fail at once without them."""

from __future__ import annotations

import pytest

import tallystick
from tallystick.testing.wait import eventually
from tests.cluster.harness.access import AccessCluster, grant
from tests.wait import WITHIN_S

pytestmark = pytest.mark.slow


async def finish_task(agent):
    async with await agent.claim("plan", "tasks", "t1") as claim:
        await claim.finish()


CALLS = {
    "edit": lambda agent: agent.edit_context("plan", lambda plan: plan.counter("done").add(1)),
    "read": lambda agent: agent.read_context("plan"),
    "wait": lambda agent: agent.wait_for(agent.client.context("plan"), path="/done", equals=1, timeout_s=3600),
    "watch": lambda agent: agent.wait_for(agent.client.agent("boss"), path="/go", equals=None),
    "claim": finish_task,
}


@tallystick.workflow
async def tries_team_calls(agent, names):
    denied = []
    for name in names:
        try:
            await CALLS[name](agent)
        except tallystick.Denied:
            denied.append(name)
    return denied


async def test_each_call_needs_its_rights_and_no_others(tmp_path, monkeypatch):
    monkeypatch.setattr("tallystick.workflows.execution.WAITING_S", 0.05)
    async with AccessCluster(tmp_path, node_ids=("a",)) as cluster:
        namespace = (await cluster.begin()).namespace
        denied = {"member": [], "reader": ["edit", "watch", "claim"], "outsider": list(CALLS)}
        await cluster.set_rules(
            *(grant(who, ["read", "write"], namespace, agents=[f"{who}/*"]) for who in denied),
            grant("member", ["read", "write"], namespace, agents=["claims/*"], contexts=["plan"]),
            grant("member", "read", namespace, agents=["boss"]),
            grant("reader", "read", namespace, contexts=["plan"]),
        )
        async with cluster.connect_as("reader") as reader, reader.worker(tries_team_calls, prefix="reader/"):
            waiter = await reader.agent("reader/waiter").start(tries_team_calls, ["wait"])

            async def is_suspended():
                return await waiter.status() == "waiting"

            await eventually(is_suspended, within_s=WITHIN_S, what="the run waits")
            for who, expected in denied.items():
                async with cluster.connect_as(who) as client, client.worker(tries_team_calls, prefix=f"{who}/"):
                    run = await client.agent(f"{who}/ann").start(tries_team_calls, list(CALLS))
                    assert await run.result(timeout_s=WITHIN_S) == expected
            assert await waiter.result(timeout_s=WITHIN_S) == []
