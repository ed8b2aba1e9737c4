"""A run without effects has no note of its waits, so only its stored calls say how far it had come."""

import asyncio
from contextlib import nullcontext

import pytest

from tallystick.workflows.cancellation import SLOW_REPLAY_S
from tests.simulated.workflows.harness import happened, has_status, note, simulated
from tests.simulated.workflows.test_cancel_after_deploy import HARMLESS, ONE, cancelled_after_deploy
from tests.simulated.workflows.test_cancel_at_added_waits import ADDED, BLOCKS, FREE, deploy, holding, idle
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    code,
    deployed,
    think,
)

pytestmark = pytest.mark.slow


async def reserve(agent, name="ship"):
    try:
        await think(name)
        await agent.ask(f"{name}?", id=name)
    finally:
        await note(f"released {name}")


def behind(added):
    async def body(agent, name="ship"):
        earlier = agent.limit(FREE) if added == "renamed" else nullcontext()
        async with ADDED[added](agent) if code.prompt == "new" else earlier:
            await reserve(agent, name)

    return body


async def outcome(run):
    """Return the cleanups of a run that ends promptly, and whether it warns of a skipped one."""
    async with asyncio.timeout(SLOW_REPLAY_S / 4):
        await has_status(run, "cancelled")
    return sorted(happened), "cleanup was skipped" in str((await run.info()).warnings)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("waited_s", [0, 1, 5])
@pytest.mark.parametrize("added", ADDED)
@simulated(contexts=True)
async def test_an_added_wait_skips_no_cleanup_silently(cluster, client, added, waited_s, strict):
    async with client.worker(deployed, holding, idle, strict=strict):
        run = await deploy(cluster, client, behind(added), waited_s=waited_s)
        await run.cancel()
        assert await outcome(run) == ((["released ship"], False) if added in BLOCKS else ([], True))


@pytest.mark.parametrize("added", ["nested", "sleep"])
@simulated()
async def test_the_check_agrees(cluster, client, added):
    await cancelled_after_deploy(client, behind(added))
    (result,) = await client.check_runs(deployed, strict=True)
    assert result.is_unchanged if added in BLOCKS else result.problem.startswith("its cancel would stop the replay")


@pytest.mark.parametrize("delays_s", [(0, 0.1, 0.2), (0.2, 0.1, 0)])
@simulated(contexts=True)
async def test_each_task_enters_its_added_block(cluster, client, delays_s):
    async def branch(agent, name, delay_s):
        await asyncio.sleep(delay_s if code.prompt == "old" else 0)
        await behind("concurrency")(agent, name)

    async def body(agent):
        async with asyncio.TaskGroup() as group:
            for name, delay_s in zip("abc", delays_s, strict=True):
                group.create_task(branch(agent, name, delay_s))

    async with client.worker(deployed, holding):
        run = await deploy(cluster, client, body, waited_s=0)
        await run.cancel()
        assert await outcome(run) == (["released a", "released b", "released c"], False)


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("is_at_block", [False, True])
@pytest.mark.parametrize("before", HARMLESS)
@simulated(contexts=True)
async def test_unchanged_code_gets_its_cancel_where_it_was(cluster, client, before, is_at_block):
    async def body(agent):
        await before(agent)
        async with agent.limit(ONE) if is_at_block else nullcontext():
            try:
                await agent.receive()
            finally:
                await note("released")

    async with client.worker(deployed, holding, strict=True):
        run = await deploy(cluster, client, body, waited_s=0)
        await run.cancel()
        assert await outcome(run) == ([] if is_at_block else ["released"], False)


@simulated(contexts=True)
async def test_a_changed_step_neither_holds_the_run_nor_opens_a_block_beside_it(cluster, client):
    async def body(agent):
        async with asyncio.TaskGroup() as group:
            group.create_task(think(code.prompt))
            async with agent.limit(ONE):
                await reserve(agent)

    async with client.worker(deployed, holding, strict=True):
        run = await deploy(cluster, client, body, waited_s=0)
        await run.cancel()
        assert await outcome(run) == ([], True)


async def after_a_lease(agent):
    async with agent.client.agent("shop").lease(wait_s=1000):
        pass
    await reserve(agent)


@pytest.mark.parametrize(("held_s", "expected"), [(20, (["released ship"], False)), (SLOW_REPLAY_S + 5, ([], True))])
@simulated()
async def test_a_replay_waits_for_a_lease_on_the_way_to_its_cleanup(cluster, client, held_s, expected):
    run = await cancelled_after_deploy(client, after_a_lease)
    async with client.agent("shop").lease() as lease, client.worker(deployed):
        await cluster.sleep(held_s)
        await lease.release()
        assert await outcome(run) == expected


@pytest.mark.parametrize("sleep_s", [0, 5])
@simulated()
async def test_a_first_wait_for_a_lease_is_cancelled_at_once(cluster, client, sleep_s):
    async def body(agent):
        await agent.sleep(sleep_s)
        await after_a_lease(agent)

    code.body = body
    async with client.agent("shop").lease(), client.worker(deployed):
        run = await client.agent("a").start(deployed)
        await cluster.sleep(10)
        await run.cancel()
        assert await outcome(run) == ([], False)


@simulated()
async def test_the_cleanup_of_a_retried_run_waits_visibly_for_its_permit(cluster, client):
    async def body(agent):
        async with agent.limit(ONE):
            if code.prompt == "old":
                raise ValueError
            await reserve(agent)

    code.body = body
    async with client.worker(deployed, holding):
        await has_status(run := await client.agent("a").start(deployed), "failed")
        await has_status(await client.agent("holder").start(holding), "waiting")
        code.prompt = "new"
        await run.retry()
        await has_status(run, "waiting")
        await run.cancel()
        await cluster.sleep(10)
        assert f"a permit of limit {ONE.name}" in (await run.info()).detail
        await client.agent("holder").send("leave")
        assert await outcome(run) == (["released ship"], False)
