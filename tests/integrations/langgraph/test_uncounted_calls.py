"""The warning about subagents without an adapter."""

from tests.integrations.langgraph import test_run_graph_limits
from tests.integrations.uncounted_calls import UncountedCalls


class TestUncountedCalls(UncountedCalls):
    framework = "langgraph"
    call_tool = test_run_graph_limits.TestSubagents().call_tool
