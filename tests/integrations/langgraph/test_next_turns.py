"""What the state of a graph keeps after an unfinished turn, a failed attempt or another version of the graph."""

import asyncio
from collections import Counter
from functools import partial
from typing import Annotated

import pytest
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.channels import UntrackedValue
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import TallystickSaver, run_graph
from tests.integrations.deploys import repeat_until_it_goes_on
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, execute, pay_in_step, refused, take_time
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow
ran = []


class Shop(MessagesState):
    cart: list


def said(state):
    return [each for each in state["messages"] if each.type == "human"][-1].content


def node(name, **writes):
    async def run(state):
        ran.append(f"{name} {said(state)}")
        return writes

    return run


async def confirm(state):
    await asyncio.sleep(1)
    if said(state) == "buy":
        interrupt("Really?")


async def add_to_cart(state):
    return {"cart": [*state.get("cart", []), said(state)]}


def only_to_buy(name):
    return lambda state: name if said(state) == "buy" else END


@tallystick.workflow
async def turn(agent, text):
    return (await run_graph(agent, PROGRAM["graph"], {"messages": [("user", text)]})).get("cart")


def after_cancelled_turn(builder):
    """Return the cart and the warnings of the turn after one that was cancelled at its question."""

    async def scenario(_cluster, client):
        async with client.worker(turn):
            await has_status(await client.agent("ann").start(turn, "buy"), "waiting")
            second = await client.agent("ann").start(turn, "no", if_busy="interrupt")
            third = await client.agent("ann").start(turn, "bye")
            return await third.result(), (await second.info()).warnings

    ran.clear()
    PROGRAM["graph"] = builder.compile()
    return simulate(scenario)


def test_the_deferred_node_of_a_cancelled_turn_never_runs():
    graph = StateGraph(Shop).add_node("order", node("order")).add_node(confirm)
    graph.add_node("charge", node("charge"), defer=True).add_conditional_edges(START, only_to_buy("order"))
    after_cancelled_turn(graph.add_edge("order", "confirm").add_edge("order", "charge"))
    assert ran == ["order buy"]


@pytest.mark.parametrize("has_effect", [True, False])
def test_a_cancel_at_an_interrupt_after_an_effect_gives_a_warning(has_effect):
    async def reserve(_state):
        await (pay_in_step(9) if has_effect else take_time(1))
        interrupt("Really?")

    async def scenario(_cluster, client):
        async with client.worker(turn):
            await has_status(run := await client.agent("ann").start(turn, "buy"), "waiting")
            await run.cancel()
            await has_status(run, "cancelled")
        return (await run.info()).warnings

    PROGRAM["graph"] = StateGraph(Shop).add_node(reserve).add_edge(START, "reserve").compile()
    assert ["task/reserve was waiting at an interrupt" in each for each in simulate(scenario)] == [True] * has_effect


def test_its_half_filled_join_does_not_count_for_later_turns():
    graph = StateGraph(Shop).add_node("passed", node("passed")).add_node("publish", node("publish"))
    graph.add_sequence([("draft", lambda _: {}), confirm]).add_edge(START, "draft")
    graph.add_conditional_edges(START, only_to_buy("passed")).add_edge(["passed", "confirm"], "publish")
    after_cancelled_turn(graph)
    assert ran == ["passed buy"]


@pytest.mark.parametrize("is_tool", [True, False])
def test_a_write_beside_its_unfinished_task_is_kept_for_a_tool_and_otherwise_reported(is_tool):
    reply = AIMessage("", tool_calls=[{"name": "add", "args": {}, "id": "1"}] * is_tool)
    result = [ToolMessage("added", tool_call_id="1")] * is_tool
    graph = StateGraph(Shop).add_node("model", node("model", messages=[reply])).add_node(confirm)
    graph.add_node("add", node("add", cart=["apple"], messages=result))
    graph.add_conditional_edges(START, only_to_buy("model")).add_edge("model", "add").add_edge("model", "confirm")
    cart, warnings = after_cancelled_turn(graph)
    assert cart == (["apple"] if is_tool else None)
    assert ["the writes to 'cart'" in each for each in warnings] == [True] * (not is_tool)


