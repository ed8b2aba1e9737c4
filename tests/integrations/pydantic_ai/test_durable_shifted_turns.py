"""Turns that a deploy or a retry gives to another call."""

from contextlib import nullcontext

import pytest
from pydantic_ai import ModelRequest, Tool

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.durable_scenario import pay, world
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.pydantic_ai import test_durable
from tests.integrations.shifted_turns import (
    LANGUAGES,
    ShiftedTurns,
    check_removed_turn,
    check_shared_key,
    check_skipped_item,
)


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
    @pytest.mark.parametrize("where", ["instructions", "message_history"])
    def test_an_item_outside_the_prompt_gets_a_skipped_turn_only_with_a_warning(self, where, is_skipped):
        async def refund(_agent, item):
            given = item if where == "instructions" else [ModelRequest.user_text_prompt(item)]
            await test_durable.bot().run("R", **{where: given})

        check_skipped_item(refund, is_skipped=is_skipped)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("old", "new"), LANGUAGES)
    def test_turns_with_one_key_that_differ_only_in_their_instructions_cannot_change_places(self, old, new):
        async def translate(_agent, language):
            await test_durable.bot().run("A", instructions=language, metadata={"tallystick_key": "text"})

        check_shared_key(translate, old, new)

    def test_a_turn_that_waits_for_a_permit_does_not_get_a_removed_one_with_its_key(self):
        check_removed_turn(
            lambda text, options: test_durable.bot(**options).run(text, metadata={"tallystick_key": "text"})
        )

    @pytest.mark.parametrize("key", [None, "turn"])
    def test_reworded_instructions_hold_no_run_and_a_key_avoids_the_warning(self, key):
        execute(lambda agent: self.say(agent, "R", key), [True], lambda: setattr(world, "prompt", "Be kind."))
        assert (len(world.bank), len(PROGRAM["warnings"])) == (1, 0 if key else 1)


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
