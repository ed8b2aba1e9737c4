"""A cancel that reaches the code just as its run is being suspended."""

import asyncio

import pytest

import tallystick
from tallystick.runs.races.contestants import Contestant
from tallystick.runs.scope import WAKE_ITERATIONS
from tallystick.workflows.cancellation import Cancellation
from tests.simulated.workflows.harness import simulated

ONE = tallystick.Limit("one", concurrency=1)


@tallystick.step(limit=ONE)
async def occupy():
    await asyncio.sleep(600)


@tallystick.step
async def clean_up(state):
    state["cleanups"] = state.get("cleanups", 0) + 1


@tallystick.workflow
async def waiter(agent, awaited):
    wait = {"answer": lambda: agent.ask("May I?"), "message": agent.receive, "permit": occupy}[awaited]
    try:
        async with asyncio.TaskGroup() as tasks:  # It takes some iterations to pass a cancel on.
            tasks.create_task(wait())
    except asyncio.CancelledError:
        await clean_up()
        raise


@pytest.mark.long(keep=3)
@pytest.mark.slow
@pytest.mark.parametrize("awaited", ["answer", "message", "permit"])
@pytest.mark.parametrize("iterations", range(WAKE_ITERATIONS - 4, WAKE_ITERATIONS + 2))
@simulated()
async def test_a_run_is_cancelled_although_its_worker_is_stopping(cluster, client, monkeypatch, awaited, iterations):
    until_due = Cancellation._until_due

    async def stop_first(self):
        is_same_place = await until_due(self)
        monkeypatch.undo()
        self._suspension.hand_back()
        # In virtual time, even a timer without a delay waits until nothing else is ready.
        asyncio.get_running_loop().call_later(0, (timers_have_run := asyncio.Event()).set)
        await timers_have_run.wait()
        for _ in range(iterations):
            await asyncio.sleep(0)
        return is_same_place

    monkeypatch.setattr(Cancellation, "_until_due", stop_first)
    async with client.worker(waiter, grace_s=0):
        await client.agent("holder").start(waiter, "permit")
        await cluster.sleep(1)
        run = await client.agent("ann").start(waiter, awaited)
        await cluster.sleep(0.5)
        await run.cancel()
        await cluster.sleep(30)
        assert await run.status() == "cancelled"
    assert await client.agent("ann").get_state() == {"cleanups": 1}


@tallystick.workflow
async def impatient(agent):
    async def ask_below(levels):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(ask_below(levels - 1) if levels else agent.ask("May I?"))

    return (await agent.first(answer=ask_below(2 * WAKE_ITERATIONS), late=agent.sleep(0.5)))[0]


@simulated()
async def test_a_race_ends_although_its_run_is_suspended_before_the_loser_gets_its_cancel(cluster, client, monkeypatch):
    stop = Contestant.stop

    def stop_with_worker(self):
        monkeypatch.undo()
        stop(self)
        suspension = self.scope.run.execution.suspension
        suspension.hand_back()
        suspension._idle_timer.cancel()
        suspension._check_idle()  # A real event loop runs that timer at once.

    monkeypatch.setattr(Contestant, "stop", stop_with_worker)
    async with client.worker(impatient):
        run = await client.agent("ann").start(impatient)
        assert await run.result(timeout_s=30) == "late"
