"""A question of the program may look like a framework's approval, by which policies choose who may answer."""

import pytest

import tallystick
from tests.simulated.workflows.harness import has_status, simulated

pytestmark = pytest.mark.slow

REFUND = {"tool": "refund", "arguments": {}}


@tallystick.workflow
async def asking_manager(agent, value):
    return await agent.ask(value)


@pytest.mark.parametrize(
    "value", [REFUND, {"type": "tool_approval", "name": "refund"}, {"action_requests": [{"name": "refund"}]}]
)
@simulated()
async def test_it_names_no_tools_and_takes_its_answer(cluster, client, value):
    async with client.worker(asking_manager):
        await has_status(run := await client.agent("ann").start(asking_manager, value), "waiting")
        [question] = [each async for each in client.questions()]
        assert (question.value, question.tools) == (value, None)
        await client.answer(question, value=True)
        assert await run.result() is True
