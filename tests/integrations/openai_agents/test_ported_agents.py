"""A deploy ports an agent between OpenAI's SDK and Pydantic AI, and keeps its name, while a run is open."""

import agents
import pytest

import tallystick
from tallystick.integrations.openai_agents import run_agent
from tests.integrations.deploys import is_held
from tests.integrations.openai_agents.test_durable import calling
from tests.simulated.workflows.harness import has_status, simulated

pydantic_ai = pytest.importorskip("pydantic_ai")
pytestmark = pytest.mark.slow


async def with_openai(tool):
    await run_agent(agents.Agent(name="bot", model=calling("pay"), tools=[agents.function_tool(tool)]), "Go.")


async def with_pydantic_ai(tool):
    from pydantic_ai.models.test import TestModel

    from tallystick.integrations.pydantic_ai import TallystickDurability

    await pydantic_ai.Agent(TestModel(), name="bot", tools=[tool], capabilities=[TallystickDurability()]).run("Go.")


@pytest.mark.parametrize(("old", "new"), [(with_openai, with_pydantic_ai), (with_pydantic_ai, with_openai)])
@simulated()
async def test_a_ported_agent_is_held_until_the_earlier_code_is_back(cluster, client, old, new):
    paid, deployed = [], old

    async def pay():
        paid.append(deployed)

    @tallystick.workflow(name="turn", strict=True)
    async def turn(agent):
        await deployed(pay)
        await agent.sleep(50)

    async with client.worker(turn):
        run = await client.agent("ann").start(turn)
        await has_status(run, "waiting")
        deployed = new
        (checked,) = await client.check_runs(turn)
        divergence = (await is_held(run)).divergence
        assert divergence.code == "new_error"
        assert "another framework" in str(divergence)
        assert "another framework" in checked.problem
    deployed = old
    async with client.worker(turn):
        await run.result(timeout_s=600)
    assert paid == [old]
