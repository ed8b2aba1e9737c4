"""A task's next attempt makes other tool calls than the one before."""

import asyncio
from contextlib import nullcontext

import pytest
from langchain_core.language_models import FakeListChatModel, GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import RetryPolicy

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.deploys import is_held
from tests.integrations.dropped_effects import ATTEMPTS, DroppedEffects, fail_slowly, with_own_key
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_node_retries import HI, graph_of
from tests.integrations.loop_checks import PROGRAM, execute, held, pay_in_step, refused, replayed, take_time
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


@tool
async def pay(order: int) -> str:
    """Pay an order, at a bank that ignores a key that it knows."""
    world.bank.setdefault(tallystick.current_run().effect_key, order)
    return "paid"


def call_of(order, id_="a"):
    return {"type": "tool_call", "id": id_, "name": "pay", "args": {"order": order}}


def reply_calling(function):
    return AIMessage("", tool_calls=[{"id": "a", "name": function.__name__, "args": {}}])


def run_attempts(first, second):
    """Run a node that loses its connection after `first()`, and awaits `second()` in its next attempt."""
    attempts = []

    async def node(_state):
        attempts.append(1)
        await (first if len(attempts) == 1 else second)()
        if len(attempts) == 1:
            raise ConnectionError

    async def body(agent):
        await run_graph(agent, graph_of(node), HI, model_calls={"attempts": 5}, **ATTEMPTS)

    return body


class TestDroppedEffects(DroppedEffects):
    stops_after_cleanup = False

    async def call(self, function, **options):
        graph = graph_of(ToolNode([tool(function)]))
        await run_graph(tallystick.current_run().agent, graph, {"messages": [reply_calling(function)]}, **options)

    async def call_subagent(self, function):
        await graph_of(ToolNode([tool(function)])).ainvoke({"messages": [reply_calling(function)]})


@pytest.mark.parametrize("is_skipped", [True, False])
@pytest.mark.parametrize("place", ["subgraph", "task", "step"])
def test_a_node_that_skips_the_place_of_its_payment_is_held(place, is_skipped):
    async def paying(_state=None):
        await pay.ainvoke({"order": 1})

    places = {"subgraph": lambda: graph_of(paying).ainvoke(HI), "task": task(paying), "step": lambda: pay_in_step(1)}
    with held("missing_call") if is_skipped else nullcontext():
        execute(run_attempts(places[place], (lambda: asyncio.sleep(0)) if is_skipped else places[place]))
    assert list(world.bank.values()) == [1]


@tool
async def search(text: str) -> str:
    """Search, without any effect."""
    return text


def test_a_node_may_choose_other_harmless_tools_after_another_reply_of_its_model():
    model = FakeListChatModel(responses=["a", "b"])

    async def research():
        await search.ainvoke({"text": (await model.ainvoke("What next?")).text})
        await pay_in_step(1)

    execute(run_attempts(research, research))
    assert (list(world.bank.values()), PROGRAM["warnings"]) == ([1], ())


@pytest.mark.parametrize("is_retried_run", [False, True])
@pytest.mark.parametrize("place", ["tool", "task", "subgraph"])
def test_the_calls_that_followed_a_retried_error_are_not_missed(place, is_retried_run):
    errors = [ConnectionError()]

    async def flaky(_state=None):
        """Fail once."""
        if errors:
            raise errors.pop()

    async def node(_state):
        places = {"tool": lambda: tool(flaky).ainvoke({}), "task": task(flaky)}
        try:
            await places.get(place, lambda: graph_of(flaky).ainvoke(HI))()
        except ConnectionError:
            await take_time(1)
            raise

    async def body(agent):
        options = {"attempts": 1 if is_retried_run else 2}
        await run_graph(agent, graph_of(node), HI, model_calls=options, tool_calls=options)

    execute(body, retries=int(is_retried_run))
    assert not errors


def test_a_retry_of_langgraph_gives_a_task_no_new_key():
    async def node(_state):
        await task(with_own_key)(1)
        if len(world.bank) == 1:
            raise ConnectionError

    graph = StateGraph(MessagesState).add_node(node, retry_policy=RetryPolicy()).add_edge(START, "node").compile()
    with refused("EFFECT_IN_DOUBT"):
        execute(lambda agent: run_graph(agent, graph, {"messages": []}))
    assert len(world.bank) == 1


