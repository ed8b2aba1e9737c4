"""An ended run is freed without the garbage collector, but not while code can still act for it."""

import asyncio
import contextvars
import gc
import weakref

import pytest

import tallystick
from tallystick.runs.current import CURRENT
from tests.simulated.workflows.harness import simulated

PARTS = []
CONTEXTS = []


@pytest.fixture(autouse=True)
def _without_collector():
    was_enabled = gc.isenabled()
    gc.disable()
    yield
    PARTS.clear()
    CONTEXTS.clear()
    if was_enabled:
        gc.enable()


@tallystick.step
async def step_of_freed_run(number):
    return number


@tallystick.workflow
async def freed_run(agent, keeps_context):
    run = CURRENT.get().run
    PARTS.append([*map(weakref.ref, (agent, run, run.replay, run.execution, run.execution.suspension))])
    if keeps_context:
        CONTEXTS.append(contextvars.copy_context())
    return [await step_of_freed_run(number) for number in range(3)]


async def run_to_end(client, workflow, *, keeps_context, count=1):
    async with client.worker(workflow):
        for _ in range(count):
            assert await (await client.agent("a").start(workflow, keeps_context)).result() == [0, 1, 2]
    await asyncio.sleep(15)  # Cancelled timers keep their contexts until they are due.


@simulated()
async def test_an_ended_run_leaves_no_cycles(cluster, client):
    await run_to_end(client, freed_run, keeps_context=False, count=6)
    assert len(PARTS) == 6
    assert sum(any(each() for each in parts) for parts in PARTS) <= 2  # The worker's variables have its last runs.


@simulated()
async def test_code_that_a_run_has_left_behind_stays_under_its_budget(cluster, client):
    await run_to_end(client, freed_run.with_options(budget={"dollars": 1}), keeps_context=True)
    with pytest.raises(tallystick.Invalid) as refused:
        await asyncio.create_task(client.agent("b").start(freed_run, keeps_context=False), context=CONTEXTS.pop())
    assert refused.value.metadata["field"] == "budget"
