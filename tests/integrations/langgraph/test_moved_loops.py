"""A loop that gets another key, or moves into a step, doesn't pay again unnoticed."""

import asyncio

import pytest

import tallystick
from tallystick.integrations._loops.loop import open_loop
from tallystick.integrations._loops.options import ONE_ATTEMPT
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


@pytest.mark.long(keep=2)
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


ONE = tallystick.Limit("one-ticket", concurrency=1)


@tallystick.workflow(strict=True)
async def tickets(agent, kind, given_as):
    async def handle(key, ticket):
        prompt, context = (ticket, None) if given_as == "prompt" else ("Go", {"ticket": ticket})

        async def deposit(_state=None):
            world.bank[len(world.bank)] = ticket
            return {"log": [ticket]}

        async with agent.limit(ONE):
            if kind == "graph":
                graph = path("deposit", deposit=deposit)
                state = await run_graph(agent, graph, {"log": [prompt]}, context=context, key=key)
            else:
                with open_loop("bot", key, prompt=prompt, context=context) as loop:
                    state = await loop.call("tool/pay", [1, 0], deposit, ONE_ATTEMPT, is_tool=True)
                    loop.unsaved.withdraw()
            await agent.sleep(60)
        return state["log"][-1]

    return await asyncio.gather(*(handle(*each) for each in code))


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("kind", ["graph", "bot"])
@pytest.mark.parametrize("given_as", ["prompt", "context"])
@pytest.mark.parametrize("decision", ["repeat", "keep"])
def test_a_turn_cannot_keep_the_call_of_a_different_turn(kind, given_as, decision, monkeypatch):
    monkeypatch.setattr("tallystick.workflows.hold.HOLD_S", 10)
    code[:] = ("a", 1), ("b", 2)

    async def scenario(_cluster, client):
        async with client.worker(tickets):
            await has_status(run := await client.agent("ann").start(tickets, kind, given_as), "waiting")
            code.reverse()
            detail = (await is_held(run)).detail
            with pytest.raises(tallystick.Invalid, match="no stored call fits"):
                await run.resolve("keep")
            assert "another key and another input" in detail
            if decision == "keep":  # Now only a key has changed.
                code[:] = ("c", 1), ("b", 2)
                await asyncio.sleep(15)
                await is_held(run)
            await run.resolve(decision)
            assert await run.result(timeout_s=200) == [ticket for _, ticket in code]
        assert ([*world.bank.values()], (await run.info()).warnings) == ([1, 2], ())

    simulate(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("nodes", [["pay"], ["pay", "review"]])
@pytest.mark.parametrize("decision", ["keep", "repeat"])
def test_a_renamed_graph_holds_a_cancelled_run(nodes, decision):
    code[:] = ["old"]

    @tallystick.workflow(name="cancelled-graph", strict=True)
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
            assert "the graph 'new'" in (await is_held(run)).detail
            for each in before + await client.check_runs(job):
                assert each.problem.startswith("it would be held")
            await run.resolve(decision)
            await has_status(run, "cancelled")
        assert [*world.bank.values()] == [9, 1]
        assert ["cleanup was skipped" in each for each in (await run.info()).warnings] == [True] * (decision != "keep")

    simulate(scenario)
