"""A tool calls a step and raises `ApprovalRequired`, and a deploy changes that step's prompt before the yes."""

import pytest
from pydantic_ai import Agent, ApprovalRequired, RunContext

import tallystick
from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.durable_scenario import simulate
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow

PROMPTS = []


@tallystick.step
async def propose(prompt):
    return len(prompt)


async def refund(ctx: RunContext) -> int:
    amount = await propose(PROMPTS[-1])
    if not ctx.tool_call_approved:
        raise ApprovalRequired(metadata={"amount": amount})
    return amount


@tallystick.workflow(strict=True)
async def refunds(_agent):
    return (await Agent("test", name="bot", tools=[refund], capabilities=[TallystickDurability()]).run("go")).output


@pytest.mark.parametrize(("prompt", "warnings"), [("old", 0), ("a new one", 1)])
def test_the_check_lists_the_tool_and_the_run_warns_of_its_changed_step(prompt, warnings):
    async def scenario(_cluster, client):
        PROMPTS[:] = ["old"]
        async with client.worker(refunds):
            await has_status(run := await client.agent("ann").start(refunds), "waiting")
            PROMPTS.append(prompt)
            [check] = await client.check_runs(refunds)
            assert [each.partition(":")[0] for each in check.unchecked] == ["tool/refund"]
            [question] = [each async for each in client.questions()]
            await client.answer(question, value=True)
            await run.result(timeout_s=60)
        assert ["other arguments than before" in each for each in (await run.info()).warnings] == [True] * warnings

    simulate(scenario)
