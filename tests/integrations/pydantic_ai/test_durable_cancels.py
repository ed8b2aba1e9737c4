"""Cancelled turns. Without a stream, Pydantic AI runs tools in other tasks, which get the cancel after its hooks."""

from functools import partial

import pytest

import tallystick
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.late_results import check_late_result
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.subagent_limits import ONE
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow
turn = partial(test_durable.TestScenario().saved_turn, stream=False)
conversation = test_durable.TestScenario().conversation


async def test_a_blocking_tool_keeps_its_result(endpoints, namespace):
    await check_late_result(endpoints, namespace, lambda agent, pay: turn(agent, "fail", pay), conversation)


def test_a_wait_for_a_permit_is_not_taken_for_an_error():
    @tallystick.workflow
    async def holding(agent):
        async with agent.limit(ONE):
            await agent.receive()

    async def scenario(_cluster, client):
        async with client.worker(replayed, holding):
            await has_status(await client.agent("bob").start(holding), "waiting")
            await has_status(run := await client.agent("ann").start(replayed), "waiting")
        await run.cancel()
        checks = await client.check_runs(replayed, holding)
        async with client.worker(replayed):
            await has_status(run, "cancelled")
        assert not (await run.info()).warnings
        assert [each.is_safe for each in checks] == [True, True]

    PROGRAM["body"] = lambda agent: turn(agent, "fail", tool_calls={"limit": ONE})
    simulate(scenario)


def test_an_approved_call_is_not_made_while_another_waits_for_its_approval(monkeypatch):
    async def scenario(cluster, client):
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), "waiting")
            first, _ = [each async for each in client.questions()]
            await client.answer(first.id, value=True, agent="ann")
            await cluster.sleep(30)
        await run.cancel()
        async with client.worker(replayed):
            await has_status(run, "cancelled")
        assert ["not been made" in each.text for each in (await conversation(client, "ann"))[-2:]] == [True, True]
        assert not world.bank

    monkeypatch.setitem(SCRIPTS, "go", [[("refund", 5), ("refund", 6)]])
    PROGRAM["body"] = lambda agent: turn(agent, "go")
    simulate(scenario)