@pytest.mark.parametrize("writes", [{"cart": ["apple"]}, {}])
def test_a_write_in_its_unfinished_subgraph_is_reported(writes):
    inner = StateGraph(Shop).add_sequence([("add", node("add", **writes)), confirm]).add_edge(START, "add")
    graph = StateGraph(Shop).add_node("shop", inner.compile()).add_conditional_edges(START, only_to_buy("shop"))
    _, warnings = after_cancelled_turn(graph)
    assert ["'cart' in its unfinished subgraph 'shop'" in each for each in warnings] == [True] * len(writes)


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_a_field_outlasts_a_graph_that_does_not_know_it(saver, durability):
    def add(state):
        return {"cart": [*state.get("cart", []), said(state)]}

    new = StateGraph(Shop).add_node(add).add_edge(START, "add").compile(checkpointer=saver)
    old = StateGraph(MessagesState).add_node("add", lambda _: {}).add_edge(START, "add").compile(checkpointer=saver)
    for graph, text in ((new, "apple"), (old, "hi"), (old, "hello"), (new, "plum")):
        config = {"configurable": {"thread_id": "ann"}}
        state = graph.invoke({"messages": [("user", text)]}, config, durability=durability)
    assert state["cart"] == ["apple", "plum"]


def test_an_untracked_field_is_refused():
    class State(MessagesState):
        found: Annotated[list, UntrackedValue]

    graph = StateGraph(State).add_node("search", node("search", found=["a"])).add_edge(START, "search").compile()
    with refused("GRAPH_NOT_DURABLE"):
        execute(lambda agent: run_graph(agent, graph, {"messages": [("user", "hi")]}))


@pytest.mark.parametrize(("cart", "lost"), [([("apple", 2)], "tuple"), (Counter("ab"), "Counter"), ([["apple"]], "")])
def test_a_value_that_a_checkpoint_changes_is_logged(cart, lost, caplog):
    graph = StateGraph(Shop).add_node("add", node("add", cart=cart)).add_edge(START, "add").compile()
    execute(lambda agent: run_graph(agent, graph, {"messages": [("user", "hi")]}))
    assert f"'cart' of a graph has a {lost}" in caplog.text if lost else "of a graph has" not in caplog.text


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("deferred", "plain", "defer=True"),
        ("join", "plain", "has begun a join"),
        ("join", "deferred join", "has begun a join"),
        ("deferred join", "join", "has begun a join"),
        ("deferred join", "deferred join", ""),
    ],
)
def test_a_deploy_cannot_drop_a_node_that_was_waiting(old, new, problem):
    def deploy(kind):
        graph = StateGraph(Shop).add_sequence([("order", node("order")), confirm]).add_edge(START, "order")
        graph.add_node("invoice", node("invoice"), defer="deferred" in kind)
        PROGRAM["graph"] = graph.add_edge(["order", "confirm"] if "join" in kind else "order", "invoice").compile()

    async def scenario(_cluster, client):
        async with client.worker(turn):
            await has_status(run := await client.agent("ann").start(turn, "buy"), "waiting")
            deploy(new)
            assert problem in (await client.check_runs(turn))[0].problem
            await client.answer((await anext(client.questions())).id, value=True)
            await has_status(run, "failed" if problem else "done")

    ran.clear()
    deploy(old)
    simulate(scenario)
    assert ran == ["order buy", *["invoice buy"] * (not problem)]


def test_a_subgraph_with_a_memory_gets_a_result_for_its_open_call():
    async def model(state):
        ran.append([each.type for each in state["messages"]])
        return {"messages": [AIMessage("", tool_calls=[{"name": "pay", "args": {}, "id": "1"}] * (len(ran) == 1))]}

    inner = StateGraph(MessagesState).add_sequence([model, confirm]).add_edge(START, "model").compile(checkpointer=True)

    async def delegate(state):
        await inner.ainvoke({"messages": [("user", said(state))]})

    after_cancelled_turn(StateGraph(Shop).add_node(delegate).add_edge(START, "delegate"))
    assert ran[-1] == ["human", "ai", "tool", "human", "ai", "human"]


