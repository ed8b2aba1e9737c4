"""Subagents without an adapter."""

from contextlib import nullcontext

import pytest
from pydantic_ai import Agent, capture_run_messages
from pydantic_ai.capabilities import ProcessHistory

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore, TallystickDurability
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.uncounted_calls import BUDGET, UncountedCalls, ask_pydantic_ai, warnings_of


class TestUncountedCalls(UncountedCalls):
    call_tool = test_durable.TestLoop().call_tool


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_durable", [True, False])
@pytest.mark.parametrize("is_validator", [True, False])
def test_an_agent_in_a_hook_or_validator_needs_its_adapter_too(is_validator, is_durable):
    async def consult(value):
        await ask_pydantic_ai(is_durable=is_durable)
        return value

    hooks = [] if is_validator else [ProcessHistory(consult)]
    bot = Agent("test", name="bot", capabilities=[*hooks, TallystickDurability(price=lambda *_: 1)])
    if is_validator:
        bot.output_validator(consult)

    async def body():
        with capture_run_messages() as messages:
            await bot.run("hi")
        assert [each.kind for each in messages] == ["request", "response"]

    with nullcontext() if is_durable else pytest.raises(tallystick.Invalid, match="UNCOUNTED_USAGE"):
        assert not warnings_of(body, BUDGET)


@pytest.mark.slow
def test_a_turn_of_a_conversation_needs_the_adapter_even_after_a_durable_agent():
    async def body():
        await ask_pydantic_ai(is_durable=True)
        async with TallystickConversationStore(tallystick.current_run().agent.client).turn("chat"):
            await ask_pydantic_ai()

    assert ["TallystickDurability" in each for each in warnings_of(body, {})] == [True]
