"""Turns that a deploy or a retry gives to another call."""

from tallystick.integrations.openai_agents import TallystickSessions, run_agent
from tests.integrations.openai_agents import test_durable
from tests.integrations.shifted_turns import ShiftedTurns


class TestSession(ShiftedTurns):
    conversation = test_durable.TestScenario.conversation

    async def say(self, agent, text, key=None):
        session = TallystickSessions(agent.client).session("ann")
        return (await run_agent(test_durable.bot(), text, session=session, key=key)).final_output
