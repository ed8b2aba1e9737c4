"""What the next turn of a graph learns about the tool calls of one that has ended early."""

import pytest
from langchain_core.tools import StructuredTool, ToolException

from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import SCRIPTS, simulate
from tests.integrations.early_ends import FINISHES, RAISES, REJECTED, REJECTED_LATE, RUNS, UNANSWERED, EarlyEnds
from tests.integrations.langgraph import test_run_graph as graphs


class TestEarlyEnds(EarlyEnds):
    turn, tool_error = staticmethod(graphs.chat), ToolException
    conversation = graphs.TestOwnGraph.conversation
    not_begun = "may or may not"  # A tool may have had an effect before its interrupt.
    sends = True

    def warning(self, calls):
        if not self.sends:
            return "a graph's node stopped after it had asked for pay", calls
        return "an answer that wasn't yes", {REJECTED, REJECTED_LATE} & {*calls} if UNANSWERED in calls else []

    def _check(self, calls, told, warnings):
        of_repeats = [each for each in warnings if "will repeat that call" in each]
        assert len(of_repeats) == (not self.sends and UNANSWERED in calls)  # One node has paid and then waits.
        super()._check(calls, told, [each for each in warnings if each not in of_repeats])

    async def saved_turn(self, agent, text, pay, **options):
        tool = StructuredTool.from_function(coroutine=pay, handle_tool_error=True)
        graphs.deploy(graph := graphs.own_agent(tool, graphs.refund, sends=self.sends))
        await run_graph(agent, graph, {"messages": [("user", text)]}, **options)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("ending", ["cancel", "race"])
    @pytest.mark.parametrize("last", [RUNS, UNANSWERED])
    def test_results_that_are_lost_with_their_node_leave_a_warning(self, last, ending, monkeypatch):
        monkeypatch.setitem(SCRIPTS, "go", [[FINISHES, RAISES, last]])
        self.sends = False
        simulate(self._end_early, ending)
