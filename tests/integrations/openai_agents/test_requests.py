"""A run records what the OpenAI Agents SDK sends to its model."""

import pytest
from agents import Agent, ModelSettings, Usage, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call

from tallystick.integrations.openai_agents import run_agent, run_agent_streamed
from tests.integrations.recorded_requests import RETRIES, check_requests, check_retry_from_reply, look_up, pay


@pytest.mark.slow
@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
def test_requests_are_recorded(run):
    replies = [[function_call("look_up", {"order": 7}, call_id="c")], [assistant_message("It is on its way.")]]
    bot = Agent(
        "bot",
        instructions="Be brief.",
        model=ScriptedModel(replies, default_usage=Usage(requests=1, input_tokens=9)),
        model_settings=ModelSettings(temperature=0.5, extra_headers={"X-Trace": "in a header"}),
        tools=[function_tool(look_up)],
        handoffs=[Agent("expert")],
    )

    async def body(_agent):
        await run(bot, "Where is it?")

    request = next(each.request for each in check_requests(body) if each.kind == "model")
    assert [each["name"] for each in request["tools"]] == ["look_up", "transfer_to_expert"]


@pytest.mark.slow
@RETRIES
def test_a_retry_from_a_reply_pays_nothing_twice_unasked(amounts, decision, approvals):
    async def is_large(_context, arguments, _call_id):
        return arguments["amount"] >= 50

    async def turn(_agent):
        return (await run_agent(bot, "Refund it.")).final_output

    first, second = ([function_call("pay", {"amount": each}, call_id=f"c{at}")] for at, each in enumerate(amounts))
    model = ScriptedModel([first, [assistant_message("bad")], second, [assistant_message("good")]])
    bot = Agent("bot", model=model, tools=[function_tool(pay, needs_approval=is_large)])
    check_retry_from_reply(turn, amounts, decision, approvals)
