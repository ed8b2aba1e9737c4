"""The saver with a client that redacts: checkpoints stay readable, and have references."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode

import tallystick
from tallystick.integrations.langgraph import TallystickSaver, run_graph
from tallystick.secrets import Env
from tests.integrations.langgraph.graphs import chain, delta_state, say, thread
from tests.integrations.loop_checks import refused
from tests.integrations.run_secrets import VALUE, run_with_secret


@pytest.mark.parametrize("size", [0, 1_500_000])
async def test_a_secret_in_a_message_is_stored_as_its_reference(endpoints, namespace, new_saver, monkeypatch, size):
    monkeypatch.setenv("CRM_KEY", VALUE)
    graph = StateGraph(MessagesState)
    graph.add_node("answer", lambda _: {"messages": [AIMessage("x" * size + VALUE)]})
    graph.add_edge(START, "answer")
    config = {"configurable": {"thread_id": "t"}}
    async with tallystick.connect(endpoints, namespace=namespace, secrets=[Env("CRM_KEY")]) as client:
        await client.secrets.resolve({"$secret": "env:CRM_KEY"})
        async with TallystickSaver(client) as saver:
            for _ in range(2):
                await graph.compile(saver).ainvoke({"messages": [("user", VALUE)]}, config)
    history = list(graph.compile(new_saver()).get_state_history(config))
    texts = [message.content.lstrip("x").replace(" ", "") for message in history[0].values["messages"]]
    assert texts == ["{{secret:env:CRM_KEY}}"] * 4
    assert VALUE not in repr(history)


async def test_a_delta_channel_is_rebuilt_from_the_references(endpoints, namespace, monkeypatch):
    monkeypatch.setenv("CRM_KEY", VALUE)
    async with tallystick.connect(endpoints, namespace=namespace, secrets=[Env("CRM_KEY")]) as client:
        await client.secrets.resolve({"$secret": "env:CRM_KEY"})
        graph = chain(TallystickSaver(client), delta_state(1000), a=say("a"))
        for text in ("first", VALUE, "last"):
            found = await graph.ainvoke({"log": [text]}, thread())
    assert found["log"][2].replace(" ", "") == "{{secret:env:CRM_KEY}}"


class WithHeader(MessagesState):
    header: str


@pytest.mark.parametrize(
    ("field", "has_own_saver", "is_refused"),
    [("header", False, True), ("messages", False, False), ("messages", True, True)],
)
async def test_a_graph_neither_loses_nor_stores_a_secret(
    endpoints, namespace, new_saver, monkeypatch, field, has_own_saver, is_refused
):
    builder = StateGraph(WithHeader).add_node("log_in", lambda _: {field: VALUE}).add_edge(START, "log_in")
    graph = builder.compile(new_saver() if has_own_saver else None)
    with refused("GRAPH_NOT_DURABLE") if is_refused else nullcontext():
        await run_with_secret(endpoints, namespace, monkeypatch, lambda agent: run_graph(agent, graph, {}))
    assert VALUE not in repr([each async for each in new_saver().alist(None)])


@pytest.mark.parametrize("was_stored", [True, False])
async def test_a_run_warns_if_a_tool_gets_a_placeholder(endpoints, namespace, monkeypatch, was_stored):
    given = []

    @tool
    def log_in(key: str) -> None:
        """Log in with a key."""
        given.append(key)

    key = "{{secret:env:CRM_KEY }}" if was_stored else VALUE
    reply = AIMessage("", tool_calls=[{"id": "a", "name": "log_in", "args": {"key": key}}])
    builder = StateGraph(MessagesState).add_sequence([("model", lambda _: {"messages": [reply]}), ToolNode([log_in])])
    graph = builder.add_edge(START, "model").compile()
    warnings = await run_with_secret(endpoints, namespace, monkeypatch, lambda agent: run_graph(agent, graph, {}))
    assert (given, ["gets a placeholder" in each for each in warnings]) == ([key], [True] * was_stored)


async def test_a_secret_in_a_stream_is_redacted_and_text_that_only_begins_like_it_stays(
    endpoints, namespace, monkeypatch
):
    def answer(_state):
        for token in ("Use ", VALUE[:9], VALUE[9:], " or ", VALUE[:7]):
            tallystick.emit(token)

    async def body(agent):
        await run_graph(agent, StateGraph(MessagesState).add_node(answer).add_edge(START, "answer").compile(), {})

    await run_with_secret(endpoints, namespace, monkeypatch, body)
    async with tallystick.connect(endpoints, namespace=namespace) as client:
        (info,) = [each async for each in client.runs()]
        values = [each.value async for each in client.agent("ann").get_run(info.id).output() if each.kind == "value"]
    assert values == ["Use ", {"$secret": "env:CRM_KEY"}, " or ", VALUE[:7]]
