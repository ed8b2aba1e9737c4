"""Turns that a deploy or a retry gives to another call."""

from contextlib import nullcontext

import pytest
from pydantic_ai import ModelRequest, Tool

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.durable_scenario import pay, world
from tests.integrations.loop_checks import PROGRAM, execute, held
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.shifted_turns import ShiftedTurns, check_skipped_item


class TestTurn(ShiftedTurns):
    stores_before_reply = False
    conversation = test_durable.TestScenario.conversation

    async def say(self, agent, text, key=None):
        async with (store := TallystickConversationStore(agent.client)).turn("ann") as conversation:
            result = await test_durable.bot().run(text, conversation=conversation, metadata={"tallystick_key": key})
            await store.save(result)
        return result.output

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_skipped", [True, False])
    @pytest.mark.parametrize("where", ["deps", "message_history", "tool"])
    def test_an_item_outside_the_prompt_does_not_get_a_skipped_turn(self, where, is_skipped):
        async def refund(_agent, item):
            async def customer() -> str:
                return item

            given = {"deps": item, "message_history": [ModelRequest.user_text_prompt(item)]}
            bot = test_durable.bot(customer) if where == "tool" else test_durable.bot()
            await bot.run("R", **({where: given[where]} if where in given else {}))

        check_skipped_item(refund, is_skipped=is_skipped)

    @pytest.mark.parametrize("key", [None, "turn"])
    def test_reworded_instructions_change_nothing(self, key):
        execute(lambda agent: self.say(agent, "R", key), [True], lambda: setattr(world, "prompt", "Be kind."))
        assert (len(world.bank), len(PROGRAM["warnings"])) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("is_step", [True, False])
def test_prepare_needs_a_step_to_hide_a_tool_after_its_call(is_step):
    async def has_paid():
        return bool(world.bank)

    async def until_paid(_ctx, tool):
        return None if await (tallystick.step(has_paid) if is_step else has_paid)() else tool

    with nullcontext() if is_step else held("missing_call"):
        execute(lambda _: test_durable.answer(test_durable.bot(Tool(pay, prepare=until_paid)), "both"))
    assert sorted(world.bank.values()) == [3, 4]
