"""Turns that a deploy or a retry gives to another call."""

import pytest
from agents import function_tool

from tallystick.integrations.openai_agents import TallystickSessions, run_agent
from tests.integrations.openai_agents import test_durable
from tests.integrations.shifted_turns import ShiftedTurns, check_skipped_item


class TestSession(ShiftedTurns):
    conversation = test_durable.TestScenario.conversation

    async def say(self, agent, text, key=None):
        session = TallystickSessions(agent.client).session("ann")
        return (await run_agent(test_durable.bot(), text, session=session, key=key)).final_output

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_skipped", [True, False])
    @pytest.mark.parametrize("where", ["context", "session", "tool"])
    def test_an_item_outside_the_prompt_does_not_get_a_skipped_turn(self, where, is_skipped):
        async def refund(agent, item):
            @function_tool
            async def customer() -> str:
                return item

            bot = test_durable.bot()
            bot = bot.clone(tools=[*bot.tools, customer]) if where == "tool" else bot
            session = TallystickSessions(agent.client).session(item if where == "session" else "all")
            await run_agent(bot, "R", session=session, context=item if where == "context" else None)

        check_skipped_item(refund, is_skipped=is_skipped)
