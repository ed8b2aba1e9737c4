"""The warnings about calls that no budget or limit counts."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from langchain_core.language_models import FakeListChatModel
from langchain_core.runnables.config import ContextThreadPoolExecutor
from langgraph.graph import MessagesState, StateGraph

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.langgraph import test_run_graph_limits
from tests.integrations.uncounted_calls import MODELS, UncountedCalls


class TestUncountedCalls(UncountedCalls):
    framework = "langgraph"
    call_tool = test_run_graph_limits.TestSubagents().call_tool


@pytest.mark.parametrize(("pool", "warns"), [(ThreadPoolExecutor, True), (ContextThreadPoolExecutor, False)])
async def test_a_pool_that_hides_a_model_from_its_limit_gets_a_warning(endpoints, namespace, caplog, pool, warns):
    def summarize(_state):
        with pool(2) as threads:
            return {"messages": [model.invoke("plan"), *threads.map(model.invoke, ["one", "two"])]}

    @tallystick.workflow
    async def job(agent):
        await run_graph(agent, graph, {"messages": []}, model_calls={"limit": MODELS})

    model = FakeListChatModel(responses=["ok"])
    graph = StateGraph(MessagesState).add_node(summarize).set_entry_point("summarize").compile()
    async with tallystick.connect(endpoints, namespace=namespace) as client:
        await client.agent("a").run(job)
    assert ("on a thread that is not part of a run" in caplog.text) == warns
