"""A loop that gets another key, or moves into a step, doesn't pay again unnoticed."""

import pytest

import tallystick
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT
from tallystick.integrations.langgraph import run_graph
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import charge
from tests.integrations.langgraph.test_run_graph_deploys import path, pay
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow
code = []


async def turn(kind, key=None):
    if kind == "graph":
        await run_graph(tallystick.current_run().agent, path("pay"), {"log": []}, key=key)
    else:
        with open_loop("bot", key) as loop:
            await loop.call("tool/pay", [1, 0], pay, ONE_ATTEMPT, is_tool=True)


@tallystick.step(attempts=1)
async def turn_in_step(kind, key):
    await turn(kind, key)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("kind", ["graph", "bot"])
@pytest.mark.parametrize(("new", "key"), [(turn, "b"), (turn_in_step, None)])
def test_a_moved_loop_is_reported_and_then_held(kind, new, key):
    code[:] = turn, None

    @tallystick.workflow(name="moved-loop")
    async def job(agent, kind):
        await code[0](kind, code[1])
        await agent.receive()

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job, kind), "waiting")
            assert (await client.check_runs(job))[0].is_unchanged
            code[:] = new, key
            (check,) = await client.check_runs(job)
            await client.agent("ann").send(1)
            assert (await is_held(run)).divergence == check.divergence
            code[:] = turn, None
            await run.retry()
            await run.result()
        assert len(world.bank) == 1

    simulate(scenario)


async def reviewed(key):
    async def deposit(_state):
        await charge(1)

    graph = path("deposit", "review", "pay", deposit=deposit)
    return await run_graph(tallystick.current_run().agent, graph, {"log": []}, key=key)


def test_a_kept_graph_continues_its_turn_with_its_answer():
    code[:] = reviewed, None

    @tallystick.workflow(name="kept-graph")
    async def job(agent):
        state = await code[0](code[1])
        await agent.sleep(60)
        return state["log"]

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            code[:] = reviewed, "b"
            await client.answer((await anext(client.questions())).id, "red")
            await is_held(run)
            await run.resolve("keep")
            assert await run.result(timeout_s=120) == ["red"]
        assert not (await run.info()).warnings
        assert [*world.bank.values()] == [1, 9]

    simulate(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("nodes", [["pay"], ["pay", "review"]])
def test_a_renamed_graph_holds_a_cancelled_run(nodes):
    code[:] = ["old"]

    @tallystick.workflow(name="cancelled-graph")
    async def job(agent, nodes):
        try:
            await run_graph(agent, path(*nodes).copy({"name": code[0]}), {"log": []})
            await agent.receive()
        finally:
            await charge(1)

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job, nodes), "waiting")
            code[:] = ["new"]
            before = await client.check_runs(job)
            await run.cancel()
            assert (await is_held(run)).divergence.code == "other_graph"
            for each in before + await client.check_runs(job):
                assert each.divergence.code == "other_graph"
            await run.resolve("keep")
            await has_status(run, "cancelled")
        assert [*world.bank.values()] == [9, 1]

    simulate(scenario)
