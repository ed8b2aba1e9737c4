"""What follows a `break` out of a stream sees the writes that LangGraph is still making."""

from __future__ import annotations

import asyncio

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from tallystick.integrations.langgraph import TallystickSaver
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.graphs import thread


async def waits_for_answers(saver):
    with pytest.raises(TimeoutError):
        await saver.await_for_answers(thread("ann"), timeout_s=0)


async def lists(saver, name="ann"):
    newest, _ = [each async for each in saver.alist(name and thread(name))]
    assert [channel for _, channel, _ in newest.pending_writes] == ["__interrupt__"]


async def lists_all(saver):
    await lists(saver, None)


async def copies(saver):
    await saver.acopy_thread("ann", "bob")
    await lists(saver, "bob")


async def deletes(saver):
    await saver.adelete_thread("ann")
    await asyncio.sleep(1)
    assert await saver.aget_tuple(thread("ann")) is None


@pytest.mark.parametrize("then", [waits_for_answers, lists, lists_all, copies, deletes])
def test_after_a_break_at_an_interrupt(then):
    async def review(_state):
        interrupt("Send the mail?")

    async def scenario(_cluster, client):
        saver = TallystickSaver(client)
        graph = StateGraph(MessagesState).add_node(review).add_edge(START, "review").compile(checkpointer=saver)
        async for _ in graph.astream({"messages": ["Hi"]}, thread("ann")):
            break
        await then(saver)

    simulate(scenario)
