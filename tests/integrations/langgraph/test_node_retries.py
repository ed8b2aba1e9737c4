"""Which errors of a graph's own code get another attempt, and what its checks may miss in that attempt."""

from contextlib import suppress

import pytest
from langchain_core.language_models import FakeListChatModel
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph

import tallystick
from tallystick.integrations.langgraph import run_graph
from tests.integrations.changed_checks import after_kill_in_tool
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import PROGRAM, execute

pytestmark = pytest.mark.slow

HI = {"messages": [("user", "hi")]}


def graph_of(node):
    return StateGraph(MessagesState).add_node("node", node).add_edge(START, "node").compile()


@pytest.mark.parametrize(
    ("error", "options", "outcome"),
    [
        (PermissionError, None, "refused"),
        (PermissionError, {"attempts": 3}, "refused"),
        (PermissionError, {"retry_on": PermissionError}, "passed"),
        (ConnectionError, None, "passed"),
    ],
)
def test_only_retry_on_lets_another_attempt_overrule_a_refusal(error, options, outcome):
    errors = [error()]

    async def guard(_state):
        if errors:
            raise errors.pop()

    async def body(agent):
        try:
            await run_graph(agent, graph_of(guard), HI, model_calls=options)
        except PermissionError:
            return "refused"
        return "passed"

    assert execute(body) == outcome


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_task_that_no_longer_calls_its_tool_leaves_a_warning(is_refused):
    @tool
    async def pay() -> str:
        """Pay, and lose the connection at the first call."""
        calls.append(1)
        if len(calls) == 1:
            raise ConnectionError
        return "paid"

    async def guarded(_state):
        if not (calls and is_refused):
            await pay.ainvoke({})

    async def body(agent):
        await run_graph(agent, graph_of(guarded), HI)

    calls = []
    execute(body, retries=1)
    assert ["had begun tool/pay" in each for each in PROGRAM["warnings"]] == [True] * is_refused


def test_so_it_does_after_a_kill_at_the_start_of_that_tool():
    async def turn(agent, pay, *, rejects):
        async def guarded(_state):
            if not rejects:
                await tool(pay).ainvoke({"amount": 3})

        await run_graph(agent, graph_of(guarded), HI)

    async def warnings_of(run):
        await run.result(timeout_s=60)
        return (await run.info()).warnings

    assert ["had begun tool/pay" in each for each in after_kill_in_tool(turn, warnings_of)] == [True]


@pytest.mark.parametrize("is_strict", [False, True])
def test_a_verdict_on_an_earlier_reply_is_not_used_silently(is_strict):
    async def judge(_state):
        if errors:
            raise errors.pop()

    async def checked(_state):
        await graph_of(judge).ainvoke({"messages": [await model.ainvoke("hi")]})

    @tallystick.workflow(name="judged", strict=is_strict)
    async def judged(agent):
        with suppress(tallystick.Invalid):
            return bool(await run_graph(agent, graph_of(checked), HI))

    async def scenario(_cluster, client):
        async with client.worker(judged):
            run = await client.agent("ann").start(judged)
            return await run.result(), (await run.info()).warnings

    errors, model = [ConnectionError()], FakeListChatModel(responses=["first", "second"])
    has_finished, warnings = simulate(scenario)
    assert bool(has_finished) is not is_strict
    assert ["another input than before" in each for each in warnings] == [True]
