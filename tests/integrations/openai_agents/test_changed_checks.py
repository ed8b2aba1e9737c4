"""A deploy changes a guardrail while a run is open."""

import asyncio

import agents
import pytest

from tallystick.integrations.openai_agents import TallystickSessions, run_agent_streamed
from tests.integrations.changed_checks import ChangedChecks
from tests.integrations.openai_agents import test_durable
from tests.integrations.openai_agents.test_durable import answer, bot

pytestmark = pytest.mark.slow


class TestGuardrails(ChangedChecks):
    conversation = test_durable.TestScenario.conversation

    @pytest.fixture(params=["output", "input", "tool output"])
    def check(self, request):
        return request.param

    async def turn(self, agent, check, *, rejects):
        async def guard(*_):
            if check == "own error" and rejects:
                raise ValueError("no")
            if check == "input":
                await asyncio.sleep(1.5)  # In simulated time, the first tool is then at work.
            return agents.GuardrailFunctionOutput(None, tripwire_triggered=rejects)

        def guard_tool(_data):
            verdicts = agents.ToolGuardrailFunctionOutput
            return verdicts.raise_exception() if rejects else verdicts.allow()

        desk = bot()
        if check == "tool output":
            desk.tools[0].tool_output_guardrails = [agents.ToolOutputGuardrail(guard_tool)]
        elif check == "input":
            desk.input_guardrails = [agents.InputGuardrail(guard)]
        else:
            desk.output_guardrails = [agents.OutputGuardrail(guard)]
        return await answer(desk, "twice", session=TallystickSessions(agent.client).session("ann"))

    async def checked_turn(self, verdict):
        async def guard(*_):
            return agents.GuardrailFunctionOutput(None, tripwire_triggered=await verdict())

        await run_agent_streamed(bot().clone(output_guardrails=[agents.OutputGuardrail(guard)]), "hi")
