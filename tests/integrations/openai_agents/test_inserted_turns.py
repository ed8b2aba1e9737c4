"""Turns that a deploy or a retry adds to a session whose later turns the run has already saved."""

from tallystick.integrations.openai_agents import TallystickSessions, run_agent
from tests.integrations.inserted_turns import InsertedTurns
from tests.integrations.openai_agents import test_durable


class TestSession(InsertedTurns):
    conversation = test_durable.TestScenario.conversation

    async def say(self, agent, text, key=None):
        await run_agent(test_durable.bot(), text, session=TallystickSessions(agent.client).session("ann"), key=key)
