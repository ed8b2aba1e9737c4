"""What the next turn learns about the tool calls of one that has ended early."""

from pydantic_ai import ModelRetry

from tests.integrations.early_ends import EarlyEnds
from tests.integrations.pydantic_ai import test_durable as durable


class TestEarlyEnds(EarlyEnds):
    turn = staticmethod(durable.turn)
    saved_turn, conversation = durable.TestScenario.saved_turn, durable.TestScenario.conversation
    tool_error = ModelRetry
