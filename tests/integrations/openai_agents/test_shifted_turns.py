"""Turns that a deploy or a retry gives to another call."""

import pytest

from tallystick.integrations.openai_agents import TallystickSessions, run_agent
from tests.integrations.openai_agents import test_durable
from tests.integrations.shifted_turns import (
    LANGUAGES,
    ShiftedTurns,
    check_removed_turn,
    check_shared_key,
    check_skipped_item,
)


class TestSession(ShiftedTurns):
    conversation = test_durable.TestScenario.conversation

    async def say(self, agent, text, key=None):
        session = TallystickSessions(agent.client).session("ann")
        return (await run_agent(test_durable.bot(), text, session=session, key=key)).final_output

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_skipped", [True, False])
    @pytest.mark.parametrize("where", ["text", "function", "session"])
    def test_an_item_outside_the_prompt_gets_a_skipped_turn_only_with_a_warning(self, where, is_skipped):
        async def refund(agent, item):
            bot = test_durable.bot().clone(instructions={"text": item, "function": lambda _ctx, _bot: item}.get(where))
            session = TallystickSessions(agent.client).session(item if where == "session" else "all")
            await run_agent(bot, "R", session=session)

        check_skipped_item(refund, is_skipped=is_skipped)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("old", "new"), LANGUAGES)
    def test_turns_with_one_key_that_differ_only_in_their_instructions_cannot_change_places(self, old, new):
        async def translate(_agent, language):
            await run_agent(test_durable.bot().clone(instructions=language), "A", key="text")

        check_shared_key(translate, old, new)

    def test_a_turn_that_waits_for_a_permit_does_not_get_a_removed_one_with_its_key(self):
        check_removed_turn(lambda text, options: run_agent(test_durable.bot(), text, key="text", **options))
