"""Streams of the real SDKs that end too early."""

import pytest
from pydantic_ai import Agent

from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tests.integrations.unfinished_streams import check_stream_is_repeated, check_turn_is_saved

pytestmark = pytest.mark.slow


def openai_model(url):
    pytest.importorskip("openai")
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    return OpenAIChatModel("m", provider=OpenAIProvider(base_url=f"{url}/v1", api_key="none"))


def responses_model(url):
    pytest.importorskip("openai")
    from pydantic_ai.models.openai import OpenAIResponsesModel
    from pydantic_ai.providers.openai import OpenAIProvider

    return OpenAIResponsesModel("m", provider=OpenAIProvider(base_url=f"{url}/v1", api_key="none"))


def anthropic_model(url):
    pytest.importorskip("anthropic")
    from pydantic_ai.models.anthropic import AnthropicModel
    from pydantic_ai.providers.anthropic import AnthropicProvider

    return AnthropicModel("m", provider=AnthropicProvider(base_url=url, api_key="none"))


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("make_model", [openai_model, responses_model, anthropic_model])
def test_a_fragment_is_not_taken_for_the_reply(tmp_path, make_model):
    def make_turn(url):
        bot = Agent(make_model(url), name="bot", capabilities=[TallystickDurability()])

        async def turn(_agent, prompt):
            return (await bot.run(prompt)).output

        return turn

    check_stream_is_repeated(tmp_path, make_turn)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("fault", ["empty", "short"])
def test_a_turn_is_saved_if_all_streams_after_its_tool_fail(tmp_path, fault):
    def make_turn(url, pay):
        durability = TallystickDurability(model_calls={"attempts": 2})
        bot = Agent(responses_model(url), name="bot", tools=[pay], capabilities=[durability])

        async def turn(agent, prompt):
            store = TallystickConversationStore(agent.client)
            async with store.turn(agent.name) as conversation:
                await store.save(result := await bot.run(prompt, conversation=conversation))
            return result.output

        return turn

    check_turn_is_saved(tmp_path, make_turn, fault)
