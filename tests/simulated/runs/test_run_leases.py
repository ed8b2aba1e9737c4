"""Which run gets an agent's lease, and what ends the epoch that a pause has borrowed."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import AsyncExitStack, nullcontext, suppress

import pytest

from tallystick import StaleOwner, Undecided, ops
from tallystick.leases.lease import Lease
from tests.simulated.harness.reads import run
from tests.support.beside_runs import beside_run


def test_the_runs_of_one_client_start_in_the_order_of_their_calls():
    numbers, order = itertools.count(), []

    async def turn(_agent, number):
        order.append(number)
        await asyncio.sleep(0.1)

    async def scenario(_cluster, client):
        shared = client.agent("chat")

        async def person(agent):
            for _ in range(3):
                await agent().run(turn, next(numbers))

        await asyncio.gather(*map(person, [lambda: shared, lambda: client.agent("chat")] * 2))

    run(scenario)
    assert order == list(range(12))


def test_a_run_does_not_wait_for_those_that_wait_for_its_lease_or_for_other_agents():
    order = []

    async def turn(_agent, name):
        order.append(name)

    async def scenario(_cluster, client):
        agent = client.agent("chat")
        async with agent.lease():
            cancelled, waiting = (asyncio.create_task(client.agent("chat").run(turn, name)) for name in ("no", "last"))
            await asyncio.sleep(1)
            await agent.run(turn, "holder")
            await client.agent("other").run(turn, "other")
            cancelled.cancel()
        await waiting

    run(scenario)
    assert order == ["holder", "other", "last"]


def test_a_run_that_lost_its_lease_does_not_take_it_from_the_one_that_continued(monkeypatch):
    monkeypatch.setattr(Lease, "_renew_until_lost", lambda _: asyncio.Event().wait())  # both stand still

    async def work(agent):
        await asyncio.sleep(10)
        await beside_run(agent.append(ops.increment("/n")))

    async def scenario(cluster, client):
        async with cluster.connect() as other:
            first = asyncio.create_task(client.agent("a").run(work, ttl_s=2))
            await asyncio.sleep(1)
            await other.agent("a").run(work, ttl_s=2)
            with pytest.raises(StaleOwner, match="another client had it"):
                await first
            assert await other.agent("a").get_state() == {"n": 1}

    run(scenario)


async def count(agent):
    for _ in range(20):
        await beside_run(agent.append(ops.increment("/n")))
        await asyncio.sleep(1)


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("has_own_lease", [False, True])
@pytest.mark.parametrize("end", ["runs out", "another pause follows", "a write is undecided", "is released"])
def test_the_epoch_of_a_pause_ends_if_one_of_its_writes_may_still_arrive(end, has_own_lease):
    async def scenario(cluster, client):
        agent = client.agent("a")
        async with agent.lease() if has_own_lease else nullcontext(), cluster.connect(name="editor") as editor:
            running = asyncio.create_task(agent.run(count))
            await asyncio.sleep(2)
            async with AsyncExitStack() as stack:
                paused = editor.agent("a")
                await stack.enter_async_context(paused.pause())
                borrowed = paused.epoch
                if end != "is released":
                    cluster.cut("editor", "a")
                if end == "a write is undecided":
                    with pytest.raises(Undecided):
                        await paused.append(ops.set("/late", 1), timeout_s=1)
                elif end == "runs out":
                    await asyncio.sleep(14)
                elif end == "another pause follows":
                    async with (second := client.agent("a")).pause():
                        assert second.epoch == borrowed + 1
                cluster.heal()
            await asyncio.sleep(13)
            assert agent.epoch == borrowed + (end != "is released")
            await running
        assert (await agent.get_state())["n"] == 20

    run(scenario)


@pytest.mark.slow
def test_a_late_write_of_a_pause_that_ran_out_is_refused():
    async def scenario(cluster, client):
        async with cluster.connect(name="editor", timeout_s=60) as editor:
            running = asyncio.create_task(client.agent("a").run(count))
            await asyncio.sleep(2)
            async with (paused := editor.agent("a")).pause():
                cluster.cut("editor", "a")
                write = asyncio.create_task(paused.append(ops.set("/n", 100)))
                await asyncio.sleep(14)
                cluster.heal()
                with suppress(StaleOwner):
                    await write
            await running
        assert await client.agent("a").get_state() == {"n": 20}

    run(scenario)
