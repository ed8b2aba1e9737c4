"""Real graphs give the same results and histories as with LangGraph's SQLite saver."""

from __future__ import annotations

import asyncio
import copy
import json
import uuid
from importlib import metadata
from typing import TypedDict
from unittest.mock import ANY

import pytest
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, Send, interrupt

from tallystick.integrations.langgraph import TallystickSaver
from tests.integrations.langgraph.graphs import Log, chain, chat, delta_state, say, thread


def history(graph):
    states = list(graph.get_state_history(thread()))
    ids = [state.config["configurable"]["checkpoint_id"] for state in states]
    return [
        (
            state.values,
            state.next,
            state.metadata.get("source"),
            state.parent_config and ids.index(state.parent_config["configurable"]["checkpoint_id"]),
            [(each.name, each.result, [raised.value for raised in each.interrupts]) for each in state.tasks],
        )
        for state in states
    ]


def ask(state):
    return {"log": [interrupt("first?"), interrupt("second?")]}


def branches_and_sends(saver, run):
    builder = StateGraph(Log).add_node("a", say("a")).add_node("b", say("b")).add_node("echo", lambda n: {"log": [n]})
    builder.add_edge(START, "a").add_edge(START, "b")
    builder.add_conditional_edges("a", lambda state: [Send("echo", n) for n in range(12)])
    graph = builder.compile(checkpointer=saver)
    return graph, [run(graph, {"log": [turn]}, thread()) for turn in "xy"]


def interrupts_in_a_subgraph(saver, run):
    graph = chain(saver, a=say("a"), inner=chain(None, b=say("b"), ask=ask), c=say("c"))
    return graph, [run(graph, given, thread()) for given in ({"log": []}, None, Command(resume=1), Command(resume=2))]


def time_travel(saver, run, state=Log):
    graph = chain(saver, state, a=say("a"), b=say("b"))
    results = [run(graph, {"log": [turn]}, thread()) for turn in "xyz"]
    old = [each.config for each in graph.get_state_history(thread())]
    results.append(run(graph, None, old[1]))
    results.append(run(graph, {"log": ["new input"]}, old[-1]))
    results.append(run(graph, None, graph.update_state(old[1], {"log": ["edited"]}, as_node="a")))
    results.append(run(graph, None, graph.get_state(old[2]).config))
    results.append(run(graph, {"log": ["last"]}, thread()))
    return graph, results


def time_travel_with_a_delta_channel(saver, run):
    if metadata.version("langgraph").startswith("1.2."):
        pytest.skip("this LangGraph replays the writes of other forks, with any saver")
    return time_travel(saver, run, delta_state(4))


def copies_of_checkpoints(saver, run):
    graph = chain(saver, a=say("a"), b=say("b"))
    run(graph, {"log": ["x"]}, thread())
    old = [each.config for each in graph.get_state_history(thread())]
    return graph, [run(graph, None, graph.update_state(each, None, as_node="__copy__")) for each in (old[0], old[-1])]


def replay_of_a_subgraph_with_memory(saver, run):
    graph = chain(saver, a=say("a"), inner=chain(True, b=say("b")))  # noqa: FBT003
    results = [run(graph, {"log": [turn]}, thread()) for turn in "xy"]
    old = [each.config for each in graph.get_state_history(thread()) if each.next == ("inner",)]
    return graph, [*results, *(run(graph, None, each) for each in old)]


def goto_on_a_new_thread(saver, run):
    graph = chain(saver, a=say("a"), b=say("b"))
    return graph, [run(graph, Command(goto="b", update={"log": ["x"]}), thread()), run(graph, {"log": []}, thread())]


def a_branch_that_fails_once(saver, run):
    calls = []

    def flaky(state):
        calls.append("flaky")
        if calls.count("flaky") == 1:
            raise ValueError("once")
        return {"log": ["flaky"]}

    graph = chain(saver, a=say("a"), flaky=flaky)
    with pytest.raises(ValueError, match="once"):
        run(graph, {"log": []}, thread())
    return graph, [run(graph, None, thread()), calls]


def functional_api(saver, run):
    calls = []

    @task
    def double(n):
        calls.append(n)
        return 2 * n

    @entrypoint(checkpointer=saver)
    def main(n, *, previous=None):
        return [*(previous or []), double(n).result(), interrupt("more?")]

    return main, [*(run(main, given, thread()) for given in (1, Command(resume="a"), 2, Command(resume="b"))), calls]


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize(
    "scenario",
    [
        branches_and_sends,
        interrupts_in_a_subgraph,
        time_travel,
        time_travel_with_a_delta_channel,
        copies_of_checkpoints,
        replay_of_a_subgraph_with_memory,
        goto_on_a_new_thread,
        a_branch_that_fails_once,
        functional_api,
    ],
)
def test_the_same_as_with_sqlite(saver, scenario, durability):
    def run(graph, given, config):
        result = graph.invoke(given, config, durability=durability)
        if isinstance(result, dict) and "__interrupt__" in result:
            return result | {"__interrupt__": [each.value for each in result["__interrupt__"]]}
        return result

    graph, results = scenario(saver, run)
    with SqliteSaver.from_conn_string(":memory:") as sqlite:
        reference, expected = scenario(sqlite, run)
        assert results == expected
        assert history(graph) == history(reference)