def test_a_node_that_drops_some_of_its_calls_is_held():
    def first():
        return asyncio.gather(*(pay.ainvoke(call_of(order, f"c{order}")) for order in range(6)))

    with held("missing_call"):
        execute(run_attempts(first, lambda: pay.ainvoke(call_of(0, "c0"))))


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("follows_reply", [False, True])
@pytest.mark.parametrize(("decision", "paid"), [("keep", [1]), ("repeat", [1, 2])])
def test_a_run_is_held_before_a_call_without_an_id_pays_with_a_new_key(decision, paid, follows_reply):
    async def paying(order):
        if follows_reply:
            await FakeListChatModel(responses=["Pay."]).ainvoke("What next?")
        await pay.ainvoke({"order": order})

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            assert (await is_held(run)).divergence.code == "changed_arguments"
            assert list(world.bank.values()) == [1]
            await run.resolve(decision)
            await run.result(timeout_s=60)

    PROGRAM["body"] = run_attempts(lambda: paying(1), lambda: paying(2))
    simulate(scenario)
    assert list(world.bank.values()) == paid


def test_but_it_may_follow_its_earlier_call_with_a_new_one():
    async def second():
        await pay.ainvoke({"order": 1})
        await pay.ainvoke({"order": 2})

    execute(run_attempts(lambda: pay.ainvoke({"order": 1}), second))
    assert (list(world.bank.values()), PROGRAM["warnings"]) == ([1, 2], ())


@pytest.mark.parametrize("retries", [0, 1])
def test_a_call_with_an_id_gets_its_key_for_other_arguments_only_in_a_retry(retries):
    with nullcontext() if retries else refused("EFFECT_IN_DOUBT"):
        execute(run_attempts(lambda: pay.ainvoke(call_of(1)), lambda: pay.ainvoke(call_of(2))), retries=retries)
    assert list(world.bank.values()) == [1]


def test_calls_that_share_an_id_keep_their_keys_in_any_order():
    model = GenericFakeChatModel(
        messages=iter([AIMessage("", tool_calls=[call_of(1), call_of(2)])]), disable_streaming=True
    )

    async def reply(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    async def tools(state):
        first, second = state["messages"][-1].tool_calls
        if not world.bank:
            await pay.ainvoke(first)
            raise ConnectionError
        return {"messages": await asyncio.gather(pay.ainvoke(second), pay.ainvoke(first))}

    async def body(agent):
        graph = StateGraph(MessagesState).add_sequence([reply, tools]).add_edge(START, "reply").compile()
        await run_graph(agent, graph, HI, **ATTEMPTS)

    execute(body)
    assert (list(world.bank.values()), PROGRAM["warnings"]) == ([1, 2], ())


def test_the_order_of_a_set_does_not_identify_a_call():
    order_of_insertion = [{0, 8}, {8, 0}]
    assert [*order_of_insertion[0]] != [*order_of_insertion[1]]

    @tool
    async def pay_all(orders: set[int]) -> None:
        """Pay several orders."""
        world.bank[tallystick.current_run().effect_key] = sorted(orders)

    def attempt():
        return pay_all.ainvoke({"orders": order_of_insertion.pop()})

    execute(run_attempts(attempt, attempt))
    assert (list(world.bank.values()), PROGRAM["warnings"]) == ([[0, 8]], ())


@pytest.mark.parametrize("fails", [True, False])
def test_the_run_has_a_warning_if_the_cleanup_of_a_cancelled_node_fails(fails):
    async def node(_state):
        await pay_in_step(1)
        try:
            await asyncio.Event().wait()
        finally:
            await (fail_slowly() if fails else pay_in_step(-1))

    async def scenario(cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            await cluster.sleep(5)
            await run.cancel()
            await has_status(run, "cancelled")
        return (await run.info()).warnings

    PROGRAM["body"] = lambda agent: run_graph(agent, graph_of(node), HI)
    assert ["a cleanup may be incomplete" in each for each in simulate(scenario)] == [True] * fails
    assert list(world.bank.values()) == ([1] if fails else [1, -1])
