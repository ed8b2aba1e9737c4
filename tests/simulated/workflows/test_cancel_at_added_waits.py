"""A deploy adds a wait in front of a run's stored progress, and the run is then ended."""

import asyncio
from contextlib import asynccontextmanager, nullcontext, suppress

import pytest

import tallystick
from tallystick.workflows.cancellation import SLOW_REPLAY_S
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, simulated
from tests.simulated.workflows.test_cancel_after_deploy import ONE, has_cleaned_up, value_of
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    code,
    deployed,
    pay,
    think,
)

pytestmark = pytest.mark.slow

DAILY = tallystick.Limit("daily-booking", rate=1, per_s=86_400)
FREE = tallystick.Limit("free-booking", concurrency=5)
TIMEOUT_S = 30


@tallystick.workflow
async def holding(agent):
    async with agent.limit(ONE), agent.limit(DAILY):
        await agent.receive()


@tallystick.workflow
async def idle(agent):
    await agent.receive()


@tallystick.step(limit=ONE)
async def limited():
    happened.append("limited")


@asynccontextmanager
async def nested(agent):
    async with agent.limit(FREE), agent.limit(ONE):
        yield


def in_front(wait):
    @asynccontextmanager
    async def block(agent):
        await wait(agent)
        yield

    return block


async def child(agent):
    await (await agent.client.agent("child").start(idle)).result()


async def claim(agent):
    await agent.claim("plan", "tasks", "t1")
    await agent.receive()


BLOCKS = {
    "concurrency": lambda agent: agent.limit(ONE),
    "renamed": lambda agent: agent.limit(ONE),
    "rate": lambda agent: agent.limit(DAILY),
    "nested": nested,
}
ADDED = {
    **BLOCKS,
    "step": in_front(lambda _: limited()),
    "wait_for": in_front(value_of("stock")),
    "sleep": in_front(lambda agent: agent.sleep(1000, key="added")),
    "receive": in_front(lambda agent: agent.receive()),
    "ask": in_front(lambda agent: agent.ask("Sure?")),
    "child": in_front(child),
    "claim": in_front(claim),
}


def booking(added, *, pays_first=False, cleanup=lambda _: note("released old")):
    async def body(agent):
        if pays_first:
            await pay(7, "old")
        earlier = agent.limit(FREE) if added == "renamed" else nullcontext()
        async with ADDED[added](agent) if code.prompt == "new" else earlier:
            if not pays_first:
                await pay(7, "old")
            try:
                await agent.ask("Ship it?", id="ship")
            finally:
                await cleanup(agent)

    return body


async def deploy(cluster, client, body, *, waited_s, **options):
    """Return a run of the old code. Unless `waited_s` is 0, the new code has woken it that long ago."""
    code.body = body
    await client.create_context("plan")
    await has_status(await client.agent("holder").start(holding), "waiting")
    await has_status(run := await client.agent("a").start(deployed, **options), "waiting")
    code.prompt = "new"
    if waited_s:
        await client.answer("ship", value=True)
        await cluster.sleep(waited_s)
    return run


async def check_end(cluster, run, added, *, strict):
    await cluster.sleep(SLOW_REPLAY_S / 4)
    info = await run.info()
    if added in BLOCKS:
        assert info.status == "cancelled"
        await has_cleaned_up(run)
    elif strict:
        assert (info.is_held, happened) == (True, [])
    else:
        assert (info.status, happened) == ("cancelled", [])
        assert "cleanup was skipped" in str(info.warnings)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("pays_first", [False, True])
@pytest.mark.parametrize("waited_s", [0, 5])
@pytest.mark.parametrize("added", ADDED)
@simulated(contexts=True)
async def test_the_check_and_the_worker_agree_about_the_cancel(cluster, client, added, waited_s, pays_first, strict):
    async with client.worker(deployed, holding, idle, strict=strict):
        run = await deploy(cluster, client, booking(added, pays_first=pays_first), waited_s=waited_s)
    await run.cancel()
    (result,) = await client.check_runs(deployed, prefix="a", strict=strict)
    async with client.worker(deployed, idle, strict=strict):
        await check_end(cluster, run, added, strict=strict)
    assert result.is_unchanged if added in BLOCKS else "may skip a cleanup" in result.problem
    assert ("would be held" in result.problem) == (await run.info()).is_held


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    ("how", "waited_s"), [("cancel", 1), ("interrupt", 0), ("interrupt", 5), ("timeout", 0), ("timeout", 5)]
)
@pytest.mark.parametrize("added", ADDED)
@simulated(contexts=True)
async def test_it_makes_no_difference_how_the_cancel_comes(cluster, client, added, how, waited_s, strict):
    async with client.worker(deployed, holding, idle, strict=strict):
        run = await deploy(cluster, client, booking(added, pays_first=True), waited_s=waited_s, timeout=TIMEOUT_S)
        if how == "timeout":
            await cluster.sleep(TIMEOUT_S)
        else:
            await (run.cancel() if how == "cancel" else client.agent("a").start(idle, if_busy="interrupt"))
        await check_end(cluster, run, added, strict=strict)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("waited_s", [0, 5])
