"""One of the tools that a model has called at once fails."""

import pytest

pytest.importorskip("langchain")

from langchain.agents import create_agent
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.graph import START, MessagesState, StateGraph

from tallystick.integrations.langgraph import run_graph
from tests.integrations.langgraph.test_run_graph_mishaps import Script, calling
from tests.integrations.late_results import (
    check_cancel_beside_error,
    check_cleanup_beside_error,
    check_first_error_wins,
    check_slow_tool_beside_error,
)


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


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("turn", [ordering, in_nodes])
def test_the_first_of_two_errors_ends_the_turn(turn):
    check_first_error_wins(turn)


@pytest.mark.long
@pytest.mark.parametrize("is_killed_first", [True, False])
def test_a_cancel_reaches_a_turn_whose_error_waits_for_another_tool(is_killed_first):
    check_cancel_beside_error(ordering, is_killed_first=is_killed_first)


@pytest.mark.long
def test_a_tool_that_outlasts_that_wait_leaves_a_warning():
    check_slow_tool_beside_error(ordering)


@pytest.mark.long
def test_a_cleanup_that_langgraph_cancels_again_leaves_a_warning():
    has_cleaned_up, warning = check_cleanup_beside_error(ordering)
    assert has_cleaned_up != ("another cancel has stopped" in warning)
