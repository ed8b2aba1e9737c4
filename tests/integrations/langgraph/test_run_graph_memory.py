"""Which earlier turns a graph continues under `run_graph`."""

import asyncio
import gc
import operator
from contextlib import nullcontext
from typing import Annotated, TypedDict

import pytest
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import MessagesState, StateGraph

import tallystick
from tallystick.integrations.langgraph import TallystickSaver, run_graph
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.test_run_graph import deploy, deployed
from tests.integrations.loop_checks import execute, refused
from tests.simulated.workflows.harness import has_status
from tests.wait import until

pytestmark = pytest.mark.slow


class Invoices(TypedDict):
    day: str
    due: Annotated[list[str], operator.add]


class ChatWithInvoices(Invoices):
    messages: list


def billing(state=Invoices, **options):
    builder = StateGraph(state).add_node("collect", lambda state: {"due": [state["day"]]})
    return builder.set_entry_point("collect").compile(**options)


def chat(name):
    builder = StateGraph(MessagesState).add_node(name, lambda _: {"messages": [("ai", name)]})
    return builder.set_entry_point(name).compile(name=name)


@tallystick.workflow
async def nightly(agent, day):
    state = await run_graph(agent, deployed.graph, {"day": day, "due": []}, **deployed.options)
    await agent.sleep(60)
    return state["due"]


def two_nights(make_graph, **options):
    """Return what the second run of a nightly job finds due, and its warnings."""

    async def scenario(_cluster, client):
        deploy(make_graph(client), **options)
        async with client.worker(nightly):
            await (await client.agent("billing").start(nightly, "Monday")).result()
            run = await client.agent("billing").start(nightly, "Tuesday")
            return await run.result(), (await run.info()).warnings

    return simulate(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("key", [None, "invoices"])
def test_a_graph_without_messages_begins_each_turn_empty(key):
    assert two_nights(lambda _: billing(), key=key) == (["Tuesday"], ())


def test_retention_and_erasure_find_the_new_threads():
    async def scenario(_cluster, client):
        deploy(billing())
        await client.retention.set(tallystick.RetentionPolicy(max_mutations=1))
        async with client.worker(nightly):
            await has_status(run := await client.agent("billing").start(nightly, "Monday"), "waiting")
            assert not sum([each.mutations async for each in client.retention.run(prefix="langgraph/")])
            assert await run.result() == ["Monday"]
        assert [each async for each in client.agents(prefix="langgraph/")]
        await client.agent("billing").erase()
        assert not [each async for each in client.agents(prefix="langgraph/")]

    simulate(scenario)


@tallystick.workflow
async def count_messages(agent):
    return len((await run_graph(agent, deployed.graph, {"messages": [("user", "Hello")]}))["messages"])


def test_a_late_turn_deserializes_as_much_as_an_early_one(monkeypatch):
    counts, load = [], JsonPlusSerializer.loads_typed

    def counted(serde, data):
        counts[-1] += 1
        return load(serde, data)

    async def scenario(_cluster, client):
        deploy(chat("bot"))
        async with client.worker(count_messages):
            for number in range(1, 6):
                counts.append(0)
                assert await (await client.agent("ann").start(count_messages)).result() == 2 * number

    monkeypatch.setattr(JsonPlusSerializer, "loads_typed", counted)
    simulate(scenario)
    assert counts[-1] == counts[1]


@tallystick.workflow
async def long_chat(agent):
    for _ in range(12):
        await run_graph(agent, deployed.graph, {"messages": [("user", "Again")]}, {"configurable": {"thread_id": "t"}})
    await asyncio.sleep(120)  # Until it is due, even a cancelled timer keeps the context of its turn.
    gc.collect()
    return sum(type(each) is HumanMessage and vars(each).get("content") == "Again" for each in gc.get_objects())


def test_a_run_with_many_turns_does_not_keep_the_conversation_of_each():
    async def scenario(_cluster, client):
        deploy(chat("bot"))
        async with client.worker(long_chat):
            return await (await client.agent("ann").start(long_chat)).result()

    assert simulate(scenario) <= 3 * 12  # The contexts of a few timers may still have one each.


def test_a_named_thread_has_memory():
    assert two_nights(lambda _: billing(), config={"configurable": {"thread_id": "t"}}) == (["Monday", "Tuesday"], ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "make_graph", [lambda _: billing(ChatWithInvoices), lambda client: billing(checkpointer=TallystickSaver(client))]
)
def test_an_empty_input_that_would_reset_nothing_is_refused(make_graph):
    with refused("SHARED_THREAD"):
        two_nights(make_graph)


NAMED = {"config": {"configurable": {"thread_id": "ann"}}}


@tallystick.step
async def talk_in_step(_item):
    return await talk(tallystick.current_run().agent, "writer")


async def talk(agent, name, **options):
    return len((await run_graph(agent, chat(name), {"messages": [("user", "Go.")]}, **options))["messages"])


@pytest.mark.parametrize(
    ("options", "counts"),
    [([{}, {}], None), ([{"key": 1}] * 2, None), ([{"key": 1}, {"key": 2}], [2, 2]), ([NAMED] * 2, [2, 4])],
    ids=["default", "one key", "two keys", "named thread"],
)
def test_a_run_has_only_one_turn_on_a_default_thread(options, counts):
    async def body(agent):
        first = await talk(agent, "writer", **options[0])
        await agent.sleep(60)
        return [first, await talk(agent, "writer", **options[1])]

    with nullcontext() if counts else refused("SHARED_THREAD"):
        assert execute(body) == counts


def test_that_includes_a_turn_in_a_step_which_the_replay_skips():
    async def body(agent):
        await talk_in_step(1)
        await agent.sleep(60)
        await talk_in_step(2)

    with refused("SHARED_THREAD"):
        execute(body)


@tallystick.workflow
async def talking(agent, name, options):
    return await talk(agent, name, **options)


@pytest.mark.parametrize(
    ("name", "options", "is_continued"),
    [("payroll", {}, True), ("news", {}, False), ("news", NAMED, True), ("payroll", {"key": "item"}, False)],
)
def test_a_later_run_continues_a_default_thread_only_with_the_same_graph_and_no_key(name, options, is_continued):
    async def scenario(_cluster, client):
        await client.agent("ann").run(talking, "payroll", options)
        return await client.agent("ann").run(talking, name, options)

    with nullcontext() if is_continued else refused("SHARED_THREAD"):
        assert simulate(scenario) == 4


def test_a_scheduled_run_does_not_continue_a_default_thread():
    async def scenario(_cluster, client):
        async def failed():
            return [each async for each in client.runs() if each.status == "failed"]

        async with client.worker(talking):
            await client.agent("ann").run(talking, "news", {})
            await client.agent("ann").schedule("often", talking, "news", {}, cron="* * * * *")
            await until(failed, within_s=150)
            await client.agent("ann").get_run((await failed())[0].id).result()

    with refused("SHARED_THREAD"):
        simulate(scenario)


@pytest.mark.parametrize("is_child_first", [False, True])
def test_a_key_and_a_child_of_the_same_name_do_not_share_a_thread(is_child_first):
    @tallystick.workflow
    async def turn(agent, key):
        await run_graph(agent, chat("writer"), {"messages": [("user", agent.name)]}, key=key)

    async def scenario(_cluster, client):
        first, second = sorted([("lead", "0"), ("lead/0", None)], reverse=is_child_first)
        await client.agent(first[0]).run(turn, first[1])
        with pytest.raises(tallystick.Invalid, match=f"has the conversation of the agent '{first[0]}'"):
            await client.agent(second[0]).run(turn, second[1])

    simulate(scenario)
