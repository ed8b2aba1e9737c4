"""`gather` leaves a subgraph running when the one beside it raises an interrupt or an error."""

import asyncio

import pytest
from langchain_core.tools import tool
from langgraph.types import interrupt

import tallystick
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.langgraph.test_run_graph import deploy, job, sequence
from tests.integrations.langgraph.test_run_graph_replays import count
from tests.simulated.workflows.harness import has_status

pytestmark = pytest.mark.slow


async def approve():
    return interrupt("Pay?")


async def fail():
    await asyncio.sleep(1)
    if count("fail") == 1:
        raise ConnectionError
    return False


async def ask():
    return await tallystick.current_run().agent.ask("Mail?")


async def read():
    await asyncio.sleep(58)


async def mail():
    count("mail")
    await asyncio.sleep(4)
    return count("mailed")


def deploy_gathered(caller, first, second, delay_s=0):
    async def invoke(nodes, after_s):
        await asyncio.sleep(after_s)
        return (await sequence(*nodes).ainvoke({"log": []}))["log"][-1]

    async def both() -> list:
        """Run two subgraphs."""
        return await asyncio.gather(invoke([first], 0), invoke(second, delay_s))

    deploy(sequence(both if caller == "node" else lambda: tool(both).ainvoke({})), model_calls={"attempts": 5})


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("caller", ["tool", "node"])
@pytest.mark.parametrize(
    ("first", "before", "delay_s"),
    [
        (approve, [], 0),
        (approve, [], 2),
        (approve, [read], 0),
        (approve, [ask], 0),
        (approve, [approve], 0),
        (fail, [], 0),
        (fail, [ask], 0),
    ],
)
def test_the_other_subgraph_has_its_effect_once(caller, first, before, delay_s):
    async def scenario(_cluster, client):
        async with client.worker(job):
            run = await client.agent("ann").start(job)
            for _ in range(sum(each in (approve, ask) for each in [first, *before])):
                await asyncio.sleep(80 if read in before else 20)
                assert await run.status() == "waiting"
                (question,) = [each async for each in client.questions()]
                await client.answer(question.id, value=False)
            assert await run.result() == [[False, 1]]
            assert not (await run.info()).warnings

    deploy_gathered(caller, first, [*before, mail], delay_s)
    simulate(scenario)
    assert world.begun["mail"] == 1


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("caller", ["tool", "node"])
def test_a_cancel_reaches_the_other_subgraph(caller):
    async def scenario(_cluster, client):
        async with client.worker(job):
            run = await client.agent("ann").start(job)
            await asyncio.sleep(2)
            await run.cancel()
            await has_status(run, "cancelled")
            await asyncio.sleep(10)

    deploy_gathered(caller, approve, [mail])
    simulate(scenario)
    assert world.begun == {"mail": 1}
