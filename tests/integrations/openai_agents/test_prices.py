"""Cached tokens cost what the provider bills for them."""

import pytest
from agents import Agent
from agents.testing import ScriptedModel, assistant_message
from agents.usage import deserialize_usage

from tallystick.integrations.openai_agents import run_agent, run_agent_streamed
from tests.integrations.loop_checks import PROGRAM, execute


@pytest.mark.parametrize("run", [run_agent, run_agent_streamed])
def test_cached_tokens_have_their_own_price(run):
    usage = deserialize_usage({"requests": 1, "input_tokens": 9, "input_tokens_details": {"cached_tokens": 5}})
    bot = Agent("bot", model=ScriptedModel([[assistant_message("ok")]], default_usage=usage))

    async def body(_agent):
        await run(bot, "go", price={"input_tokens": 1e7, "output_tokens": 0, "cached_input_tokens": 1e6})

    execute(body)
    assert PROGRAM["usage"]["dollars"] == 45
