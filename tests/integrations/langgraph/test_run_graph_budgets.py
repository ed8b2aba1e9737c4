"""A graph can't keep spending after its budget has run out."""

import asyncio
from contextlib import suppress

import pytest
from langchain_core.caches import InMemoryCache
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import simulate
from tests.integrations.langgraph.test_run_graph import Model, deploy, deployed, job, outcome, sequence
from tests.simulated.workflows.harness import has_status, killed_afterwards

pytestmark = pytest.mark.slow

PRICE = {"input_tokens": 1, "output_tokens": 1}
ONE_AT_A_TIME = {"limit": tallystick.Limit("late calls", concurrency=1)}
paid = []


class Paid(Model):
    async def parts(self, _messages):
        paid.append("model")
        yield "hi"


async def model():
    await Paid().ainvoke("hi")


async def blocking_model():
    def replies():
        paid.append("model")
        yield AIMessage("hi", usage_metadata={"input_tokens": 1, "output_tokens": 1, "total_tokens": 2})

    GenericFakeChatModel(messages=replies(), disable_streaming=True).invoke("hi")


async def report():
    """Pay a provider directly."""
    paid.append("report")
    tallystick.usage(dollars=1)


async def paid_tool():
    await tool(report).ainvoke({})


async def subgraph():
    await sequence(model).ainvoke({"log": []})


async def caught():
    with suppress(Exception):
        await model()


@tallystick.step
async def use_up():
    tallystick.usage(dollars=1)


@tallystick.workflow(budget={"dollars": 1})
async def cleaning_up(agent, turns):
    try:
        await use_up()
    finally:
        for number in range(turns):
            await run_graph(agent, deployed.graph, {"log": []}, price=PRICE, **deployed.options)
            if number == 4:
                await agent.sleep(20)


def paid_calls(node, **options):
    return paid_calls_of(sequence(node), **options)


def paid_calls_of(graph, turns=1, status="failed", **options):
    async def scenario(cluster, client):
        async with killed_afterwards(cluster, cleaning_up):
            run = await client.agent("ann").start(cleaning_up, turns)
            await cluster.sleep(10)
        async with client.worker(cleaning_up):
            await cluster.sleep(60)
            await has_status(run, status)
        assert ("since the budget" in str((await run.info()).error)) == (status == "failed")

    paid.clear()
    deploy(graph, **options)
    simulate(scenario)
    return len(paid)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("call", [model, report, paid_tool])
def test_many_turns_share_ten_calls_across_a_suspension(call):
    assert paid_calls(call, turns=13) == 10


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("call", [model, blocking_model, report, paid_tool, subgraph, caught])
def test_a_node_cannot_loop_over_paid_calls(call):
    async def node():
        for _ in range(13):
            await call()

    assert paid_calls(node) == (11 if call is report else 10)  # A report follows the call that it pays for.


def test_the_count_outlasts_a_kill_within_a_node():
    async def node():
        for _ in range(13):
            await model()
            await asyncio.sleep(3)

    assert paid_calls(node) == 10


@pytest.mark.parametrize("call", [model, paid_tool])
def test_calls_that_have_waited_for_a_permit_are_refused_too(call):
    async def node():
        await asyncio.gather(*(call() for _ in range(13)))

    assert paid_calls(node, model_calls=ONE_AT_A_TIME, tool_calls=ONE_AT_A_TIME) == 10


def test_a_cleanup_may_make_ten_calls():
    assert paid_calls(model, turns=10, status="cancelled") == 10


@tallystick.workflow(budget={"dollars": 5})
async def without_price(agent):
    await run_graph(agent, deployed.graph, {"log": []})
    await agent.receive()


@pytest.mark.parametrize("figures", [{}, {"input_tokens": 10, "dollars": 1}])
def test_a_check_asks_for_no_price_if_a_graph_calls_no_model(figures):
    async def node():
        if figures:
            tallystick.usage(**figures)

    async def scenario(_cluster, client):
        async with client.worker(without_price):
            await has_status(await client.agent("ann").start(without_price), "waiting")
        assert (await client.check_runs(without_price))[0].is_unchanged

    deploy(sequence(node))
    simulate(scenario)


def test_a_reply_from_the_cache_of_langchain_costs_nothing():
    model = Model(cache=InMemoryCache())

    async def ask():
        return (await model.ainvoke("hi")).content

    deploy(sequence(ask, ask, ask), price=lambda *_: 1)
    ended = outcome(job)

    assert (ended.result, ended.usage["dollars"]) == (["done: hi"] * 3, 1)


@pytest.mark.parametrize(
    "details",
    [
        {"cache_read": 5, "cache_creation": 3},
        {"priority_cache_read": 5, "priority_cache_creation": 3, "priority": 1},
        {"cache_read": 5, "cache_creation": 0, "ephemeral_5m_input_tokens": 1, "ephemeral_1h_input_tokens": 2},
    ],
)
def test_the_tokens_in_the_cache_of_a_provider_have_their_own_prices(details):
    used = {"input_tokens": 9, "output_tokens": 0, "total_tokens": 9, "input_token_details": details}

    async def ask():
        await GenericFakeChatModel(
            messages=iter([AIMessage("hi", usage_metadata=used)]), disable_streaming=True
        ).ainvoke("hi")

    deploy(sequence(ask), price=PRICE | {"input_tokens": 1e6, "cached_input_tokens": 1e7, "cache_write_tokens": 1e8})

    assert outcome(job).usage["dollars"] == 351
