"""In a subgraph that is a node, LangChain merges the callback handlers through a set, so their order is arbitrary."""

import asyncio
from importlib.metadata import version

import pytest
from langchain_core.callbacks import BaseCallbackManager
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph

from tallystick.integrations.langgraph import run_graph
from tests.integrations.changed_checks import after_kill_in_tool
from tests.integrations.deploys import is_held
from tests.integrations.langgraph import test_run_graph_budgets as budgets
from tests.integrations.langgraph.test_run_graph import State
from tests.integrations.loop_checks import execute


@pytest.fixture(autouse=True, params=[True, False], ids=["descending", "ascending"])
def _sorted_handlers(request, monkeypatch):
    merge = BaseCallbackManager.merge

    def merge_and_sort(self, other):
        merged = merge(self, other)
        for handlers in (merged.handlers, merged.inheritable_handlers):
            handlers.sort(key=lambda each: type(each).__name__, reverse=request.param)
        return merged

    monkeypatch.setattr(BaseCallbackManager, "merge", merge_and_sort)


def nested(*nodes, state=MessagesState):
    """Return a graph whose only node is a subgraph with these parallel nodes."""
    inner = StateGraph(state)
    for node in nodes:
        inner.add_node(node).add_edge(START, node.__name__)
    return StateGraph(state).add_node("inner", inner.compile()).add_edge(START, "inner").compile()


@pytest.mark.skipif(version("langgraph").startswith("1.2."), reason="it repeats the finished tasks of a subgraph")
def test_a_node_finishes_once_if_the_node_beside_it_fails():
    calls = []

    async def mail(_state):
        calls.append("mail")
        await asyncio.sleep(3)

    async def look_up(_state):
        await asyncio.sleep(1)
        calls.append("look up")
        if calls.count("look up") == 1:
            raise ConnectionError("down")

    execute(lambda agent: run_graph(agent, nested(mail, look_up), {"messages": []}, model_calls={"attempts": 5}))
    assert calls == ["mail", "look up", "look up"]


def test_the_start_of_a_tool_is_stored_before_it_runs():
    async def turn(agent, pay, *, rejects):
        async def guarded(_state):
            if not rejects:
                await tool(pay).ainvoke({"amount": 3})

        await run_graph(agent, nested(guarded), {"messages": []})

    assert after_kill_in_tool(turn, is_held).divergence.stored_call == "tool/pay"


@pytest.mark.slow
def test_a_blocking_model_call_is_refused_when_the_budget_has_run_out():
    async def spend(_state):
        for _ in range(13):
            await budgets.blocking_model()

    assert budgets.paid_calls_of(nested(spend, state=State)) == 10
