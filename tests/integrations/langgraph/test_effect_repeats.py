"""Calls of `once` that may or may not be retries: none is skipped or made again."""

from __future__ import annotations

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import pytest
from langchain_core.messages import AIMessage
from langgraph.func import task
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send, interrupt

from tallystick import Invalid
from tallystick.integrations.langgraph import aonce, once
from tests.integrations.langgraph.graphs import Log, chain, thread
from tests.integrations.langgraph.test_effect_names import AT_ONCE, IN_USE, Bank, Model, asking, pay_tool
from tests.integrations.loop_checks import refused


@pytest.fixture
def bank():
    return Bank()


def retried(saver, node):
    return StateGraph(Log).add_node("node", node, retry_policy=AT_ONCE).add_edge(START, "node").compile(saver)


def paying_and_failing_once(bank):
    attempts = itertools.count()

    def pay(_state):
        attempt = next(attempts)
        once("charge", bank.charge, 7, attempt)
        if attempt == 0:
            raise ConnectionError

    return pay


def in_subgraph(node, checkpointer=None):
    graph = chain(checkpointer, inner=node)
    return lambda _state: graph.invoke({"log": []})


def in_task(node):
    return lambda state: task(node, name="work")(state).result()


AROUND = {
    "subgraph as node": lambda pay: chain(None, inner=pay),
    "subgraph": in_subgraph,
    "task": in_task,
    "subgraph in task": lambda pay: in_task(in_subgraph(pay)),
    "task in subgraph": lambda pay: in_subgraph(in_task(pay)),
    "subgraph with history": lambda pay: in_subgraph(pay, checkpointer=True),
    "subgraph with history in task": lambda pay: in_task(in_subgraph(pay, checkpointer=True)),
}


@pytest.mark.long(keep=4)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_nested", [False, True], ids=["graph", "nested"])
@pytest.mark.parametrize("shape", AROUND)
def test_a_retry_around_a_subgraph_or_task_is_refused_before_it_repeats_the_effect(saver, bank, shape, is_nested):
    node = AROUND[shape](paying_and_failing_once(bank))
    graph = chain(saver, outer=retried(None, node)) if is_nested else retried(saver, node)
    with refused("EFFECT_IN_DOUBT"):
        graph.invoke({"log": []}, thread())
    assert bank == [7]


@pytest.mark.long(keep=2)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("shape", ["subgraph", "task", "subgraph in task", "task in subgraph"])
def test_a_run_that_fails_and_is_continued_keeps_its_nested_effect(new_saver, bank, shape):
    node = AROUND[shape](paying_and_failing_once(bank))
    with pytest.raises(ConnectionError):
        chain(new_saver(), node=node).invoke({"log": []}, thread())
    chain(new_saver(), node=node).invoke(None, thread())
    assert bank == [7]


@pytest.mark.parametrize("is_task", [False, True], ids=["subgraph", "task"])
def test_a_retry_of_the_innermost_node_or_task_keeps_its_effect(saver, bank, is_task):
    pay = paying_and_failing_once(bank)
    node = (lambda state: task(pay, retry_policy=AT_ONCE)(state).result()) if is_task else retried(None, pay)
    chain(saver, node=node).invoke({"log": []}, thread())
    assert bank == [7]


def test_another_saver_pays_no_second_time_when_it_continues_the_attempt_that_had_failed(new_saver, bank):
    attempts = itertools.count()

    def pay(_state):
        if next(attempts) == 0:
            raise ConnectionError
        once("charge", bank.charge, 7)
        interrupt("?")

    retried(new_saver(), in_subgraph(pay)).invoke({"log": []}, thread())
    assert bank == [7]
    retried(new_saver(), in_subgraph(pay)).invoke(Command(resume="ok"), thread())
    assert bank == [7]


