"""Guardrails that are slow, or that a deploy changes while a run is open."""

import asyncio
from contextlib import suppress

import agents
import pytest

from tallystick.integrations.openai_agents import TallystickSessions, run_agent, run_agent_streamed
from tests.integrations.changed_checks import ChangedChecks
from tests.integrations.durable_scenario import SCRIPTS, world
from tests.integrations.loop_checks import PROGRAM, execute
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
                await asyncio.sleep(1.5)  # In simulated time, the model has replied by then.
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


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
@pytest.mark.parametrize("outcome", ["trips", "raises", "passes"])
@pytest.mark.parametrize("is_in_config", [False, True])
def test_tools_and_approvals_wait_for_a_slow_input_guardrail(run, outcome, is_in_config, monkeypatch):
    async def guard(*_):
        await asyncio.sleep(5)
        if outcome == "raises":
            raise ValueError("down")
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=outcome == "trips")

    async def body(_agent):
        guardrails = {"input_guardrails": [agents.InputGuardrail(guard)]}
        desk, config = (bot(), guardrails) if is_in_config else (bot().clone(**guardrails), {})
        with suppress(agents.AgentsException, ValueError):
            return (await run(desk, "go", run_config=config)).final_output

    monkeypatch.setitem(SCRIPTS, "go", [[("refund", 3), ("pay", 4)]])
    if outcome == "passes":
        assert (execute(body, [True]), sorted(world.bank.values())) == ("done: go", [-3, 4])
    else:
        assert (execute(body), world.bank, PROGRAM["warnings"]) == (None, {}, ())
        assert not any(":approval/" in each.name for each in PROGRAM["steps"])
