"""Subgraphs that `run_graph` doesn't store, and those whose parallel calls would share a memory."""

import asyncio

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Send, interrupt

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.langgraph.test_node_retries import graph_of
from tests.integrations.loop_checks import PROGRAM, execute, refused

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:`durability` has no effect")]
OWN_THREAD = {"configurable": {"thread_id": "invoice"}}
keys = []


async def pay(_state):
    keys.append(tallystick.current_run().effect_key)


async def confirm(_state):
    interrupt("Really?")


async def think(_state):
    keys.append("none")


def subgraph(node, checkpointer=None):
    return StateGraph(MessagesState).add_node("inner", node).add_edge(START, "inner").compile(checkpointer)


def invoke_twice(inner, config=None):
    async def delegate(_state):
        for _ in range(2):
            await inner.ainvoke({"messages": []}, config, durability="async")

    keys.clear()
    execute(lambda agent: run_graph(agent, graph_of(delegate), {"messages": []}))


def test_a_stored_subgraph_has_a_key_for_each_call():
    invoke_twice(subgraph(pay))
    assert (len({*keys}), PROGRAM["warnings"]) == (2, ())


def test_a_subgraph_with_its_own_thread_is_refused_before_an_effect():
    with pytest.raises(tallystick.Invalid, match="its own thread_id"):
        invoke_twice(subgraph(pay), OWN_THREAD)
    assert keys == []


@pytest.mark.parametrize(("checkpointer", "config"), [(None, OWN_THREAD), (False, None)])
def test_an_unstored_subgraph_may_compute_but_not_interrupt(checkpointer, config):
    invoke_twice(subgraph(think, checkpointer), config)
    assert (keys, PROGRAM["warnings"]) == (["none"] * 2, ())
    with pytest.raises(tallystick.Invalid, match="calls interrupt in a subgraph"):
        invoke_twice(subgraph(confirm, checkpointer), config)


def test_an_effect_without_a_checkpointer_is_refused():
    with refused("GRAPH_NOT_DURABLE"):
        invoke_twice(subgraph(pay, checkpointer=False))
    assert not keys


def test_two_tasks_of_one_step_cannot_share_a_memory():
    async def delegate(delay_s):
        await asyncio.sleep(delay_s)
        await inner.ainvoke({"messages": []})

    keys.clear()
    inner, outer = subgraph(pay, checkpointer=True), StateGraph(MessagesState).add_node(delegate)
    outer = outer.add_conditional_edges(START, lambda _: [Send("delegate", 0), Send("delegate", 2)]).compile()
    with pytest.raises(tallystick.Invalid, match="share one memory"):
        execute(lambda agent: run_graph(agent, outer, {"messages": []}))
    assert len(keys) == 1


def test_one_task_may_use_a_memory_twice():
    invoke_twice(subgraph(pay, checkpointer=True))
    assert (len({*keys}), PROGRAM["warnings"]) == (2, ())
