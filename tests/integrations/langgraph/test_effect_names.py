"""Calls of `once` that share a name: each gets its own effect or an error, and none is made twice."""

from __future__ import annotations

import asyncio
import itertools
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.metadata import version
from typing import Annotated, TypedDict

import pytest
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.channels.delta import DeltaChannel
from langgraph.config import get_config
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.prebuilt import ToolNode, ToolRuntime
from langgraph.types import Command, RetryPolicy, Send, interrupt
from pydantic import SecretStr

from tallystick import Conflict, Invalid
from tallystick.integrations.langgraph import aonce, once
from tallystick.integrations.langgraph.effects import calls as effect_calls
from tallystick.integrations.langgraph.saver.names import effects_agent
from tests.integrations.langgraph.forks import run_program
from tests.integrations.langgraph.graphs import Log, chain, everything, thread

HAS_IDS = not version("langgraph-prebuilt").startswith("1.1.")
needs_ids = pytest.mark.skipif(not HAS_IDS, reason="its ToolNode does not say which tool call is running")
AT_ONCE = RetryPolicy(initial_interval=0, jitter=False)
IN_USE = "already uses the name 'charge'"


class Bank(list):
    def charge(self, invoice, *_more):
        self.append(invoice)
        return f"paid {invoice}"


@pytest.fixture
def bank():
    return Bank()


class Order:
    """Lets parallel calls pass one after the other, in the order of their keys. Other keys fail."""

    def __init__(self, *keys):
        self.set(*keys)

    def set(self, *keys):
        self.keys, self.done = keys, {key: threading.Event() for key in keys}

    def run(self, key, function):
        for before in self.keys[: self.keys.index(key) if key in self.keys else None]:
            assert self.done[before].wait(60)
        if key not in self.keys:
            raise ConnectionError
        try:
            return function()
        finally:
            self.done[key].set()


def asking(*invoices, ids="call"):
    calls = [{"name": "pay", "args": {"invoice": each}, "id": f"{ids}-{n}"} for n, each in enumerate(invoices)]
    return {"messages": [AIMessage("", tool_calls=calls)]}


def pay_tool(function):
    return tool("pay", description="Pay an invoice.")(function)


def answers(state):
    return [each.content for each in state["messages"] if each.type == "tool"]


def tools(saver, function, state=MessagesState):
    return chain(saver, state, tools=ToolNode([pay_tool(function)]))


@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "async"])
@pytest.mark.parametrize("invoices", [(7, 8, 9), (7, 7, 8, 8)], ids=["different", "equal"])
def test_each_different_tool_call_has_its_own_effect_or_is_refused(saver, bank, caplog, is_async, invoices):
    def pay(invoice: int):
        return once("charge", bank.charge, invoice)

    async def apay(invoice: int):
        return await aonce("charge", bank.charge, invoice)

    def run():
        graph, given = tools(saver, apay if is_async else pay), asking(*invoices)
        return asyncio.run(graph.ainvoke(given, thread())) if is_async else graph.invoke(given, thread())

    if HAS_IDS:
        assert (answers(run()), sorted(bank)) == ([f"paid {each}" for each in invoices], sorted({*invoices}))
        assert caplog.text.count("`once` takes this call") == len(invoices) - len(bank)
    else:
        with pytest.raises(Invalid, match=IN_USE):
            run()
        assert len(bank) <= 1


def test_a_name_with_the_id_of_the_tool_call_works_in_every_version(saver, bank):
    def pay(invoice: int, runtime: ToolRuntime):
        return once(f"charge-{runtime.tool_call_id}", bank.charge, invoice)

    assert (answers(tools(saver, pay).invoke(asking(7, 7), thread())), bank) == (["paid 7"] * 2, [7, 7])


@needs_ids
def test_equal_tool_calls_share_their_effect_in_either_order(new_saver, bank):
    order = Order("call-0")

    def pay(invoice: int, runtime: ToolRuntime):
        return order.run(runtime.tool_call_id, lambda: once(f"charge-{invoice}", lambda: bank.charge(invoice)))

    with pytest.raises(ConnectionError):
        tools(new_saver(), pay).invoke(asking(7, 7), thread())
    order.set("call-1", "call-0")
    assert (answers(tools(new_saver(), pay).invoke(None, thread())), bank) == (["paid 7"] * 2, [7])


@needs_ids
def test_equal_tool_calls_with_different_effects_are_refused(saver, bank):
    unpaid = [7, 8]
    with pytest.raises(Invalid, match=IN_USE):
        tools(saver, lambda invoice: once("charge", bank.charge, unpaid.pop())).invoke(asking(0, 0), thread())
    assert len(bank) == 1


@needs_ids
def test_different_tool_calls_make_equal_effects_of_their_own(saver, bank):
    tools(saver, lambda invoice: once("charge", bank.charge, 30)).invoke(asking(7, 8), thread())
    assert bank == [30, 30]


