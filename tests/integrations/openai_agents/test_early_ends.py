"""What the next turn learns about the tool calls of one that has ended early."""

from tests.integrations.early_ends import EarlyEnds
from tests.integrations.openai_agents import test_durable as durable


class TestEarlyEnds(EarlyEnds):
    turn = staticmethod(durable.turn)
    saved_turn, conversation = durable.TestScenario.saved_turn, durable.TestScenario.conversation