def test_a_retried_tool_that_invokes_a_subgraph_pays_once(saver, bank):
    agents, run = pytest.importorskip("langchain.agents"), in_subgraph(paying_and_failing_once(bank))

    def pay(invoice: int):
        return run(invoice)

    model = Model(messages=iter([*asking(7)["messages"], AIMessage("Done.")]))
    retry = agents.middleware.ToolRetryMiddleware(initial_delay=0, jitter=False)
    agents.create_agent(model, [pay_tool(pay)], middleware=[retry], checkpointer=saver).invoke(asking(), thread())
    assert bank == [7]


@pytest.mark.slow
def test_sends_steps_turns_and_distinct_names_are_other_effects(saver, bank, caplog):
    def pay(_state):
        once("charge", bank.charge, 7)

    def pay_each(_state):
        for invoice in (8, 9):
            task(lambda n: once(f"charge-{n}", bank.charge, n), name="pay")(invoice).result()

    builder = StateGraph(Log).add_node("inner", chain(None, first=pay, second=pay, third=pay_each))
    graph = builder.add_conditional_edges(START, lambda state: [Send("inner", state)] * 2).compile(saver)
    for _ in range(2):
        graph.invoke({"log": []}, thread())
    assert (sorted(bank), "`once`" in caplog.text) == (sorted([7, 7, 8, 9] * 4), False)


def test_an_equal_call_that_overlaps_the_first_is_refused_in_each_execution(saver, bank):
    outcomes = []

    async def node(_state):
        found = await asyncio.gather(*(aonce("charge", bank.charge, 7) for _ in range(2)), return_exceptions=True)
        outcomes.append(sorted("refused" if isinstance(each, Invalid) else each for each in found))
        interrupt("?")

    for given in ({"log": []}, Command(resume="ok")):
        asyncio.run(chain(saver, node=node).ainvoke(given, thread()))
    assert (outcomes, bank) == ([["paid 7", "refused"]] * 2, [7])


def test_an_equal_call_from_another_thread_is_refused_while_the_effect_runs(saver, bank):
    is_running, may_end = threading.Event(), threading.Event()

    def charge():
        is_running.set()
        assert may_end.wait(60)
        return bank.charge(7)

    def node(_state):
        with ThreadPoolExecutor() as pool:
            first = pool.submit(copy_context().run, once, "charge", charge)
            assert is_running.wait(60)
            with pytest.raises(Invalid, match=IN_USE):
                once("charge", charge)
            may_end.set()
        return {"log": [first.result()]}

    assert (chain(saver, node=node).invoke({"log": []}, thread()), bank) == ({"log": ["paid 7"]}, [7])


def test_a_later_call_whose_function_has_captured_other_values_is_refused(saver, bank):
    order = {}

    def charge():
        return bank.charge(order["invoice"])

    graph = chain(saver, node=lambda _: {"log": [order.update(invoice=n) or once("charge", charge) for n in (7, 8)]})
    with refused("EFFECT_IN_DOUBT"):
        graph.invoke({"log": []}, thread())
    assert bank == [7]


def test_a_call_may_follow_one_that_was_cancelled(saver, bank):
    async def node(_state):
        is_running = asyncio.Event()

        async def charge():
            if not is_running.is_set():
                is_running.set()
                await asyncio.Event().wait()
            return bank.charge(7)

        first = asyncio.create_task(aonce("charge", charge))
        await is_running.wait()
        first.cancel()
        with suppress(asyncio.CancelledError):
            await first
        return {"log": [await aonce("charge", charge, on_ambiguous="retry")]}

    found = asyncio.run(chain(saver, node=node).ainvoke({"log": []}, thread()))
    assert (found, bank) == ({"log": ["paid 7"]}, [7])


def test_a_loop_that_retries_what_follows_an_effect_gets_the_recorded_result(saver, bank):
    graph = chain(saver, node=lambda _: {"log": [once("charge", bank.charge, 7) for _ in range(2)]})
    assert graph.invoke({"log": []}, thread()) == {"log": ["paid 7"] * 2}
    assert bank == [7]


def test_aonce_without_await_is_no_condition(bank):
    with pytest.raises(TypeError, match="must be awaited"):
        bool(aonce("charge", bank.charge, 7))
