"""No timer ends early because the node that set it was frozen together with its clock."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime

import pytest

import tallystick
from tallystick_node.consensus.runner import Runner
from tallystick_node.sim.host import UNIX_START_MS
from tests.seeds.seed import Plan, SeedPassed, run_seed
from tests.seeds.workflows.frozen_clocks import majority_lag_s
from tests.simulated.workflows.harness import happened, has_happened, simulated

TIMER_S = 3.0
"""A run is suspended before that, so a node decides when it is over, and not a nap of the worker."""
FROZEN_S = 0.25
"""The followers don't elect another leader in this time."""


def now_s():
    return asyncio.get_running_loop().time()


@tallystick.workflow
async def waiting(agent, kind):
    happened.append("began")
    await has_happened("frozen")
    happened.append(now_s())
    if kind == "sleep":
        await agent.sleep(TIMER_S)
    elif kind == "receive":
        await agent.receive(timeout_s=TIMER_S)
    else:
        with suppress(TimeoutError):
            await agent.ask("Well?", timeout_s=TIMER_S)
    return now_s() - happened[happened.index("frozen") + 1]  # It counts from the first execution.


@tallystick.workflow
async def ending(agent, is_endless):
    with suppress(asyncio.CancelledError):
        await agent.sleep(100 if is_endless else 0)
    return now_s()


async def freeze(cluster, node_id):
    """Freeze a node just after it has served a read, so that a leader has a lease."""
    async with cluster.connect(nodes=[node_id]) as client:
        for _ in range(2):
            await client.agent("other").get_state()
        cluster.pause(node_id)
        ends_s = now_s() + FROZEN_S  # Closing the client takes a part of that time.
    await asyncio.sleep(ends_s - now_s())


async def replace_leader(cluster, client, leader):
    """The frozen leader then gets the time of the others, at the latest."""
    await asyncio.sleep(0.1)
    await client.members.transfer_leadership(cluster.others(leader)[0])


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sleep", "receive", "ask"])
@simulated(nodes=3)
async def test_a_wait_that_a_frozen_leader_has_timed_is_not_short(cluster, client, kind):
    leader = await cluster.wait_for_leader()
    async with cluster.connect(nodes=[leader]) as own, own.worker(waiting):
        run = await client.agent("a").start(waiting, kind)
        await has_happened("began")
        await freeze(cluster, leader)
        happened.append("frozen")
        cluster.resume(leader, clock_stood=True)
        await replace_leader(cluster, client, leader)
        assert TIMER_S - 0.005 <= await run.result() < TIMER_S + 0.1


@pytest.mark.slow
@pytest.mark.parametrize("option", ["at", "timeout"])
@simulated(nodes=3)
async def test_a_delay_or_time_limit_that_a_frozen_leader_has_timed_is_not_short(cluster, client, option):
    leader = await cluster.wait_for_leader()
    async with cluster.connect(nodes=[leader]) as own, own.worker(ending):
        await freeze(cluster, leader)
        cluster.resume(leader, clock_stood=True)
        began_s = now_s()
        run = await own.agent("a").start(ending, option == "timeout", **{option: TIMER_S})
        await replace_leader(cluster, client, leader)
        await own.agent("other").send("This makes the node look at its timers again.")
        assert TIMER_S - 0.005 <= await run.result() - began_s < TIMER_S + 0.2


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_frozen_follower_gets_the_time_with_its_read(cluster, client, monkeypatch):
    def without_heartbeats(runner, peer_id, message):
        if runner._replica.node_id != follower or not message.HasField("append_entries"):
            receive(runner, peer_id, message)

    follower, receive = cluster.others(await cluster.wait_for_leader())[0], Runner.receive
    run = await client.agent("a").start(ending, is_endless=False, timeout=TIMER_S)
    async with cluster.connect(nodes=[follower]) as own:
        await freeze(cluster, follower)
        with monkeypatch.context() as patch:
            patch.setattr(Runner, "receive", without_heartbeats)
            cluster.resume(follower, clock_stood=True)
            asked_ms = UNIX_START_MS + now_s() * 1000
            found = await own.agent("a").get_run(run.id)._store.get("a", run.id, is_brief=True)
        assert (asked_ms - found.now_unix_ms) / 1000 == pytest.approx(0, abs=0.01)
        async with own.worker(ending):
            await run.result()


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_leader_does_not_time_a_schedule_under_its_lease(cluster, client):
    leader = await cluster.wait_for_leader()
    async with cluster.connect(nodes=[leader]) as own:
        await asyncio.sleep(2.1 - now_s() % 1)
        for _ in range(2):
            await own.agent("other").get_state()
        cluster.nodes[leader].machine.lag_s += FROZEN_S  # As after a freeze that the clock of the lease has missed too.
        asked = datetime.fromtimestamp(UNIX_START_MS / 1000 + now_s(), UTC)
        await own.agent("a").schedule("often", "ending", cron="* * * * * *")
        assert [schedule.due > asked async for schedule in own.schedules()] == [True]


@pytest.mark.parametrize(
    ("lags_s", "allowed_s"),
    [
        ((2.0, 0.0, 0.0), 0.0),
        ((2.0, 1.0, 0.0), 1.0),
        ((2.0, None, 0.0), 2.0),
        ((2.0, "down", 0.0), 0.0),
        ((2.0, "down", "down"), 0.0),
        ((0.0, None, None), 0.0),
        ((None, None, None), 0.0),
        ((2.0,), 2.0),
        ((2.0, 0.0), 0.0),
        ((2.0, 2.0, 0.0, 0.0, 0.0), 0.0),
    ],
)
def test_the_seeds_allow_an_early_timer_only_if_no_node_of_a_majority_has_kept_the_time(lags_s, allowed_s):
    by_name = dict(zip("abcde", lags_s, strict=False))
    up = {name: lag_s for name, lag_s in by_name.items() if lag_s != "down"}
    assert majority_lag_s(up, list(by_name)) == allowed_s


@pytest.mark.long
@pytest.mark.parametrize("seed", [740009, 740019])
def test_a_seed_that_freezes_a_present_or_future_leader_keeps_the_guarantees(seed):
    outcome = run_seed(Plan(seed))
    assert isinstance(outcome, SeedPassed), outcome