def test_an_older_state_is_the_same_by_its_config_and_in_the_history(saver):
    graph = chain(saver, a=say("a"))
    graph.invoke({"log": ["x"]}, thread())
    listed = list(graph.get_state_history(thread()))
    loaded = [graph.get_state(each.config) for each in listed]

    class AnyText(str):
        __eq__ = ANY.__eq__

    assert loaded == listed
    assert loaded[1].config == thread(checkpoint_ns="", checkpoint_id=AnyText())
    for stored in (copy.deepcopy(loaded[1].config), json.loads(json.dumps(loaded[1].config))):
        assert graph.invoke({"log": ["y"]}, stored) == {"log": ["x", "y", "a"]}


async def test_async_and_blocking_calls_share_a_thread(async_saver):
    graph = chain(async_saver, delta_state(100), a=say("a"))
    await graph.ainvoke({"log": ["x"]}, thread())
    await asyncio.to_thread(graph.invoke, {"log": ["y"]}, thread())

    assert await graph.ainvoke({"log": ["z"]}, thread()) == {"log": list("xayaza")}
    newest = [each.values["log"] async for each in graph.aget_state_history(thread(), limit=2)]
    assert newest == [list("xayaza"), list("xayaz")]


def test_a_client_or_a_folder_as_store(blocking_client, tmp_path):
    for store in (blocking_client, tmp_path / "agents"):
        for expected in (["x", "a"], ["x", "a", "x", "a"]):
            with TallystickSaver(store) as saver:
                assert chain(saver, a=say("a")).invoke({"log": ["x"]}, thread()) == {"log": expected}


def test_any_thread_id(saver, new_saver):
    long = "ü" * 1000
    ids = ["", "a", "a/", "a/graph", "../b", "$payload", "😀\0", "\ud83d", long, long + "2", 7, uuid.UUID(int=1)]
    for each in ids:
        chain(saver, inner=chain(None, a=say("a"))).invoke({"log": [ascii(each)]}, thread(each))

    other = new_saver()
    for each in ids:
        assert other.get(thread(each))["channel_values"]["log"][0] == ascii(each)
    assert {found.config["configurable"]["thread_id"] for found in other.list(None)} == {str(each) for each in ids}
    other.delete_thread("a")
    assert [each for each in ids if other.get(thread(each)) is None] == ["a"]


def test_a_value_of_3_mb(saver, new_saver):
    large = "".join(f"{n:07}," for n in range(400_000))
    graph = chain(saver, a=say(large), b=say("b"))
    graph.invoke({"log": ["x"]}, thread())

    again = chain(new_saver(), a=say("a"), b=say("b"))
    assert again.invoke({"log": ["y"]}, thread()) == {"log": ["x", large, "b", "y", "a", "b"]}
    assert list(again.get_state_history(thread()))[-2].tasks[0].result == {"log": [large]}


@pytest.mark.long
def test_500_channels(saver, new_saver):
    state = TypedDict("Wide", {f"c/{n}~": str for n in range(500)})
    values = {name: name * 300 for name in state.__annotations__}
    chain(saver, state, a=lambda _: values, b=lambda _: {"c/7~": "b"}).invoke({"c/0~": ""}, thread())

    assert new_saver().get(thread())["channel_values"] == values | {"c/7~": "b"}


def test_messages_that_are_changed_in_place_replaced_and_removed(saver, new_saver):
    def edit(state):
        first, second, third, fourth = state["messages"]
        first.content = "changed in place"
        fourth.additional_kwargs["flag"] = True  # equal to the 1 that it was
        return {"messages": [RemoveMessage(second.id), AIMessage("replaced", id=third.id), AIMessage("new")]}

    given = [HumanMessage("1"), HumanMessage("2"), HumanMessage("3"), HumanMessage("4", additional_kwargs={"flag": 1})]
    chain(saver, MessagesState, edit=edit).invoke({"messages": given}, thread(), durability="sync")

    after, before, _ = (each.values["messages"] for each in chat(new_saver()).get_state_history(thread()))
    assert [each.content for each in after] == ["changed in place", "replaced", "4", "new"]
    assert after[2].additional_kwargs["flag"] is True
    assert [each.content for each in before] == ["1", "2", "3", "4"]
