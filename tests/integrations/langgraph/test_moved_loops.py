"""A loop that gets another key, or moves into a step, doesn't pay again unnoticed."""

import pytest

import tallystick
from tallystick.integrations._loops import ONE_ATTEMPT, open_loop
from tallystick.integrations.langgraph import run_graph
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import charge
from tests.integrations.langgraph.test_run_graph_deploys import path, pay
from tests.simulated.workflows.harness import has_status
from tests.simulated.workflows.test_deploys import is_held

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


@pytest.mark.parametrize("kind", ["graph", "bot"])
@pytest.mark.parametrize(("new", "key", "strict"), [(turn, "b", True), (turn_in_step, None, True), (turn, "b", False)])
def test_a_moved_loop_is_reported_and_then_held_or_warned_about(kind, new, key, strict, caplog):
    code[:] = turn, None

    @tallystick.workflow(name="moved-loop", strict=strict)
    async def job(agent, kind):
        await code[0](kind, code[1])
        await agent.receive()

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job, kind), "waiting")
            assert (await client.check_runs(job))[0].is_unchanged
            code[:] = new, key
            assert (await client.check_runs(job))[0].may_repeat
            await client.agent("ann").send(1)
            if strict:
                await is_held(run)
                await run.resolve("keep")
            await run.result()
        assert len(world.bank) == (1 if strict else 2)
        assert ("with another key" if key else "at another place") in caplog.text

    simulate(scenario)


async def reviewed(key):
    async def deposit(_state):
        await charge(1)

    graph = path("deposit", "review", "pay", deposit=deposit)
    return await run_graph(tallystick.current_run().agent, graph, {"log": []}, key=key)


reviewed_in_step = tallystick.step(attempts=1)(reviewed)


@pytest.mark.parametrize(("new", "key"), [(reviewed, "b"), (reviewed_in_step, None)])
def test_a_kept_graph_continues_its_turn_with_its_answer(new, key):
    code[:] = reviewed, None

    @tallystick.workflow(name="kept-graph", strict=True)
    async def job(agent):
        state = await code[0](code[1])
        await agent.sleep(60)
        return state["log"]

    async def scenario(_cluster, client):
        async with client.worker(job):
            await has_status(run := await client.agent("ann").start(job), "waiting")
            code[:] = new, key
            await client.answer((await anext(client.questions())).id, "red")
            await is_held(run)
            await run.resolve("keep")
            assert await run.result(timeout_s=120) == ["red"]
        assert not (await run.info()).warnings
        assert [*world.bank.values()] == [1, 9]

    simulate(scenario)
