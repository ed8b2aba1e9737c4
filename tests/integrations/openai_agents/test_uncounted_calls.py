"""The warning about subagents without an adapter."""

from tests.integrations.openai_agents import test_durable
from tests.integrations.uncounted_calls import UncountedCalls


class TestUncountedCalls(UncountedCalls):
    framework = "agents"
    call_tool = test_durable.TestLoop().call_tool