def add_all(messages, writes):
    return add_messages(messages, [each for write in writes for each in write])


class DeltaMessages(TypedDict):
    messages: Annotated[list, DeltaChannel(add_all)]


@pytest.mark.long(keep=2)
@needs_ids
@pytest.mark.parametrize("shape", ["plain", "delta", "subgraph", "send"])
def test_a_tool_call_that_had_not_begun_may_come_first_in_a_replay(new_saver, bank, shape):
    order, clock, keys = Order(7), itertools.count(), []

    def charge(invoice, _time, effect_key):
        keys.append(effect_key)
        return bank.charge(invoice)

    def pay(invoice: int):
        return order.run(invoice, lambda: once("charge", charge, invoice, next(clock)))

    def graph():
        if shape == "subgraph":
            return chain(new_saver(), MessagesState, inner=tools(None, pay))
        if shape == "send":
            builder = StateGraph(MessagesState).add_node("tools", ToolNode([pay_tool(pay)]))
            return builder.add_conditional_edges(START, lambda _: [Send("tools", asking(7, 8))]).compile(new_saver())
        return tools(new_saver(), pay, DeltaMessages if shape == "delta" else MessagesState)

    with pytest.raises(ConnectionError):
        graph().invoke({"messages": []} if shape == "send" else asking(7, 8), thread())
    order.set(8, 7)
    assert (answers(graph().invoke(None, thread())), bank, len(set(keys))) == (["paid 7", "paid 8"], [7, 8], 2)


@needs_ids
def test_tool_calls_keep_their_results_after_an_interrupt_in_another_order(saver, bank):
    order = Order(7, 8)

    def pay(invoice: int):
        receipt = order.run(invoice, lambda: once("charge", lambda: bank.charge(invoice)))
        return f"{receipt}, {interrupt('?')}" if invoice == 8 else receipt

    tools(saver, pay).invoke(asking(7, 8), thread())
    order.set(8, 7)
    assert answers(tools(saver, pay).invoke(Command(resume="ok"), thread())) == ["paid 7", "paid 8, ok"]
    assert bank == [7, 8]


@pytest.mark.parametrize(
    "invoices", [(7,), pytest.param((7, 8), marks=needs_ids), pytest.param((7, 7), marks=needs_ids)]
)
def test_a_node_that_asks_its_model_again_does_not_pay_for_the_new_ids(saver, bank, invoices):
    rounds = itertools.count()

    def pay(invoice: int):
        return once("charge", bank.charge, invoice)

    def node(_state):
        found = ToolNode([pay_tool(pay)]).invoke(asking(*invoices, ids=next(rounds)))
        return {"log": [*answers(found), interrupt("?")]}

    chain(saver, node=node).invoke({"log": []}, thread())
    found = chain(saver, node=node).invoke(Command(resume="ok"), thread())
    assert (found["log"], sorted(bank)) == ([*(f"paid {each}" for each in invoices), "ok"], [*invoices])


@needs_ids
def test_a_new_id_with_new_arguments_is_refused_if_it_could_be_either_of_two_effects(saver, bank):
    asked = [asking(7, 8, ids="first"), asking(9, ids="second")]

    def pay(invoice: int):
        return once("charge", bank.charge, invoice)

    graph = chain(saver, node=lambda _: [ToolNode([pay_tool(pay)]).invoke(asked.pop(0)), interrupt("?")])
    graph.invoke({"log": []}, thread())
    with pytest.raises(Invalid, match=IN_USE):
        graph.invoke(Command(resume="ok"), thread())
    assert sorted(bank) == [7, 8]


class Model(GenericFakeChatModel):
    def bind_tools(self, *_args, **_options):
        return self


def test_an_agent_pays_for_each_tool_call_once_although_its_tools_are_retried(saver, bank):
    agents, failed = pytest.importorskip("langchain.agents"), set()

    def pay(invoice: int, runtime: ToolRuntime):
        receipt = once("charge", bank.charge, invoice)
        if runtime.tool_call_id not in failed:
            failed.add(runtime.tool_call_id)
            raise ConnectionError
        return receipt

    model = Model(messages=iter([*asking(7, 7, 8)["messages"], AIMessage("Done.")]))
    retry = agents.middleware.ToolRetryMiddleware(initial_delay=0, jitter=False)
    agent = agents.create_agent(model, [pay_tool(pay)], middleware=[retry], checkpointer=saver)
    found = agent.invoke({"messages": [("user", "Pay.")]}, thread())
    assert (answers(found), sorted(bank)) == (["paid 7", "paid 7", "paid 8"], [7, 7, 8])


def changing_one_dict(bank):
    order = {"connection": object()}
    return lambda n: order.update(invoice=n) or once("charge", bank.charge, 7, order)


