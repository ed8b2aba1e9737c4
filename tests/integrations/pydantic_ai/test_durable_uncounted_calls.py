"""The warning about subagents without an adapter."""

from tests.integrations.pydantic_ai import test_durable
from tests.integrations.uncounted_calls import UncountedCalls


class TestUncountedCalls(UncountedCalls):
    call_tool = test_durable.TestLoop().call_tool
