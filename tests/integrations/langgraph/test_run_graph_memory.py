"""Which earlier turns a graph continues under `run_graph`."""

import operator
from typing import Annotated, TypedDict

import pytest
from langgraph.graph import MessagesState, StateGraph

import tallystick
from tallystick.integrations.langgraph import TallystickSaver, run_graph
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.test_run_graph import deploy, deployed
from tests.integrations.loop_checks import PROGRAM, execute
from tests.simulated.workflows.harness import has_status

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


def test_a_named_thread_has_memory():
    assert two_nights(lambda _: billing(), config={"configurable": {"thread_id": "t"}}) == (["Monday", "Tuesday"], ())


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "make_graph", [lambda _: billing(ChatWithInvoices), lambda client: billing(checkpointer=TallystickSaver(client))]
)
def test_an_empty_input_that_resets_nothing_gives_a_warning(make_graph):
    due, (warning,) = two_nights(make_graph)
    assert due == ["Monday", "Tuesday"]
    assert "has an empty 'due'" in warning


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("options", "warnings"), [({}, 1), ({"key": "writer"}, 0), ({"config": {"configurable": {"thread_id": "ann"}}}, 0)]
)
def test_two_graphs_of_one_run_share_the_default_thread_only_with_a_warning(options, warnings):
    async def body(agent):
        await run_graph(agent, chat("triage"), {"messages": [("user", "Is this fraud?")]})
        await run_graph(agent, chat("writer"), {"messages": [("user", "Greet the customer.")]}, **options)

    execute(body)
    assert ["continues the thread of another graph" in each for each in PROGRAM["warnings"]] == [True] * warnings


CARRIED_OVER = "continues the default thread"


@pytest.mark.parametrize(
    ("options", "asks", "counts", "warnings"),
    [
        (lambda _item: {}, False, [2, 4], 1),
        (lambda _item: {}, True, [2, 4], 0),
        (lambda item: {"key": item}, False, [2, 2], 0),
        (lambda _item: {"config": {"configurable": {"thread_id": "ann"}}}, False, [2, 4], 0),
    ],
    ids=["items", "chat", "keys", "named thread"],
)
def test_a_loop_warns_if_one_item_gets_the_messages_of_another(options, asks, counts, warnings, caplog):
    async def body(agent):
        seen = []
        for item in ("first", "second"):
            if asks:
                await agent.ask(f"What is {item}?")
            state = await run_graph(agent, chat("writer"), {"messages": [("user", item)]}, **options(item))
            seen.append(len(state["messages"]))
        return seen

    assert execute(body, answers=[True] * 2 * asks) == counts
    assert caplog.text.count(CARRIED_OVER) == warnings


@pytest.mark.parametrize("key", [None, "item"])
def test_a_key_that_comes_again_in_another_run_gives_a_warning(key):
    @tallystick.workflow
    async def job(agent, key):
        await run_graph(agent, chat("writer"), {"messages": [("user", "Go.")]}, key=key)

    async def scenario(_cluster, client):
        async with client.worker(job):
            for _ in range(2):
                await (run := await client.agent("jobs").start(job, key)).result()
        return (await run.info()).warnings

    assert [CARRIED_OVER in each for each in simulate(scenario)] == [True] * bool(key)


def test_the_graph_of_another_run_gives_that_warning_too():
    @tallystick.workflow
    async def job(agent, name):
        await run_graph(agent, chat(name), {"messages": [("user", name)]})

    async def warnings_of(run):
        await run.result()
        return len((await run.info()).warnings)

    async def scenario(_cluster, client):
        async with client.worker(job):
            names = ["payroll", "payroll", "newsletter"]
            return [await warnings_of(await client.agent("jobs").start(job, name)) for name in names]

    assert simulate(scenario) == [0, 0, 1]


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
