"""Streams of the real SDKs that end too early."""

import pytest
from langgraph.graph import MessagesState, StateGraph

from tallystick.integrations.langgraph import run_graph
from tests.integrations.unfinished_streams import check_stream_is_repeated

pytestmark = pytest.mark.slow


def openai_model(url):
    return pytest.importorskip("langchain_openai").ChatOpenAI(model="m", base_url=f"{url}/v1", api_key="none")


def anthropic_model(url):
    return pytest.importorskip("langchain_anthropic").ChatAnthropic(model="m", base_url=url, api_key="none")


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("make_model", [openai_model, anthropic_model])
def test_a_fragment_is_not_taken_for_the_reply(tmp_path, make_model):
    def make_turn(url):
        async def think(state):
            return {"messages": [await model.ainvoke(state["messages"])]}

        async def turn(agent, prompt):
            return (await run_graph(agent, graph, {"messages": [("user", prompt)]}))["messages"][-1].text

        model, graph = make_model(url), StateGraph(MessagesState).add_node(think).set_entry_point("think").compile()
        return turn

    check_stream_is_repeated(tmp_path, make_turn)
