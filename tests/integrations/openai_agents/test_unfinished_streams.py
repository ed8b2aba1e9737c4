"""Streams of the real SDK that end too early."""

import openai
import pytest
from agents import Agent, ModelSettings, OpenAIChatCompletionsModel, OpenAIResponsesModel

from tallystick.integrations.openai_agents import run_agent_streamed
from tests.integrations.unfinished_streams import check_stream_is_repeated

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
