"""Pauses: a run stops between two steps, a person writes, and the run continues with that."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

import tallystick
from tallystick import Agent, Client, Conflict, Invalid, StaleOwner, Unavailable, ops
from tallystick.leases.lease import Lease
from tallystick.testing import SimCluster
from tests.support.beside_runs import beside_run


def simulated(scenario: Callable[[Client, Agent], Awaitable[None]]) -> Callable[[], None]:
    """Makes a test of it. It gets the client of a program, and the agent "a" in the client of a person."""

    async def with_clients(cluster: SimCluster) -> None:
        async with cluster.connect() as program, cluster.connect(actor="ann") as person:
            await scenario(program, person.agent("a"))

    def test() -> None:
        with SimCluster(nodes=1, seed=3) as cluster:
            cluster.run(with_clients)

    return test


@asynccontextmanager
async def running(agent: Agent, function: Callable[..., Awaitable[Any]]) -> AsyncIterator[asyncio.Task[Any]]:
    task = asyncio.create_task(agent.run(function))
    await asyncio.sleep(0.5)
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@tallystick.step
async def count(state: dict[str, int]) -> None:
    await asyncio.sleep(2)
    state["n"] = state.get("n", 0) + 1


@tallystick.step
async def count_twice() -> None:
    await count()
    await count()


async def in_turn(agent: Agent) -> None:
    for _ in range(8):
        await count()


async def at_once(agent: Agent) -> None:
    await asyncio.gather(*(count() for _ in range(8)))


async def nested(agent: Agent) -> None:
    for _ in range(2):
        await asyncio.gather(count_twice(), count(), count())


async def without_steps(agent: Agent) -> None:
    for _ in range(8):
        await beside_run(agent.append(ops.increment("/n")))
        await asyncio.sleep(2)


async def add_100(person: Agent, *, within_s: float = 3) -> None:
    """Reads, thinks and writes: this loses a count unless the run is paused."""
    async with person.pause():
        before = await person.read()
        await asyncio.sleep(within_s)
        assert before.state["n"] % 100 < 8, "the run has ended"
        await person.update({"n": before.state["n"] + 100}, expected_seq=before.seq)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("function", [in_turn, at_once, nested, without_steps])
def test_a_run_pauses_and_sees_the_edit(function: Callable[[Agent], Awaitable[None]]) -> None:
    @simulated
    async def scenario(client: Client, person: Agent) -> None:
        async with running(client.agent("a"), function) as run:
            await add_100(person, within_s=25)  # longer than the leases last
            with pytest.raises(StaleOwner):
                await person.update({"n": 0})
            await run
        assert await person.get_state() == {"n": 108}
        assert [lease.agent async for lease in client.leases()] == ["a"]

    scenario()


@pytest.mark.slow
@simulated
async def test_people_take_turns_and_a_waiting_holder_does_not_take_over(client: Client, person: Agent) -> None:
    async def wait_for_lease() -> None:
        async with client.agent("a").lease(wait_s=600):
            assert await person.get_state() == {"n": 308}

    running = asyncio.create_task(client.agent("a").run(in_turn))
    await asyncio.sleep(0.5)
    waiting = asyncio.create_task(wait_for_lease())
    await asyncio.gather(add_100(person), add_100(client.agent("a")))
    await asyncio.sleep(1)
    await add_100(person)
    await asyncio.gather(running, waiting)
    assert await person.get_state() == {"n": 308}


@pytest.mark.slow
@simulated
async def test_a_pause_outlasts_its_run_and_holds_back_the_next(client: Client, person: Agent) -> None:
    async with running(client.agent("a"), in_turn) as first, person.pause():
        first.cancel()
        async with running(client.agent("a"), in_turn):
            await asyncio.sleep(5)
            await person.append(ops.increment("/n", 100))
        await person.append(ops.increment("/n", 100))  # no run has the lease now
        last = asyncio.create_task(client.agent("a").run(in_turn))
        await asyncio.sleep(5)
        assert await person.get_state() == {"n": 201}
    await last
    assert await person.get_state() == {"n": 208}


@pytest.mark.slow
def test_a_run_continues_when_the_pausing_program_freezes(monkeypatch: pytest.MonkeyPatch) -> None:
    @simulated
    async def scenario(client: Client, person: Agent) -> None:
        async with running(client.agent("a"), in_turn) as run:
            monkeypatch.setattr(Lease, "_renew_until_lost", lambda _: asyncio.Event().wait())
            async with person.pause():
                await asyncio.sleep(15)
                with pytest.raises(StaleOwner):
                    await person.update({"n": 100})
                await run
        assert await person.get_state() == {"n": 8}

    scenario()


@pytest.mark.slow
@simulated
async def test_a_pause_that_is_not_granted_in_time_leaves_the_agent_alone(client: Client, person: Agent) -> None:
    agent = client.agent("a")
    async with running(agent, nested) as run:
        with pytest.raises(Conflict, match=r"has not paused in time: process \d+"):
            await person.edit({"n": 100}, wait_s=2)
        with pytest.raises(Invalid, match="get another"):
            await agent.edit({"n": 100})
        await run
    async with agent.lease():
        with pytest.raises(Conflict, match="outside a run"):
            await person.edit({"n": 100}, wait_s=2)
    assert await person.get_state() == {"n": 8}


@simulated
async def test_an_edit_reaches_a_run_that_retries_or_waits_for_an_answer(client: Client, person: Agent) -> None:
    @tallystick.step(attempts=5)
    async def address(state: dict[str, str]) -> str:
        return state["address"]

    async def work(agent: Agent) -> object:
        return await address(), await agent.ask("Right?"), await address()

    async with running(client.agent("a"), work) as run:
        await person.edit({"address": "first"})
        await asyncio.sleep(10)
        await person.edit({"address": "second"})
        async for question in client.questions():
            await client.answer(question.id, value=False)
        assert await run == ("first", False, "second")


@simulated
async def test_a_paused_run_ends_when_its_client_is_closed(client: Client, person: Agent) -> None:
    run = asyncio.create_task(client.agent("a").run(in_turn))
    await asyncio.sleep(0.5)
    async with person.pause():
        await client.close()
        with pytest.raises(Unavailable, match="closed"):
            await run
