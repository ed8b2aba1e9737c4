"""Pydantic turns 40 into 40.0 for a field of type float. Installing or removing it repeats no effect of a run."""

import asyncio
import dataclasses

import pytest

import tallystick
from tallystick.runs.serialization import arguments_and_results
from tests.simulated.workflows.harness import happened, has_happened, has_status, killed_afterwards, simulated

pytestmark = pytest.mark.slow


@dataclasses.dataclass
class Quote:
    amount: float
    fee: float = 2.0
    pieces: int = 3


def quoting(monkeypatch, has_pydantic):
    monkeypatch.setattr(arguments_and_results, "_has_pydantic", lambda: has_pydantic)

    @tallystick.step
    async def quote() -> list[Quote]:
        return [Quote(40 + more) for more in range(30)]

    return quote


@tallystick.step
async def pay(what, *, effect_key):
    happened.append(effect_key)
    return len(happened)


@tallystick.step(name="ship-quoted", once_per="order")
async def ship(order): ...


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("asks_done", [False, True])
@pytest.mark.parametrize("installed", [(False, True, True), (True, False, True), (False,) * 3, (True,) * 3])
@simulated()
async def test_a_run_finds_its_calls_with_and_without_pydantic(cluster, client, monkeypatch, installed, asks_done):
    @tallystick.workflow
    async def buy(agent, asks_done):
        if asks_done:
            await ship.done(1)
        quotes, other = await quote(), agent.client.agent("b")
        first = quotes[0]
        paid = [await pay(each) for each in (first, first, quotes, first.amount, [first.amount, 1, 2.0], 7, 7.0)]
        await other.send(first)
        await other.send(first.amount)
        await other.start("unserved", first)
        await agent.save(first)
        for _ in range(3):
            paid.append(await pay(first))
            await agent.receive()
        return paid

    run = await client.agent("a").start(buy, asks_done)
    for has_pydantic in installed:
        quote = quoting(monkeypatch, has_pydantic)
        async with client.worker(buy):
            await has_status(run, "waiting")
        assert not (await run.info()).is_held
        await client.agent("a").send("go on")
    async with client.worker(buy):
        assert await run.result(timeout_s=60) == list(range(1, 11))
    assert len(happened) == 10


@pytest.mark.parametrize("had_pydantic", [False, True])
@simulated()
async def test_an_interrupted_payment_keeps_its_key(cluster, client, monkeypatch, had_pydantic):
    keys = []

    @tallystick.step
    async def pay_slowly(what, *, effect_key):
        keys.append(effect_key)
        if len(keys) == 1:
            happened.append("hangs")
            await asyncio.Future()

    @tallystick.workflow
    async def buy(agent):
        await pay_slowly(await quote())

    quote = quoting(monkeypatch, had_pydantic)
    async with killed_afterwards(cluster, buy):
        run = await client.agent("a").start(buy)
        await has_happened("hangs")
    quote = quoting(monkeypatch, not had_pydantic)
    async with client.worker(buy):
        await run.result(timeout_s=60)
    assert keys == [keys[0]] * 2
