"""A loser of `agent.first` releases what it has reserved exactly once, or else its run has a warning."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick.testing import eventually
from tests.simulated.workflows.harness import happened, has_status, killed_afterwards, simulated
from tests.simulated.workflows.racing import answer_after, charge, charged, racing, started, stop_at


async def reserving(wait):
    await charge("reserve")
    try:
        await wait()
    finally:
        await charge("release")


@tallystick.step
async def reserving_step(before_s=0):
    await asyncio.sleep(before_s)
    await reserving(lambda: answer_after("work", 50))


async def slow_cleanup(agent):
    await charge("reserve")
    try:
        await answer_after("work", 50)
    finally:
        await agent.sleep(5)
        await charge("release")


LOSERS = {
    "waits": lambda agent: reserving(agent.receive),
    "works": lambda _: reserving(lambda: answer_after("work", 50)),
    "finishes": lambda agent: reserving(lambda: agent.sleep(3)),
    "step": lambda _: reserving_step(),
    "slow_step": lambda _: reserving_step(3),
    "slow_cleanup": slow_cleanup,
    "nested": lambda agent: agent.first(inner=reserving(agent.receive), other=agent.sleep(3)),
}
WINNERS = {"timer": lambda agent: agent.sleep(6), "step": lambda _: answer_after("won", 6)}


async def check_cleanup(run):
    await run.result(timeout_s=55)
    if charged() not in (["last"], ["reserve", "release", "last"]):
        assert charged() == ["reserve", "last"]
        assert any("cleanup" in each for each in (await run.info()).warnings)


@pytest.mark.long(keep=3)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("point", range(5, 15))
@pytest.mark.parametrize(("winner", "outage_s"), [("timer", 0), ("timer", 8), ("step", 0)])
@pytest.mark.parametrize("loser", LOSERS)
@simulated()
async def test_a_kill_at_any_write(cluster, client, monkeypatch, loser, winner, outage_s, point):
    async def has_stopped():
        return "stopped" in happened or "last" in charged()

    stop_at(monkeypatch, point)
    run = await started(client, lambda agent: agent.first(a=WINNERS[winner](agent), b=LOSERS[loser](agent)))
    async with killed_afterwards(cluster, racing):
        await eventually(has_stopped, within_s=60, what="the worker stands still")
    happened.append("killed")
    await asyncio.sleep(outage_s)
    async with client.worker(racing):
        await check_cleanup(run)
    if loser in ("waits", "works", "slow_cleanup") and not outage_s:
        assert "release" in charged()


@pytest.mark.long(keep=3)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("after_ms", [*range(3, 12, 2), *range(3010, 3020, 2)])
@pytest.mark.parametrize("loser", ["finishes", "step", "nested"])
@simulated()
async def test_a_winner_at_any_moment(cluster, client, loser, after_ms):
    async with client.worker(racing):
        await check_cleanup(
            await started(client, lambda agent: agent.first(a=asyncio.sleep(after_ms / 1000), b=LOSERS[loser](agent)))
        )


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("loser", LOSERS)
@simulated()
async def test_an_undisturbed_loser_cleans_up_without_a_warning(cluster, client, loser):
    async with client.worker(racing):
        run = await started(client, lambda agent: agent.first(a=agent.sleep(6), b=LOSERS[loser](agent)))
        await run.result(timeout_s=55)
    assert (charged(), (await run.info()).warnings) == (["reserve", "release", "last"], ())


@pytest.mark.slow
@simulated()
async def test_a_suspension_after_the_cleanup_inside_a_step_gives_no_warning(cluster, client):
    async def loser(agent):
        try:
            await reserving_step()
        finally:
            await agent.receive()

    async with client.worker(racing):
        run = await started(client, lambda agent: agent.first(a=agent.sleep(1), b=loser(agent)))
        await has_status(run, "waiting")
        await client.agent("a").send("go")
        await run.result(timeout_s=55)
    assert (charged(), (await run.info()).warnings) == (["reserve", "release", "last"], ())


@pytest.mark.slow
@simulated()
async def test_a_cancel_of_the_run_warns_if_it_interrupts_a_cleanup(cluster, client):
    async with client.worker(racing):
        run = await started(client, lambda agent: agent.first(a=agent.sleep(1), b=slow_cleanup(agent)))
        await has_status(run, "waiting")
        await run.cancel()
        await has_status(run, "cancelled")
    assert ["cleanup" in each for each in (await run.info()).warnings] == [True]
