"""Tools that call `interrupt` in one node, which LangGraph answers in the order of their calls."""

import asyncio
import threading
import time

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.wait import WITHIN_S

pytestmark = pytest.mark.slow

LOOKUP_S = 1
"""The second tool interrupts this long after the first, which leaves time to store the first one's question."""


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.parametrize("settle_s", [60, 0])
async def test_they_are_refused_however_late_the_second_comes(tmp_path, monkeypatch, is_blocking, settle_s):
    monkeypatch.setattr("tallystick.integrations.langgraph.adapter.settling.SETTLE_S", settle_s)
    has_interrupted = threading.Event()

    def look_up(order):
        if order == 2:
            assert has_interrupted.wait(WITHIN_S)
            time.sleep(LOOKUP_S)

    def ask(order):
        try:
            return "paid" if interrupt(f"Refund order {order}?") else "declined"
        finally:
            has_interrupted.set()

    def refund(order: int) -> str:
        look_up(order)
        return ask(order)

    async def refund_async(order: int) -> str:
        await asyncio.to_thread(look_up, order)
        return ask(order)

    @tallystick.workflow
    async def refund_both(agent, is_blocking):
        node = ToolNode([tool("refund", description="Refund an order.")(refund if is_blocking else refund_async)])
        calls = [{"name": "refund", "args": {"order": each}, "id": str(each)} for each in (2, 1)]
        graph = StateGraph(MessagesState).add_node("tools", node).add_edge(START, "tools").compile()
        await run_graph(agent, graph, {"messages": [AIMessage("", tool_calls=calls)]})

    async with tallystick.connect(tmp_path / "agents") as client, client.worker(refund_both):
        run = await client.agent("ann").start(refund_both, is_blocking)
        with pytest.raises(tallystick.Invalid, match="two tool calls in one node"):
            await run.result(timeout_s=WITHIN_S)
        assert [each async for each in client.questions()] == []