@pytest.mark.parametrize(
    ("way", "is_node"), [("error", False), ("question", False), ("inner question", False), ("inner question", True)]
)
def test_that_subgraph_gets_its_input_when_the_outer_graph_continues(way, is_node):
    async def disturb(state):
        if said(state) == "two" and way != "error":
            interrupt("Really?")
        elif said(state) == "two" and not ran:
            ran.append("failed")
            raise ConnectionError("down")

    async def reply(state):
        if way == "inner question":
            await disturb(state)
        return await add_to_cart(state)

    async def delegate(state):
        if way != "inner question":
            await disturb(state)
        return {"cart": (await inner.ainvoke({"messages": [("user", said(state))]}))["cart"]}

    async def body(agent):
        turn = partial(
            run_graph, agent, outer, config={"configurable": {"thread_id": "ann"}}, model_calls={"attempts": 5}
        )
        return [(await turn({"messages": [("user", each)]}))["cart"] for each in ("one", "two", "3")]

    ran.clear()
    inner = StateGraph(Shop).add_node(reply).add_edge(START, "reply").compile(checkpointer=True)
    outer = StateGraph(Shop).add_node("inner", inner if is_node else delegate)
    outer = outer.add_edge(START, "inner").compile()
    assert execute(body, [True] * (way != "error")) == [["one"], ["one", "two"], ["one", "two", "3"]]


@pytest.mark.parametrize("fails_first", [True, False])
def test_it_gets_each_input_of_one_turn_once(fails_first):
    async def delegate(state):
        number = len(state["messages"])
        if number == 2 and fails_first and not ran:
            ran.append("failed")
            raise ConnectionError("down")
        cart = (await inner.ainvoke({"messages": [("user", str(number))]}))["cart"]
        if number == 2 and not ran:
            ran.append("failed")
            raise ConnectionError("down")
        return {"cart": cart, "messages": [("ai", "next")]}

    ran.clear()
    inner = StateGraph(Shop).add_node("add", add_to_cart)
    inner = inner.add_edge(START, "add").compile(checkpointer=True)
    outer = StateGraph(Shop).add_node(delegate).add_edge(START, "delegate")
    outer = outer.add_conditional_edges("delegate", lambda state: END if len(state["messages"]) > 2 else "delegate")

    async def body(agent):
        return (await run_graph(agent, outer.compile(), {"messages": [("user", "go")]}, model_calls={"attempts": 5}))[
            "cart"
        ]

    assert execute(body) == ["1", "2"]


@pytest.mark.parametrize("is_of_this_turn", [True, False])
def test_a_deploy_that_removes_a_field_of_an_open_turn_holds_the_run(is_of_this_turn):
    async def add(state):
        return {"cart": ["apple"]} if is_of_this_turn or said(state) == "hi" else {}

    def deploy(state):
        PROGRAM["graph"] = StateGraph(state).add_sequence([add, confirm]).add_edge(START, "add").compile()

    async def scenario(_cluster, client):
        async with client.worker(turn):
            await (await client.agent("ann").start(turn, "hi")).result()
            await has_status(run := await client.agent("ann").start(turn, "buy"), "waiting")
            deploy(MessagesState)
            await client.answer((await anext(client.questions())).id, value=True)
            assert await repeat_until_it_goes_on(run) == ["changed_graph"] * is_of_this_turn
            await run.result()

    deploy(Shop)
    simulate(scenario)


def test_a_turn_warns_if_it_drops_an_interrupt_from_before_run_graph():
    async def scenario(_cluster, client):
        graph = StateGraph(Shop).add_node(confirm).add_edge(START, "confirm").compile(TallystickSaver(client))
        await graph.ainvoke({"messages": [("user", "buy")]}, {"configurable": {"thread_id": "ann"}})
        PROGRAM["graph"] = graph
        async with client.worker(turn):
            await (run := await client.agent("ann").start(turn, "hi")).result()
        return (await run.info()).warnings

    assert ["has dropped an interrupt" in each for each in simulate(scenario)] == [True]