@pytest.mark.parametrize("added", [each for each in ADDED if each != "claim"])  # A race refuses claims.
@simulated(contexts=True)
async def test_a_race_that_is_lost_there_leaves_a_warning(cluster, client, added, waited_s, strict):
    async def body(agent):
        await agent.first(turn=booking(added, pays_first=True)(agent), late=agent.sleep(TIMEOUT_S))
        await note("late")

    async with client.worker(deployed, holding, idle, strict=strict):
        run = await deploy(cluster, client, body, waited_s=waited_s)
        await has_happened("late")
        if waited_s:
            await client.agent("a").send("end")
        await has_status(run, "done" if waited_s else "waiting")
    assert "cleanup" in str((await run.info()).warnings)


@pytest.mark.parametrize("added", ["concurrency", "sleep", "ask"])
@simulated(contexts=True)
async def test_the_earlier_code_cancels_a_run_that_has_waited_there(cluster, client, added):
    async with client.worker(deployed, holding, strict=True):
        run = await deploy(cluster, client, booking(added), waited_s=5)
        code.prompt = "old"
        await run.cancel()
        await has_cleaned_up(run)


@simulated(contexts=True)
async def test_a_removed_wait_is_forgotten_once_another_has_ended(cluster, client):
    async def body(agent):
        await pay(7, "old")
        try:
            await (agent.sleep(5) if code.prompt == "new" else agent.ask("Ship it?", id="ship"))
            await agent.receive()
        finally:
            await note("released old")

    async with client.worker(deployed, holding, strict=True):
        run = await deploy(cluster, client, body, waited_s=15)
        await run.cancel()
        await has_cleaned_up(run)


@pytest.mark.parametrize("waited_s", [0, 1, 5])
@simulated(contexts=True)
async def test_a_cleanup_with_tasks_and_waits_needs_no_permit(cluster, client, waited_s):
    async def cleanup(agent):
        await agent.sleep(5)
        await asyncio.gather(agent.first(only=note("released old")), think("beside"))

    async def body(agent):
        async with asyncio.TaskGroup() as group:
            group.create_task(agent.receive())
            await booking("concurrency", cleanup=cleanup)(agent)

    async with client.worker(deployed, holding, strict=True):
        run = await deploy(cluster, client, body, waited_s=waited_s)
        await run.cancel()
        await check_end(cluster, run, "concurrency", strict=True)


@simulated(contexts=True)
async def test_a_hold_inside_the_added_block_lasts(cluster, client):
    async def body(agent):
        await pay(7, "old")
        async with agent.limit(ONE) if code.prompt == "new" else nullcontext():
            await agent.ask(code.prompt)

    async with client.worker(deployed, holding, strict=True):
        run = await deploy(cluster, client, body, waited_s=0)
        await run.cancel()
        await cluster.sleep(1.5 * HOLD_S)
        assert (await run.info()).is_held


async def ignores_cancel(agent):
    with suppress(asyncio.CancelledError):
        await agent.receive()
    await asyncio.gather(note("limited"))


async def has_limited_cleanup(agent):
    try:
        await agent.receive()
    finally:
        await limited()


@pytest.mark.parametrize("work", [ignores_cancel, has_limited_cleanup])
@simulated(contexts=True)
async def test_new_limited_work_still_waits_for_its_permit(cluster, client, work):
    async def body(agent):
        async with agent.limit(ONE) if code.prompt == "new" else nullcontext():
            await pay(7, "old")
            await work(agent)

    async with client.worker(deployed, holding, strict=True):
        run = await deploy(cluster, client, body, waited_s=0)
        await run.cancel()
        await cluster.sleep(SLOW_REPLAY_S)
        assert (await run.status(), happened) == ("waiting", [])
        await client.agent("holder").send("leave")
        await has_happened("limited")
