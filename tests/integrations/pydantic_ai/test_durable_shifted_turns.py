"""Turns that a deploy or a retry gives to another call."""

from contextlib import nullcontext

import pytest
from pydantic_ai import Tool

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.durable_scenario import pay, world
from tests.integrations.loop_checks import execute
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.shifted_turns import ShiftedTurns


class TestTurn(ShiftedTurns):
    stores_before_reply = False
    conversation = test_durable.TestScenario.conversation

    async def say(self, agent, text, key=None):
        async with (store := TallystickConversationStore(agent.client)).turn("ann") as conversation:
            result = await test_durable.bot().run(text, conversation=conversation, metadata={"tallystick_key": key})
            await store.save(result)
        return result.output


@pytest.mark.slow
@pytest.mark.parametrize("is_step", [True, False])
def test_prepare_needs_a_step_to_hide_a_tool_after_its_call(is_step):
    async def has_paid():
        return bool(world.bank)

    async def until_paid(_ctx, tool):
        return None if await (tallystick.step(has_paid) if is_step else has_paid)() else tool

    with nullcontext() if is_step else pytest.raises(tallystick.Invalid, match="depends on in a step"):
        execute(lambda _: test_durable.answer(test_durable.bot(Tool(pay, prepare=until_paid)), "both"))
    assert sorted(world.bank.values()) == [3, 4]
