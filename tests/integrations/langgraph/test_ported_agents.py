"""A deploy ports an agent between Pydantic AI and LangGraph while a run is open."""

import asyncio

import pytest
from langgraph.graph import START, MessagesState, StateGraph

import tallystick
from tallystick.integrations.langgraph import run_graph
from tallystick.testing import SimCluster
from tests.integrations.deploys import code, is_held
from tests.simulated.workflows.harness import has_status

pydantic_ai = pytest.importorskip("pydantic_ai")
pytestmark = [pytest.mark.slow, pytest.mark.parametrize(("old", "new"), [("graph", "agent"), ("agent", "graph")])]


async def call_as_tool(name, tool):
    from pydantic_ai.models.test import TestModel

    from tallystick.integrations.pydantic_ai import TallystickDurability

    await pydantic_ai.Agent(TestModel(), name=name, tools=[tool], capabilities=[TallystickDurability()]).run("Go.")


async def pay_with(framework, paid, *, asks=True):
    @tallystick.step(name="book")
    async def book():
        paid.append(framework)

    async def pay():
        await book()
        if asks:
            await tallystick.current_run().agent.ask("Continue?")

    async def node(_state):
        await pay()

    if framework == "agent":
        await call_as_tool("payer", pay)
    else:
        graph = StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()
        await run_graph(tallystick.current_run().agent, graph, {"messages": []})


def with_waiting_run(body, check):
    @tallystick.workflow(name="turn")
    async def turn(_agent):
        await body()

    async def scenario(cluster):
        async with cluster.connect() as client, client.worker(turn):
            run = await client.agent("ann").start(turn)
            await asyncio.sleep(100)
            await has_status(run, "waiting")
            await check(client, run)

    with SimCluster(nodes=1, seed=2) as cluster:
        cluster.run(scenario, within_s=1000)


async def answer(client, value):
    (question,) = [each async for each in client.questions(holds=True)]
    await client.answer(question, value)


@pytest.mark.parametrize("is_subagent", [False, True])
@pytest.mark.parametrize("outcome", ["rollback", "repeat"])
def test_a_ported_agent_does_not_pay_again_unnoticed(old, new, is_subagent, outcome):
    paid, code.prompt = [], "old"

    async def work():
        await pay_with(old if code.prompt == "old" else new, paid, asks=code.prompt == "old")

    body = (lambda: call_as_tool("lead", work)) if is_subagent else work

    async def check(client, run):
        code.prompt = "new"
        await answer(client, value=True)
        assert ((await is_held(run)).divergence.code, paid) == ("new_call", [old])
        if outcome == "rollback":
            code.prompt = "old"
            await run.retry()
        while outcome == "repeat" and (info := await run.info()).is_held:
            await run.resolve("repeat", hold=info.hold)
            await asyncio.sleep(30)
        await run.result()
        assert paid == ([old] if outcome == "rollback" else [old, new])

    with_waiting_run(body, check)


@pytest.mark.parametrize("shape", ["sequence", "parallel", "race"])
def test_an_unchanged_program_with_two_frameworks_gets_no_alarm(old, new, shape):
    paid = []

    async def earlier():
        await asyncio.sleep(5)
        await pay_with(old, paid, asks=shape == "race")

    async def later():
        await tallystick.current_run().agent.ask("Again?")
        await pay_with(new, paid, asks=False)

    async def body():
        agent = tallystick.current_run().agent
        if shape == "parallel":
            await asyncio.gather(later(), earlier())
        else:
            await (agent.first(turn=earlier(), late=agent.sleep(60)) if shape == "race" else earlier())
            await later()

    async def check(client, run):
        await answer(client, value=True)
        await run.result()
        assert paid == [old, new]

    with_waiting_run(body, check)


@pytest.mark.parametrize("is_subagent", [False, True])
def test_cancelling_the_held_run_does_not_let_it_pay(old, new, is_subagent):
    paid, deployed = [], [old]

    async def work():
        await pay_with(deployed[-1], paid)

    async def check(client, run):
        deployed.append(new)
        await answer(client, value=True)
        await asyncio.sleep(50)
        await run.cancel()
        await asyncio.sleep(50)
        if not is_subagent:  # A cancel waits only for the history of the workflow's own code.
            assert (await run.info()).is_held
            await run.cancel(force=True)
        await has_status(run, "cancelled")
        assert paid == [old]

    with_waiting_run((lambda: call_as_tool("lead", work)) if is_subagent else work, check)


@pytest.mark.parametrize("delay", ["none", "stored"])
def test_two_frameworks_behind_a_lock_continue(old, new, delay):
    paid = []

    async def body():
        agent, lock = tallystick.current_run().agent, asyncio.Lock()

        async def earlier():
            if delay != "none":
                await agent.sleep(5)
            async with lock:
                await pay_with(old, paid, asks=False)

        async def later():
            await agent.ask("Again?")
            async with lock:
                await pay_with(new, paid, asks=False)

        await asyncio.gather(later(), earlier())

    async def check(client, run):
        await answer(client, value=True)
        await run.result()
        assert paid == [old, new]
        assert not (await run.info()).warnings

    with_waiting_run(body, check)
