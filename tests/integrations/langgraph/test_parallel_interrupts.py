"""Blocking tools that call `interrupt` in one node, which LangGraph answers in the order of their calls."""

import time

import pytest
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.wait import WITHIN_S

pytestmark = pytest.mark.slow


def refund(lookup_s: float) -> str:
    """Refund an order."""
    time.sleep(lookup_s)
    return "paid" if interrupt(f"Refund after {lookup_s} s?") else "declined"


@tallystick.workflow(strict=True)
async def refund_both(agent):
    calls = [{"name": "refund", "args": {"lookup_s": each}, "id": str(each)} for each in (1, 0.1)]
    graph = StateGraph(MessagesState).add_node("tools", ToolNode([refund])).add_edge(START, "tools").compile()
    await run_graph(agent, graph, {"messages": [AIMessage("", tool_calls=calls)]})


async def test_they_are_refused_before_anyone_is_asked_even_if_one_comes_later(tmp_path):
    async with tallystick.connect(tmp_path / "agents") as client, client.worker(refund_both):
        run = await client.agent("ann").start(refund_both)
        with pytest.raises(tallystick.Invalid, match="two tool calls in one node"):
            await run.result(timeout_s=WITHIN_S)
        assert [each async for each in client.questions()] == []
