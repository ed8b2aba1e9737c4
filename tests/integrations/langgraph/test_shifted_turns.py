"""Turns that a deploy or a retry gives to another call."""

from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import pay
from tests.integrations.langgraph import test_run_graph
from tests.integrations.shifted_turns import ShiftedTurns


class TestGraph(ShiftedTurns):
    conversation = test_run_graph.TestOwnGraph.conversation

    async def say(self, agent, text, key=None):
        test_run_graph.deploy(graph := test_run_graph.own_agent(pay, test_run_graph.refund))
        return (await run_graph(agent, graph, {"messages": [("user", text)]}, key=key))["messages"][-1].text
