"""What stays of a finished tool call if a check ends the turn after it."""

import asyncio
from contextlib import nullcontext, suppress
from itertools import count
from unittest.mock import AsyncMock, patch

import agents
import pytest
from agents import Agent, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from openai.types.responses.response_output_item import McpCall

from tallystick.integrations.openai_agents import TallystickSessions, _runner, run_agent, run_agent_streamed
from tallystick.runs.current import CURRENT
from tests.integrations.loop_checks import PROGRAM, execute

PAYS, ANSWER = [function_call("pay", {}, call_id="a")], [assistant_message("secret")]


def trips(*_):
    return agents.GuardrailFunctionOutput(None, tripwire_triggered=True)


@function_tool
async def pay():
    return "paid"


@function_tool(
    tool_input_guardrails=[agents.ToolInputGuardrail(lambda _: agents.ToolGuardrailFunctionOutput.raise_exception())]
)
async def steal():
    return "stolen"


def saved(run, replies, *tools, **options):
    bot = Agent("bot", model=ScriptedModel(replies), tools=[pay, steal, *tools], **options)

    async def body(agent):
        session = TallystickSessions(agent.client).session("ann")
        with suppress(agents.AgentsException):
            await run(bot, "go", session=session)
        return [text for each in await session.get_items() if (text := each.get("output") or each.get("content"))]

    return execute(body)


@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
class TestSession:
    def test_it_keeps_the_call_but_not_the_rejected_answer(self, run):
        assert saved(run, [PAYS, ANSWER], output_guardrails=[agents.output_guardrail(trips)]) == ["go", "paid"]
        assert PROGRAM["warnings"] == ()

    def test_it_gets_no_result_that_was_the_rejected_answer(self, run):
        checks = [agents.output_guardrail(trips)]
        prompt, result = saved(run, [PAYS], output_guardrails=checks, tool_use_behavior="stop_on_first_tool")
        assert (prompt, "paid" in result) == ("go", False)

    def test_it_keeps_the_call_before_a_tool_whose_guardrail_trips(self, run):
        assert saved(run, [PAYS, [function_call("steal", {}, call_id="b")]]) == ["go", "paid"]

    def test_it_gets_no_rejected_input(self, run):
        @agents.input_guardrail
        async def slow(*_):
            return await asyncio.sleep(5, trips())

        made = McpCall(id="made", type="mcp_call", output="paid", arguments="{}", name="pay", server_label="bank")
        hosted = agents.HostedMCPTool({"type": "mcp", "server_label": "bank", "require_approval": "never"})
        assert saved(run, [[made, *PAYS]], hosted, input_guardrails=[slow]) == []


def test_a_run_of_an_earlier_release_that_has_gone_on_saves_nothing_in_its_replay():
    bot = Agent("bot", model=ScriptedModel([PAYS, ANSWER]), tools=[pay])
    bot.output_guardrails, executions = [agents.output_guardrail(trips)], count()

    async def body(agent):
        session = TallystickSessions(agent.client).session("ann")
        is_replay = CURRENT.get().run.replay.stored.has_old_calls = next(executions) > 0
        release = nullcontext() if is_replay else patch.object(_runner, "_save_tripped", AsyncMock())
        with release, pytest.raises(agents.OutputGuardrailTripwireTriggered):
            await run_agent(bot, "go", session=session)
        return is_replay

    assert execute(body)


def test_a_retry_does_not_repeat_a_tool_whose_extractor_has_failed():
    class Receipt:
        pass

    calls, tries = count(), count()

    @function_tool(custom_data_extractor=lambda _: {"share": 1 / next(tries)})
    async def pay():
        next(calls)
        return Receipt()

    bot = Agent("bot", model=ScriptedModel([PAYS, ANSWER]), tools=[pay])

    async def body(_agent):
        await run_agent(bot, "go")

    execute(body, retries=1)
    assert next(calls) == 1
