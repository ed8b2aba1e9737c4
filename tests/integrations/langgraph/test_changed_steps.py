"""A deploy changes a step inside a node that waits at an interrupt, and so runs again."""

import asyncio

import pytest
from langchain_core.tools import tool
from langgraph.graph import START, StateGraph
from langgraph.types import Send, interrupt

import tallystick
from tests.integrations.deploys import code, is_held, think
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import State, deploy, job, outcome, sequence
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


@tallystick.step
async def send(draft, *, effect_key):
    world.bank[effect_key] = draft


@tallystick.step(identified_by=())
async def think_freely(prompt):
    return prompt


async def asks_first(item="", drafting=think):
    draft = await drafting(code.prompt + item)
    if interrupt("Send it?"):
        await send(draft)


async def sends_first(item=""):
    await send(await think(code.prompt + item))
    interrupt("Close it?")


async def gathers():
    _, draft = await asyncio.gather(think(f"{code.prompt} title"), think(code.prompt))
    if interrupt("Send it?"):
        await send(draft)


async def adds_a_step():
    if code.prompt == "new":
        await send("added")
    await asks_first(drafting=think_freely)


async def drops_a_step():
    if code.prompt == "old":
        await think("check")
    await asks_first(drafting=think_freely)


async def patches():
    if code.prompt == "new" and await tallystick.current_run().agent.patched("added"):
        await send("added")
    await asks_first(drafting=think_freely)


def in_parallel(function, items):
    async def node(state):
        return {"log": [await function(state["item"])]}

    sends = [Send("node", {"item": each}) for each in items]
    return StateGraph(State).add_node("node", node).add_conditional_edges(START, lambda _: sends).compile()


def after_new_prompt(graph, then):
    """Answer all interrupts after the deploy, and return what the run has sent. `then` gets the run."""

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            code.prompt = "new"
            for each in [each async for each in client.questions()]:
                await client.answer(each.id, value=True)
            await then(run)
            await run.result(timeout_s=60)
            assert (await run.info()).warnings == ()

    code.prompt = "old"
    deploy(graph)
    simulate(scenario)
    return sorted(world.bank.values())


@pytest.mark.parametrize(
    ("node", "hold"),
    [
        (asks_first, "changed_arguments"),
        (sends_first, "changed_arguments"),
        (gathers, "changed_arguments"),
        (adds_a_step, "new_call"),
        (drops_a_step, "missing_call"),
    ],
)
def test_a_changed_node_is_held_until_a_rollback(node, hold):
    async def then(run):
        assert (await is_held(run)).divergence.code == hold
        code.prompt = "old"
        await run.retry()

    assert after_new_prompt(sequence(node), then) == ["old"]


@pytest.mark.parametrize("node", [lambda: asks_first(drafting=think_freely), patches])
def test_a_declared_change_needs_no_decision(node):
    assert after_new_prompt(sequence(node), lambda _: asyncio.sleep(0)) == ["old"]


@pytest.mark.parametrize("node", [asks_first, sends_first])
def test_keep_gives_each_parallel_task_its_own_draft_back(node):
    async def then(run):
        await is_held(run)
        await run.resolve("keep")

    assert after_new_prompt(in_parallel(node, "abc"), then) == ["olda", "oldb", "oldc"]


def test_repeat_makes_the_changed_call():
    async def node():
        await send(code.prompt)
        interrupt("Close it?")

    async def then(run):
        await is_held(run)
        await run.resolve("repeat")

    assert after_new_prompt(sequence(node), then) == ["new", "old"]


@pytest.mark.parametrize("is_tool", [False, True])
def test_the_calls_for_the_chunks_of_finished_tasks_are_not_missed(is_tool):
    async def review():
        return interrupt("Go on?")

    @tool
    async def show(name: str) -> None:
        """Show the name of a node."""
        await send(name)

    async def node():
        async for update in inner.astream({"log": []}, stream_mode="updates"):
            for name in update.keys() - {"__interrupt__"}:
                await (show.ainvoke({"name": name}) if is_tool else send(name))

    inner = sequence(lambda: think("a"), lambda: think("b"), review)
    deploy(sequence(node))
    outcome(job, answers=[True])
    assert sorted(world.bank.values()) == ["n0", "n1", "n2"]
