"""Streams of the real SDKs that end too early."""

import pytest
from pydantic_ai import Agent

from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.unfinished_streams import check_stream_is_repeated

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
