"""The `error_handler` of a node behaves like an `except` block across waits, crashes and retries."""

import asyncio
from contextlib import nullcontext

import pytest
from langgraph.errors import NodeError
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, Send, interrupt

import tallystick
from tallystick.integrations._versions import is_at_least
from tallystick.integrations.langgraph import run_graph
from tests.integrations.langgraph.test_caught_errors import (
    HI,
    _card_fails_once,  # noqa: F401 - a fixture
    charge,
    doing,
    failures,
    graph_of,
    invoice,
    made,
    pay_by_card,
    run,
    run_killed,
    send_invoice,
    with_key,
)
from tests.integrations.loop_checks import PROGRAM, execute, refused

pytestmark = pytest.mark.slow
from_1_3 = pytest.mark.skipif(not is_at_least("langgraph", "1.3"), reason="LangGraph 1.2 doesn't continue handlers")


class DeclinedError(Exception):
    def __init__(self, code):
        super().__init__("declined")
        self.code = code


def with_handler(then, node, beside=None):
    failures[:] = [DeclinedError(51)]

    async def handler(_state, error: NodeError):
        assert (type(error.error), error.error.code) == (DeclinedError, 51)
        return await then()

    builder = graph_of(node, error_handler=handler).builder
    return (builder.add_node(beside).add_edge(START, beside.__name__) if beside else builder).compile()


HANDLED = {"node": lambda: charge, "subgraph": lambda: graph_of(charge)}


@from_1_3
@pytest.mark.parametrize("node", HANDLED)
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("wait", ["interrupt", "ask"])
def test_an_error_handler_gets_the_same_error_after_a_question(node, is_nested, wait):
    async def ask_and_invoice():
        assert interrupt("Invoice?") if wait == "interrupt" else await tallystick.current_run().agent.ask("Invoice?")
        await invoice()

    graph = with_handler(ask_and_invoice, HANDLED[node]())

    async def body(agent):
        await run_graph(agent, graph_of(graph) if is_nested else graph, HI)

    execute(body, answers=[True])
    assert (made, [*PROGRAM["warnings"]]) == (["declined", "invoice"], [])


@from_1_3
@pytest.mark.parametrize("node", HANDLED)
def test_a_crash_in_an_error_handler_does_not_repeat_its_node(node):
    run_killed(with_handler(send_invoice, HANDLED[node]()))
    assert (made, [*PROGRAM["warnings"]]) == (["declined", "invoice", "invoice"], [])


@from_1_3
@pytest.mark.parametrize("node", HANDLED)
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("has_output", [False, True])
def test_a_finished_error_handler_is_not_repeated_beside_a_question(node, is_nested, has_output):
    async def apologize():
        made.append("apology")
        return {"messages": [("ai", "Sorry.")]} if has_output else None

    async def review(_state):
        await asyncio.sleep(1)
        interrupt("Publish?")

    graph = with_handler(apologize, HANDLED[node](), beside=review)

    async def body(agent):
        state = await run_graph(agent, graph_of(graph) if is_nested else graph, HI)
        return [each.content for each in state["messages"]]

    assert execute(body, answers=[True]) == ["hi", "Sorry."][: 1 + has_output]
    assert (made, [*PROGRAM["warnings"]]) == (["declined", "apology"], [])


def test_a_run_warns_of_an_error_handler_on_a_version_that_may_lose_it():
    async def handler(_state):
        await invoice()

    is_old = not is_at_least("langgraph", "1.3")
    run(charge, {"error_handler": handler}, retries=int(is_old))  # That version raises the handled error at its end.
    assert made == ["declined", "invoice"]
    assert any("upgrade LangGraph" in each for each in PROGRAM["warnings"]) == is_old


@from_1_3
@pytest.mark.long(keep=6)
@pytest.mark.parametrize("error", [ConnectionError, ValueError])
@pytest.mark.parametrize("how", ["raises", "wraps", "works first", "sleeps first"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_the_next_attempt_repeats_a_node_whose_handler_has_passed_on_its_error(error, how, is_nested):
    failures[:] = [error()]

    async def pay(_state):
        pay_by_card()
        return {"messages": [("ai", "Paid.")]}

    async def handler(_state, error: NodeError):
        if how == "wraps":
            raise type(error.error) from error.error
        if how != "raises":
            await invoice() if how == "works first" else await tallystick.current_run().agent.sleep(20)
        raise error.error

    builder = graph_of(pay, error_handler=handler).builder
    graph = builder.add_node("ship", doing("ship")).add_edge("node", "ship").compile()

    async def body(agent):
        state = await run_graph(agent, graph_of(graph) if is_nested else graph, HI, model_calls={"attempts": 5})
        return state["messages"][-1].content

    assert execute(body, retries=int(error is ValueError or how == "sleeps first")) == "Paid."
    assert made == ["declined", *["invoice"] * (how == "works first"), "card", "ship"]
    assert ["has done work" in each for each in PROGRAM["warnings"]] == [True] * (how == "works first")


async def with_own_key(_state):
    assert tallystick.current_run().effect_key
    pay_by_card()


async def in_tool(_state):
    await with_key.ainvoke({})


async def after_step(_state):
    await invoice()
    pay_by_card()


async def before_step(_state):
    pay_by_card()
    await invoice()


def after_inner_node():
    async def bill(_state):
        await invoice()

    async def pay(_state):
        await tallystick.current_run().agent.sleep(20)
        pay_by_card()

    return StateGraph(MessagesState).add_sequence([bill, pay]).add_edge(START, "bill").compile()


REPEATED = {
    "own key": lambda: with_own_key,
    "tool": lambda: in_tool,
    "step": lambda: after_step,
    "subgraph": lambda: graph_of(with_own_key),
    "finished node of a subgraph": after_inner_node,
    "no effect yet": lambda: before_step,
}


@from_1_3
@pytest.mark.parametrize("node", REPEATED)
@pytest.mark.parametrize("pause_s", [0, 20])
def test_a_handler_may_lead_back_to_a_node_only_if_that_had_begun_no_effect(node, pause_s):
    async def handler(_state):
        await tallystick.current_run().agent.sleep(pause_s)
        return Command(goto="node")

    is_safe = node == "no effect yet"
    with nullcontext() if is_safe else refused("EFFECT_IN_DOUBT"):
        run(REPEATED[node](), {"error_handler": handler})
    assert [each for each in made if each != "invoice"] == ["declined", *["card"] * is_safe]
    assert made.count("invoice") <= 1


@from_1_3
def test_a_handled_error_gives_no_warning_for_a_parallel_task_or_a_later_turn():
    async def pay(pause_s):
        await asyncio.sleep(pause_s)
        await with_own_key(None)

    async def handler(_state):
        made.append("apology")

    builder = StateGraph(MessagesState).add_node("pay", pay, error_handler=handler)
    graph = builder.add_conditional_edges(START, lambda _: [Send("pay", 0), Send("pay", 1)]).compile()

    async def body(agent):
        for _ in range(2):
            await run_graph(agent, graph, HI, {"configurable": {"thread_id": "ann"}})

    execute(body)
    assert (sorted(made), [*PROGRAM["warnings"]]) == (["apology", "card", "card", "card", "declined"], [])
