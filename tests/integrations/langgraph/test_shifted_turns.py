"""Turns that a deploy or a retry gives to another call."""

import pytest
from langgraph.graph import START, MessagesState, StateGraph

from tallystick.integrations.langgraph import run_graph
from tests.integrations.deploys import code, is_held
from tests.integrations.durable_scenario import pay
from tests.integrations.langgraph import test_run_graph
from tests.integrations.langgraph.test_run_graph_deploys import idle
from tests.integrations.shifted_turns import ShiftedTurns, check_skipped_item, deploy_during, paid, with_worker


class TestGraph(ShiftedTurns):
    conversation = test_run_graph.TestOwnGraph.conversation

    async def say(self, agent, text, key=None):
        test_run_graph.deploy(graph := test_run_graph.own_agent(pay, test_run_graph.refund))
        config = {"configurable": {"thread_id": agent.name if key is None else f"{agent.name}/{key}"}}
        return (await run_graph(agent, graph, {"messages": [("user", text)]}, config, key=key))["messages"][-1].text

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_skipped", [True, False])
    @pytest.mark.parametrize("where", ["thread_id", "customer"])
    def test_an_item_outside_the_prompt_does_not_get_a_skipped_turn(self, where, is_skipped):
        async def refund(agent, item):
            test_run_graph.deploy(graph := test_run_graph.own_agent(pay, test_run_graph.refund))
            await run_graph(
                agent, graph, {"messages": [("user", "R")]}, {"configurable": {"thread_id": "ann", where: item}}
            )

        check_skipped_item(refund, is_skipped=is_skipped)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("difference", ["nodes", "tools"])
    def test_an_unnamed_graph_does_not_get_the_turn_of_an_unlike_one(self, difference):
        def graph(name):
            if difference == "tools":
                return test_run_graph.own_agent(pay if name == "old" else test_run_graph.refund)
            return StateGraph(MessagesState).add_node(name, idle).add_edge(START, name).compile()

        async def body(agent):
            await run_graph(agent, graph(code.prompt), {"messages": [("user", "A")]}, key="text")
            await agent.receive()

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            assert (await is_held(run)).divergence.code == "other_graph"
            await run.resolve("keep")
            await run.result(timeout_s=120)
            assert paid() == "A" * (difference == "tools")

        with_worker(scenario)

    def test_an_unnamed_graph_does_not_get_a_turn_from_before_the_last_wait(self):
        async def body(agent):
            if code.prompt == "old":
                await self.say(agent, "A")
            await agent.receive()
            await self.say(agent, "A")

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            assert (await is_held(run)).divergence.code == "missing_call"

        with_worker(scenario)