def invoking_a_tool(bank):
    def pay(invoice: int):
        return once("charge", bank.charge, invoice)

    return lambda _n: pay_tool(pay).invoke({"invoice": 7})


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda bank: lambda n: once("charge", bank.charge, n), id="arguments"),
        pytest.param(lambda bank: lambda n: once("charge", lambda: bank.charge(n)), id="closures"),
        pytest.param(lambda bank: lambda _: once("charge", bank.charge, 7, object()), id="objects"),
        pytest.param(lambda bank: lambda n: once("charge", bank.charge, 7, SecretStr(str(n))), id="masked"),
        changing_one_dict,
        invoking_a_tool,
    ],
)
def test_a_second_effect_in_a_loop_is_refused_in_each_execution(saver, bank, make):
    pay, receipts = make(bank), []
    graph = chain(saver, node=lambda _: receipts.extend(pay(n) for n in (7, 8)))
    for given in ({"log": []}, None):
        with pytest.raises(Invalid, match=IN_USE):
            graph.invoke(given, thread())
    assert (receipts, bank) == (["paid 7"] * 2, [7])


def test_the_functional_api_has_a_name_for_its_entrypoint_and_one_for_its_tasks(saver, bank):
    pay = task(lambda invoice: once("charge", bank.charge, invoice), name="pay")

    @entrypoint(checkpointer=saver)
    def main(_):
        once("charge", bank.charge, 1)
        assert pay(7).result() == "paid 7"
        with pytest.raises(Invalid):
            pay(8).result()
        once("charge", bank.charge, 2)

    with pytest.raises(Invalid, match=IN_USE):
        main.invoke(0, thread())
    assert bank == [1, 7]


def test_a_refused_call_stays_refused_when_it_comes_first(new_saver, bank):
    invoices = [7, 8]

    def node(_state):
        receipts = {}
        for invoice in invoices:
            with suppress(Invalid):
                receipts[invoice] = once("charge", bank.charge, invoice)
        return {"log": [*receipts.items(), interrupt("?")]}

    chain(new_saver(), node=node).invoke({"log": []}, thread())
    invoices.reverse()
    assert chain(new_saver(), node=node).invoke(Command(resume="ok"), thread()) == {"log": [(7, "paid 7"), "ok"]}
    assert bank == [7]


def test_a_call_whose_result_another_has_taken_says_so(saver, bank):
    invoices = [7]
    graph = chain(saver, node=lambda _: [[once("charge", bank.charge, each) for each in invoices], interrupt("?")])
    graph.invoke({"log": []}, thread())
    invoices.insert(0, 8)
    with pytest.raises(Invalid, match="check which of the two has happened"):
        graph.invoke(Command(resume="ok"), thread())
    with pytest.raises(Invalid, match="did not run its effect"):  # Now it is known which call is the second one.
        graph.invoke(None, thread())
    assert bank == [7]


def test_changed_arguments_get_the_recorded_result_after_a_retry_and_an_interrupt(saver, bank, blocking_client, caplog):
    clock = itertools.count()

    def node(_state):
        now = next(clock)
        receipt = once("charge", lambda *_: bank.charge(7), f"password-{now}", threading.Lock())
        if now == 0:
            raise ConnectionError
        return {"log": [receipt, interrupt("?")]}

    graph = StateGraph(Log).add_node(node, retry_policy=AT_ONCE).add_edge(START, "node").compile(saver)
    graph.invoke({"log": []}, thread())
    assert (graph.invoke(Command(resume="ok"), thread()), bank) == ({"log": ["paid 7", "ok"]}, [7])
    assert caplog.text.count("first called with other arguments") == 2
    assert "password" not in caplog.text + everything(blocking_client)
    assert not saver._running_tasks._tasks


def test_a_node_may_retry_its_effect_and_repeat_the_call(saver, bank):
    connection, keys = object(), []

    def charge(invoice, _connection, effect_key):
        keys.append(effect_key)
        if len(keys) == 1:
            raise ConnectionError
        return bank.charge(invoice)

    def node(_state):
        with suppress(ConnectionError):
            once("charge", charge, 7, object())
        with pytest.raises(Invalid, match=IN_USE):  # It would get the key of invoice 7.
            once("charge", charge, 8, connection, on_failed="retry")
        return {"log": [once("charge", charge, 7, connection, on_failed="retry") for _ in range(2)]}

    assert chain(saver, node=node).invoke({"log": []}, thread()) == {"log": ["paid 7"] * 2}
    assert (bank, keys) == ([7], keys[:1] * 2)


