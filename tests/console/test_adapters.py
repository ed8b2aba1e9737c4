"""The dialogs with the run of each adapter. Each test is skipped in an environment without its framework."""

from __future__ import annotations

import asyncio
import contextlib
import operator
from typing import Annotated, TypedDict

import pytest
from anyio.from_thread import start_blocking_portal
from playwright.sync_api import expect

import tallystick
import tests.integrations.conftest  # noqa: F401 - It switches off the tracing of the frameworks.
from tallystick._model.thread_names import THREADS, prefix_of_thread
from tests.console.harness import DEADLINE_S
from tests.console.test_actions import begin, button, finish, show
from tests.console.test_runs_page import status_of
from tests.wait import until_sync

pytestmark = pytest.mark.long

turns = []


@tallystick.workflow
async def takes_adapter_turn(agent):
    return await turns[-1](agent)


@contextlib.contextmanager
def running(client, turn):
    """Yield the agent and the handle of a run whose worker has a thread, since Playwright has this one's loop."""

    @contextlib.asynccontextmanager
    async def working():
        endpoints = ",".join(client.endpoints)
        async with tallystick.connect(endpoints, namespace=client.namespace) as own, own.worker(takes_adapter_turn):
            yield

    turns.append(turn)
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(working()):
        yield client.agent("ann"), client.agent("ann").start("takes_adapter_turn")


class Laps(TypedDict):
    laps: Annotated[int, operator.add]


def test_a_graph_pauses_between_two_nodes_from_its_agent_and_from_its_thread(tab, client):
    graphs = pytest.importorskip("langgraph.graph")
    from langgraph.types import interrupt

    from tallystick.integrations.langgraph import run_graph

    events, wanted = [], ["more"]

    async def lap(_state):
        events.append("begun")
        await asyncio.sleep(0.3)
        events.append("ended")
        return {"laps": 1}

    async def approve(_state):
        events.append(interrupt("Pay?"))

    builder = graphs.StateGraph(Laps).add_node(lap).add_node(approve).set_entry_point("lap")
    graph = builder.add_conditional_edges("lap", lambda _: "lap" if wanted else "approve").compile(name="laps")
    config = {"configurable": {"thread_id": "chat 7"}, "recursion_limit": 1000}
    thread = client.agent(prefix_of_thread(THREADS, "chat 7") + "graph")
    with running(client, lambda agent: run_graph(agent, graph, {"laps": 0}, config)) as (agent, handle):
        for shown in (agent, thread):
            known = len(events)
            until_sync(lambda known=known: len(events) > known + 2)
            finish(begin(page := show(tab, shown), "Pause"), "Pause")
            paused = list(events)
            dialog = begin(page, "Resume")
            page.wait_for_timeout(1000)  # Three nodes would have begun.
            assert (events, events[-1]) == (paused, "ended")
            finish(dialog, "Resume")
        wanted.clear()
        for action in ("Edit state", "Roll back"):
            dialog = begin(show(tab, thread, seq=1), action)
            expect(dialog.get_by_role("alert")).to_contain_text("An open run of ann")
            finish(dialog, "Close")
        dialog = begin(show(tab, agent), "Answer ann")
        dialog.get_by_role("textbox").fill('"go"')
        finish(dialog, "Send answer")
        assert handle.result(timeout_s=DEADLINE_S) == {"laps": events.count("begun")}
    expect(begin(show(tab, thread), "Pause").get_by_role("alert")).to_contain_text("Pause the agent that runs")
    finish(dialog, "Close")
    finish(begin(show(tab, thread, seq=1), "Roll back"), "Roll back")


def openai_turn(refund):
    agents = pytest.importorskip("agents")
    from agents.testing import ScriptedModel, assistant_message, function_call

    from tallystick.integrations.openai_agents import run_agent

    model = ScriptedModel([[function_call("refund", {"order": 0}, call_id="1")], [assistant_message("Done.")]])
    bot = agents.Agent(name="support", model=model, tools=[agents.function_tool(refund, needs_approval=True)])
    return lambda: run_agent(bot, "Refund it.")


def pydantic_turn(refund):
    pydantic_ai = pytest.importorskip("pydantic_ai")
    from pydantic_ai.models.test import TestModel

    from tallystick.integrations.pydantic_ai import TallystickDurability

    bot = pydantic_ai.Agent(TestModel(), name="support", capabilities=[TallystickDurability()])
    bot.tool_plain(requires_approval=True)(refund)
    return lambda: bot.run("Refund it.")


@pytest.mark.parametrize("make", [openai_turn, pydantic_turn])
def test_a_tool_that_is_approved_during_a_pause_is_called_after_it(tab, client, make):
    refunds = []

    async def refund(order: int) -> str:
        refunds.append(order)
        return "refunded"

    async def turn(_agent):
        await run()

    run = make(refund)
    with running(client, turn) as (agent, handle):
        expect(status_of(page := show(tab, agent))).to_have_text("waiting")
        finish(begin(page, "Pause"), "Pause")
        finish(begin(page, "Answer ann"), "Yes")
        expect(button(dialog := begin(page, "Resume"), "Resume")).to_be_visible()
        assert refunds == []
        finish(dialog, "Resume")
        handle.result(timeout_s=DEADLINE_S)
    assert refunds == [0]
