"""One of the tools that a model has called at once fails."""

import pytest

pytest.importorskip("langchain")

from langchain.agents import create_agent
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.graph import START, MessagesState, StateGraph

from tallystick.integrations.langgraph import run_graph
from tests.integrations.langgraph.test_run_graph_mishaps import Script, calling
from tests.integrations.parallel_errors import ParallelErrors
from tests.integrations.plain_tools import check_plain_steps, check_waiting_tools


class Ordering(Script):
    async def _agenerate(self, messages, stop=None, run_manager=None, **options):
        results = sorted(each.content for each in messages if isinstance(each, ToolMessage))
        reply = AIMessage(" ".join(results)) if results else calling("ship", "book")
        return ChatResult(generations=[ChatGeneration(message=reply)])


async def ordering(agent, ship, book):
    state = await run_graph(agent, create_agent(Ordering(replies=[]), [ship, book]), {"messages": [("user", "Go.")]})
    return state["messages"][-1].content


async def in_nodes(agent, ship, book):
    def node(tool):
        async def call(_state):
            return {"messages": [await tool()]}

        return call

    graph = StateGraph(MessagesState).add_node("ship", node(ship)).add_node("book", node(book))
    state = await run_graph(agent, graph.add_edge(START, "ship").add_edge(START, "book").compile(), {"messages": []})
    return " ".join(sorted(each.content for each in state["messages"]))


class TestParallelErrors(ParallelErrors):
    turn = staticmethod(ordering)

    def check_cleanup(self, has_cleaned_up, warning):
        assert has_cleaned_up != ("another cancel has stopped" in warning)

    @pytest.mark.long
    def test_the_first_error_of_two_nodes_ends_the_turn(self):
        self.turn = in_nodes
        self.test_the_first_of_two_errors_ends_the_turn()


@pytest.mark.slow
async def test_waiting_tools_do_not_use_up_their_pool(endpoints, namespace):
    await check_waiting_tools(endpoints, namespace, ordering)


@pytest.mark.slow
async def test_a_plain_step_in_a_tool_can_write(endpoints, namespace):
    await check_plain_steps(endpoints, namespace, ordering)
