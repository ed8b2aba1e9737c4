"""One task of a run is in a turn of a framework's agent, while another one waits."""

import asyncio

import pytest

import tallystick
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT
from tallystick.runs.current import CURRENT
from tallystick.runs.rest import BUSY_S
from tallystick.workflows.execution import execution_of
from tests.simulated.workflows.harness import has_status, simulated
from tests.simulated.workflows.held_runs import hold_of

pytestmark = pytest.mark.slow

ONE = tallystick.Limit("one-turn", concurrency=1)
tickets = []


async def work():
    return "done"


async def slow_turn():
    """Between its calls, the loop waits in a way that looks like a wait for the run's own tasks."""
    with open_loop("bot") as loop:
        await loop.call("model/bot", 1, work, ONE_ATTEMPT)
        asyncio.get_running_loop().call_later(10, (ready := asyncio.Future()).set_result, None)
        await next(iter(asyncio.as_completed([ready])))
        return await loop.call("model/bot", 2, work, ONE_ATTEMPT)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("in_tool", [False, True])
@pytest.mark.parametrize("wait", ["permit", "sleep", "ask", "receive"])
@simulated()
async def test_a_run_is_not_suspended_between_the_calls_of_a_loop(cluster, client, wait, in_tool):
    @tallystick.workflow(name="beside-a-wait")
    async def job(agent, wait, in_tool):
        async def limited(function):
            async with agent.limit(ONE):
                return await function()

        async def both():
            if wait == "permit":
                return (await asyncio.gather(limited(slow_turn), limited(work)))[0]
            waits = {"sleep": lambda: agent.sleep(3600), "ask": lambda: agent.ask("Stop?"), "receive": agent.receive}
            waiting = asyncio.ensure_future(waits[wait]())
            try:
                return await slow_turn()
            finally:
                waiting.cancel()

        if not in_tool:
            return await both()
        with open_loop("boss") as loop:
            return await loop.call("tool/delegate", 1, both, ONE_ATTEMPT, is_tool=True)

    async with client.worker(job):
        assert await (await client.agent("ann").start(job, wait, in_tool)).result(timeout_s=60) == "done"


@pytest.mark.parametrize("how", ["gather", "wait", "as_completed"])
@simulated()
async def test_a_run_is_not_suspended_while_the_end_of_a_task_is_on_its_way(cluster, client, how):
    @tallystick.workflow(name="ending-task")
    async def job(agent, how):
        suspension, waiting = execution_of(CURRENT.get()).suspension, asyncio.ensure_future(agent.receive())
        task = asyncio.create_task(asyncio.sleep(0.5))
        task.add_done_callback(lambda _: suspension._check_idle())  # Its timer may fire at just this moment.
        if how == "as_completed":
            await next(iter(asyncio.as_completed([task])))
        else:
            await (asyncio.gather(task) if how == "gather" else asyncio.wait([task]))
        await asyncio.sleep(1)
        waiting.cancel()
        return "done"

    async with client.worker(job):
        assert await (await client.agent("ann").start(job, how)).result(timeout_s=60) == "done"


@pytest.mark.parametrize(("concurrency", "is_safe"), [(1, False), (2, True)])
@simulated()
async def test_a_run_is_held_if_a_deploy_puts_a_stored_turn_behind_a_full_limit(cluster, client, concurrency, is_safe):
    tickets[:] = [1]

    @tallystick.workflow(name="reordered-turns")
    async def job(agent, concurrency):
        async def turn(ticket):
            async with agent.limit(tallystick.Limit(f"turns-{concurrency}", concurrency=concurrency)):
                with open_loop("bot", ticket) as loop:
                    await loop.call("model/bot", 1, work, ONE_ATTEMPT)
                    await loop.call("tool/pay", [1, 0], work, ONE_ATTEMPT, is_tool=True)
                    await agent.receive()

        await asyncio.gather(*map(turn, tickets))

    async with client.worker(job):
        await has_status(run := await client.agent("ann").start(job, concurrency), "waiting")
        tickets.append(2)
        assert (await client.check_runs(job))[0].is_safe
        tickets.reverse()
        for ticket in tickets:
            await client.agent("ann").send(ticket)
        if not is_safe:
            await cluster.sleep(BUSY_S)  # Another run might have the permit that the stored turn waits for.
            assert (await hold_of(run)).divergence.code == "changed_arguments"
            await run.resolve("repeat")
        await run.result(timeout_s=60)