@needs_ids
def test_two_savers_that_resume_a_thread_at_once_agree_on_its_effects(new_saver, bank):
    invoices = [*range(6)]
    together = threading.Barrier(2 * len(invoices), timeout=60)

    def pay(invoice: int):
        together.wait()
        with suppress(Conflict):  # The other saver is making this effect.
            receipts.append((invoice, once("charge", bank.charge, invoice)))
        interrupt("?")

    receipts, config = [], thread() | {"max_concurrency": 10}
    tools(new_saver(), pay).invoke(asking(*invoices), config, interrupt_before=["tools"])
    # LangChain changes the process's warning filters while it builds a tool, so two threads must not do that at once.
    graphs = [tools(new_saver(), pay) for _ in range(2)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda graph: graph.invoke(None, config), graphs))
    assert (sorted(bank), set(receipts)) == (invoices, {(each, f"paid {each}") for each in invoices})


def test_the_calls_of_a_task_are_kept_until_each_run_has_ended_it_and_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(effect_calls, "RUNNING_TASKS", 2)
    running = effect_calls.RunningTasks()
    first, second = (running.taken("t", "task", began, 1, "name") for began in (1.0, 2.0))
    running.end("t", "task")
    assert running.taken("t", "task", 2.0, 1, "name") is second is not first
    for other in "ab":
        running.taken("t", other, 1.0, 1, "name")
    assert running.taken("t", "task", 2.0, 1, "name") is not second


def released_step(client):
    """Returns the agent and the name of the step that `once("charge", ...)` of 0.2.0 and 0.3.0 uses in this node."""
    configurable = get_config()["configurable"]
    agent = effects_agent("langgraph/t/graph", configurable["checkpoint_map"][""])
    return client.agent(agent), f"{configurable['__pregel_task_id']}/charge"


@pytest.mark.parametrize("is_completed", [True, False], ids=["completed", "in flight"])
def test_an_effect_of_a_release_keeps_its_result_and_its_key(saver, blocking_client, is_completed):
    keys = []

    def old(invoice: int):
        agent, name = released_step(blocking_client)
        keys.append(agent.steps.begin(name).step.effect_key)
        if is_completed:
            agent.steps.complete(name, 1, "old")
        interrupt("?")

    def new(invoice: int):
        return once("charge", lambda effect_key: keys.append(effect_key) or "new", on_ambiguous="retry")

    tools(saver, old).invoke(asking(7), thread())
    found = answers(tools(saver, new).invoke(Command(resume="ok"), thread()))
    assert (found, keys) == ((["old"], keys[:1]) if is_completed else (["new"], keys[:1] * 2))


@pytest.mark.parametrize("invoices", [(7, 8), (8, 7)])
def test_an_effect_of_a_release_that_two_tool_calls_share_is_not_made_again(saver, blocking_client, bank, invoices):
    order = Order(*invoices)

    def old(_state):
        agent, name = released_step(blocking_client)
        agent.step(name, bank.charge, 7)
        interrupt("?")

    def new(invoice: int):
        return order.run(invoice, lambda: once("charge", bank.charge, invoice))

    chain(saver, MessagesState, tools=old).invoke(asking(7, 8), thread())
    with pytest.raises(Invalid, match="check which of the two has happened"):
        tools(saver, new).invoke(Command(resume="ok"), thread())
    assert bank == [7]


def test_a_release_finds_the_effect_of_a_tool(saver, blocking_client, bank):
    def new(invoice: int):
        return [once("charge", bank.charge, invoice), interrupt("?")]

    def old(invoice: int):
        agent, name = released_step(blocking_client)
        return agent.step(name, bank.charge, invoice)

    tools(saver, new).invoke(asking(7), thread())
    assert (answers(tools(saver, old).invoke(Command(resume="ok"), thread())), bank) == (["paid 7"], [7])


PROGRAM = """
import os, signal, sys
from tallystick.integrations.langgraph import TallystickSaver, once
from tests.integrations.langgraph.graphs import thread
from tests.integrations.langgraph.test_effect_names import Order, asking, tools

def charge(invoice, effect_key):
    print(effect_key, flush=True)
    if invoice == 8:
        os.kill(os.getpid(), signal.SIGKILL)
    return f"paid {invoice}"

def pay(invoice: int):
    return order.run(invoice, lambda: once("charge", charge, invoice))

order = Order(7, 8)
tools(TallystickSaver(sys.argv[1], namespace=sys.argv[2]), pay).invoke(asking(7, 8), thread())
"""


@pytest.mark.long
@needs_ids
def test_the_second_tool_call_keeps_its_key_after_a_kill(endpoints, namespace, saver):
    code, output = run_program(PROGRAM, endpoints, namespace)
    assert code == -signal.SIGKILL
    order, (first, second) = Order(8, 7), output.split()

    def pay(invoice: int):
        return order.run(
            invoice, lambda: once("charge", lambda _, effect_key: effect_key, invoice, on_ambiguous="retry")
        )

    assert first != second
    assert answers(tools(saver, pay).invoke(None, thread())) == ["paid 7", second]
