"""A cancelled replay waits for the permits and leases on the way to its cleanup, and a first wait is cancelled."""

from __future__ import annotations

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_happened, has_status, simulated, waiting_run
from tests.simulated.workflows.held_runs import changing, code
from tests.simulated.workflows.versions import (
    ONE,
    asks,
    background_wait,
    does,
    guarded,
    heartbeat,
    in_limit,
    in_step,
    notes,
    pay,
    raises,
    receives,
    seq,
)

pytestmark = pytest.mark.slow

TIMEOUT_S = 30
PAY, RELEASE = does(pay, 7, "old"), notes("release")
BOOKED = guarded(asks("Ship it?", id="ship"), RELEASE)


@tallystick.workflow
async def holding(agent):
    async with agent.limit(ONE):
        await agent.receive()


@tallystick.workflow
async def idle(agent): ...


async def behind_holder(client, body, **options):
    await has_status(await client.agent("holder").start(holding), "waiting")
    code.body = body
    return await waiting_run(client, changing, **options)


@pytest.mark.parametrize("how", ["cancel", "interrupt", "timeout"])
@simulated()
async def test_a_wait_at_an_added_limit_does_not_skip_the_cleanup(cluster, client, how):
    async with client.worker(changing, holding, idle):
        run = await behind_holder(client, seq(PAY, BOOKED), timeout=TIMEOUT_S)
        code.body = in_limit(seq(PAY, BOOKED))
        if how != "timeout":
            await (run.cancel() if how == "cancel" else client.agent("a").start(idle, if_busy="interrupt"))
        await cluster.sleep(TIMEOUT_S + 10)
        await client.agent("holder").send("leave")
        await has_status(run, "cancelled")
    assert happened == ["pay 7 old", "release"]


@simulated()
async def test_a_limited_cleanup_still_waits_for_its_permit(cluster, client):
    booked = guarded(receives, in_step(RELEASE, limit=ONE))
    async with client.worker(changing, holding):
        run = await behind_holder(client, booked)
        await run.cancel()
        await cluster.sleep(60)
        assert (await run.status(), happened) == ("waiting", [])
        await client.agent("holder").send("leave")
        await has_happened("release")


@pytest.mark.parametrize("before", [background_wait, heartbeat])
@simulated()
async def test_unchanged_code_gets_its_cancel_at_the_limit_for_which_it_waits(cluster, client, before):
    async with client.worker(changing, holding):
        run = await behind_holder(client, seq(before, in_limit(BOOKED)))
        await run.cancel()
        await has_status(run, "cancelled")
    assert happened == []


@simulated()
async def test_a_retried_run_that_waits_for_its_permit_is_cancelled_there(cluster, client):
    code.body = in_limit(raises)
    async with client.worker(changing, holding):
        await has_status(run := await client.agent("a").start(changing), "failed")
        await has_status(await client.agent("holder").start(holding), "waiting")
        code.body = in_limit(seq(PAY, BOOKED))
        await run.retry()
        await has_status(run, "waiting")
        await run.cancel()
        await cluster.sleep(10)
        await client.agent("holder").send("leave")
        await has_status(run, "cancelled")
    assert "pay 7 old" not in happened
