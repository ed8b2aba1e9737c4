"""Streams of the real SDK that end too early."""

import openai
import pytest
from agents import Agent, ModelSettings, OpenAIChatCompletionsModel, OpenAIResponsesModel, function_tool

from tallystick.integrations.openai_agents import TallystickSessions, run_agent, run_agent_streamed
from tests.integrations.unfinished_streams import (
    check_cut_call_is_not_made,
    check_stream_is_repeated,
    check_turn_is_saved,
)

pytestmark = pytest.mark.slow


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("model_class", [OpenAIChatCompletionsModel, OpenAIResponsesModel])
def test_a_fragment_is_not_taken_for_the_reply(tmp_path, model_class):
    def make_turn(url):
        model = model_class("m", openai.AsyncOpenAI(base_url=f"{url}/v1", api_key="none"))
        bot = Agent(name="bot", model=model, model_settings=ModelSettings(include_usage=True))

        async def turn(_agent, prompt):
            return (await run_agent_streamed(bot, prompt)).final_output

        return turn

    check_stream_is_repeated(tmp_path, make_turn, short=["short"])


def bot_with(url, tool):
    model = OpenAIResponsesModel("m", openai.AsyncOpenAI(base_url=url, api_key="none"))
    return Agent(name="bot", model=model, tools=[function_tool(tool)])


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("fault", ["failed", "overloaded", "short", "empty"])
def test_a_turn_is_saved_if_all_streams_after_its_tool_fail(tmp_path, fault):
    def make_turn(url, pay):
        async def turn(agent, prompt):
            session = TallystickSessions(agent.client).session(agent.name)
            return (await run_agent_streamed(bot, prompt, session=session, model_calls={"attempts": 2})).final_output

        bot = bot_with(url, pay)
        return turn

    check_turn_is_saved(tmp_path, make_turn, fault)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
def test_a_reply_at_the_token_limit_is_paid_once_and_is_counted_or_reported(tmp_path, run):
    def make_turn(url, mail):
        return lambda _agent, prompt: run(bot_with(url, mail), prompt)

    info = check_cut_call_is_not_made(tmp_path, make_turn, "response.incomplete")
    if run is run_agent:
        assert ["the budget hasn't counted it" in each for each in info.warnings] == [True]
    else:
        assert (info.usage["output_tokens"], info.warnings) == (2, ())
