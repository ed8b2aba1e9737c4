"""A run records what the nodes of a graph send to their models, although those calls are no steps."""

from random import Random

import pytest
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.utils.function_calling import convert_to_openai_tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.test_run_graph import deploy, job, sequence
from tests.integrations.recorded_requests import check_requests, look_up

pytestmark = pytest.mark.slow
USED = {"usage_metadata": {"input_tokens": 9, "output_tokens": 1, "total_tokens": 10}}


def scripted(*replies):
    return GenericFakeChatModel(messages=iter(replies), disable_streaming=True)


def test_requests_are_recorded():
    call = {"id": "c", "name": "look_up", "args": {"order": 7}}
    settings = {"temperature": 0.5, "extra_headers": {"X-Trace": "in a header"}}
    bound = scripted(AIMessage("", tool_calls=[call], **USED), AIMessage("It is on its way.", **USED)).bind(
        tools=[convert_to_openai_tool(look_up)], **settings
    )

    async def think(state):
        return {"messages": [await bound.ainvoke([("system", "Be brief."), *state["messages"]])]}

    builder = StateGraph(MessagesState).add_node(think).add_node(ToolNode([look_up])).add_edge(START, "think")
    graph = builder.add_conditional_edges("think", tools_condition).add_edge("tools", "think").compile()

    async def body(agent):
        await run_graph(agent, graph, {"messages": [("user", "Where is it?")]})

    calls = check_requests(body)
    inner = [(name, 1, "done") for name in ("model/think", "tool/look_up", "model/think")]
    assert [(each.name, each.depth, each.status) for each in calls[-4:]] == [("graph.run", 0, "done"), *inner]
    assert calls[-2].result == "order 7 is in Bonn"


def test_large_requests_and_those_of_later_runs_can_be_read():
    said = []

    async def node():
        for _ in range(3):
            said.append(Random(len(said)).randbytes(70_000 if len(said) < 3 else 10).hex())
            await scripted("ok").ainvoke(said)

    async def scenario(_cluster, client):
        async with client.worker(job):
            for _ in range(2):
                await (run := await client.agent("ann").start(job)).result()
        return [each.request for each in await run.calls() if each.kind == "model"]

    deploy(sequence(node))
    requests = simulate(scenario)
    assert [[each["content"] for each in request["messages"]] for request in requests] == [said[:4], said[:5], said]
