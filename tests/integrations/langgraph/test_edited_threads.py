"""A person calls `update_state` while a turn of `run_graph` waits."""

from typing import TypedDict

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

import tallystick
from tallystick.integrations.langgraph import TallystickSaver
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.graphs import thread
from tests.integrations.langgraph.test_run_graph import answer_next, chat, deploy, job
from tests.integrations.langgraph.test_run_graph_cancels import bot
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


class Order(TypedDict, total=False):
    log: list[str]
    amount: int
    is_approved: bool


async def draft(_state):
    return {"amount": 40}


async def review(state):
    return {"is_approved": state["amount"] < 10 or interrupt(f"Pay {state['amount']}?")}


async def pay(state):
    if state["is_approved"]:
        world.bank[tallystick.current_run().effect_key] = state["amount"]


async def edited(client, workflow, graph, values, as_node, *args):
    """Start a turn, edit its thread once it waits, and return the run."""
    deploy(graph := graph.copy({"checkpointer": TallystickSaver(client)}))
    run = await client.agent("ann").start(workflow, *args)
    await has_status(run, "waiting")
    await graph.aupdate_state(thread("ann"), values, as_node=as_node)
    return run, graph


def orders(second=review):
    return StateGraph(Order).add_sequence([draft, ("review", second), pay]).add_edge(START, "draft").compile()


@pytest.mark.parametrize("amount", [400, 4])
def test_an_edited_state_is_reviewed_again_or_leaves_a_warning(amount):
    async def scenario(_cluster, client):
        async with client.worker(job):
            run, _ = await edited(client, job, orders(), {"amount": amount}, "draft")
            await answer_next(client, run, answer=True)
            if amount == 400:
                await answer_next(client, run, lambda question: question.value == "Pay 400?")
            await run.result(timeout_s=60)
        assert ["the answer had no effect" in each for each in (await run.info()).warnings] == [True] * (amount == 4)

    simulate(scenario)
    assert [*world.bank.values()] == [amount]


def test_an_edit_that_skips_an_interrupt_fails_the_turn_until_it_is_undone():
    async def scenario(_cluster, client):
        async with client.worker(job):
            run, graph = await edited(client, job, orders(), {"is_approved": True}, "review")
            await answer_next(client, run, answer=False)
            with pytest.raises(tallystick.Conflict, match="past the node 'review'"):
                await run.result(timeout_s=60)
            await graph.aupdate_state(thread("ann"), {}, as_node="draft")
            await run.retry()
            await answer_next(client, run, answer=False)
            await run.result(timeout_s=60)

    simulate(scenario)
    assert not world.bank


def test_an_edit_that_skips_a_waiting_node_leaves_a_warning():
    async def cool_off(_state):
        await tallystick.current_run().agent.sleep(60)

    async def scenario(_cluster, client):
        async with client.worker(job):
            run, _ = await edited(client, job, orders(cool_off), {}, "pay")
            await run.result(timeout_s=120)
        assert any("past the unfinished nodes review" in each for each in (await run.info()).warnings)

    simulate(scenario)


def test_an_edit_cannot_overrule_a_no_to_the_question_of_a_node():
    async def ask(_state):
        return {"is_approved": await tallystick.current_run().agent.ask("Pay?")}

    async def scenario(_cluster, client):
        async with client.worker(job):
            run, _ = await edited(client, job, orders(ask), {"is_approved": True}, "review")
            await answer_next(client, run, answer=False)
            with pytest.raises(tallystick.Conflict, match="past the node 'review'"):
                await run.result(timeout_s=60)

    simulate(scenario)
    assert not world.bank


def test_a_reply_that_hides_an_approved_call_leaves_a_warning():
    async def scenario(_cluster, client):
        async with client.worker(chat):
            run, _ = await edited(client, chat, graph, {"messages": [("ai", "One moment.")]}, "model", "buy")
            await answer_next(client, run, answer=True)
            assert await run.result(timeout_s=60) == "One moment."
        assert ["the answer had no effect" in each for each in (await run.info()).warnings] == [True]

    graph = bot()
    simulate(scenario)
