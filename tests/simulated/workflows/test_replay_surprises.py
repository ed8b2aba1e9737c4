"""Time limits and annotated types don't silently send a replay another way."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from dataclasses import dataclass, field

import anyio
import pytest
from pydantic import BaseModel, Field, create_model

import tallystick
from tallystick import Reason, RunCancelled, testing
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    note,
    raises_reason,
    simulated,
    warning_codes,
)


@tallystick.step
async def slow():
    await asyncio.sleep(1000)


@tallystick.workflow
async def booking(agent, kind):
    if kind == "anyio":
        with anyio.move_on_after(3):
            await slow()
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(3):
                await (slow() if kind == "step" else agent.sleep(1000))
    await note("booked")
    try:
        await agent.receive()
    finally:
        await note("released")


async def cancel_when_suspended(client, workflow, *args):
    async with client.worker(workflow):
        run = await client.agent("a").start(workflow, *args)
        await has_status(run, "waiting")
        await run.cancel()
        with pytest.raises(RunCancelled):
            await run.result()


@pytest.mark.slow
@simulated()
async def test_a_cancel_reaches_the_cleanup_behind_a_call_that_has_timed_out(cluster, client):
    for kind in ("step", "wait", "anyio"):
        await cancel_when_suspended(client, booking, kind)
    assert happened == ["booked", "released"] * 3


@tallystick.step
async def close_stream():
    happened.append("closed")
    raise asyncio.CancelledError


@tallystick.workflow
async def closing(agent):
    try:
        await agent.receive()
    finally:
        with suppress(asyncio.CancelledError):
            await close_stream()
        await agent.sleep(60)
        await note("slept")


@pytest.mark.slow
@simulated()
async def test_a_cleanup_step_that_raises_a_cancel_is_not_repeated(cluster, client):
    await cancel_when_suspended(client, closing)
    assert happened == ["closed", "slept"]


class Order(BaseModel):
    number: int = Field(default_factory=itertools.count().__next__, ge=0)


@dataclass
class Cart:
    orders: list[Order]
    number: int = field(default_factory=itertools.count().__next__)


@tallystick.step
async def extract() -> list[Cart]:
    return [{"orders": [{}]}]


@tallystick.step(name="look-up", once_per="shop")
async def look_up(shop, *, effect_key) -> Order:
    return {}


@tallystick.workflow
async def chooses(agent) -> Order:
    return {}


@tallystick.workflow
async def extracts(agent):
    (cart,), order = await extract(), await look_up("north")
    chosen = await (await agent.client.agent("b").start(chooses)).result()
    await note([cart.number, cart.orders[0].number, order.number, chosen.number])
    await agent.sleep(60)
    return order.number, order.model_dump(exclude_unset=True)


@pytest.mark.slow
@simulated()
async def test_a_dict_that_is_returned_for_a_class_keeps_its_first_defaults(cluster, client):
    async with client.worker(extracts, chooses):
        results = [await (await client.agent("a").start(extracts)).result() for _ in range(2)]
    assert len(happened) == 2
    assert results == [(happened[0][2], {})] * 2


@pytest.mark.slow
@simulated()
async def test_a_stored_result_keeps_the_first_default_of_a_field_that_its_class_has_gained(cluster, client):
    def version(kind):
        async def fetch():
            return kind()

        fetch.__annotations__["return"] = kind
        return tallystick.step(name="fetch")(fetch)

    async def numbers(agent):
        happened.append(getattr(await fetch(), "number", None))
        await agent.ask("Go on?", timeout_s=0)

    for kind in (create_model("Order"), Order, Order):
        fetch = version(kind)
        with pytest.raises(TimeoutError):
            await client.agent("a").run(numbers)
    assert happened[0] is None
    assert happened[1] == happened[2] is not None


@tallystick.workflow
async def ordering(agent, cart: Cart):
    orders = [*cart.orders, await agent.receive(as_type=Order), await agent.receive(as_type=Order)]
    orders += [await agent.ask("Which?", as_type=Order) for _ in range(2)]
    await note([cart.number, *(each.number for each in orders)])
    await agent.sleep(60)
    return [each.model_dump(exclude_unset=True) for each in orders]


@pytest.mark.slow
@simulated()
async def test_a_replay_gets_the_defaults_of_the_first_execution(cluster, client):
    async with client.worker(ordering):
        run = await client.agent("a").start(ordering, {"orders": [{}, {"number": 7000}]})
        for _ in range(2):
            await client.agent("a").send({})
        for _ in range(2):
            await asyncio.sleep(10)
            (question,) = [each async for each in client.questions()]
            await client.answer(question.id, {})
        await asyncio.sleep(10)
        assert [each.is_unchanged for each in await client.check_runs(ordering)] == [True]
        assert await run.result() == [{}, {"number": 7000}, {}, {}, {}, {}]
    (numbers,) = happened
    assert len(set(numbers[1:])) == 6


def test_a_field_that_the_run_cannot_keep_is_refused():
    class Renumbered(Order):
        def model_post_init(self, _context):
            self.number = Order().number

    with raises_reason(tallystick.Reason.VALUE_LOST):
        testing.run(lambda agent: agent.ask("Which?", as_type=Renumbered), answers={"Which?": {}})


def test_steps_that_only_read_the_state_get_the_same_defaults():
    seen = []

    @tallystick.step()
    def look(state: Cart):
        seen.append(state)

    testing.run(lambda agent: [look(), look()], state={"orders": [{}]})
    assert seen[0] == seen[1]


@simulated()
async def test_a_plain_run_remembers_the_cancel_of_a_step_unless_it_ends_the_run(cluster, client):
    async def catching(agent):
        with suppress(asyncio.CancelledError):
            await close_stream()
        await refuse()

    async def failing(agent):
        await asyncio.gather(close_stream())

    for function, error, calls in ((catching, KeyError, 1), (failing, asyncio.CancelledError, 2)):
        happened.clear()
        for _ in range(2):
            with pytest.raises(error):
                await client.agent("a").run(function)
        assert happened == ["closed"] * calls


@tallystick.step
async def book():
    await note("booked")
    await slow()


@tallystick.workflow
async def travelling(agent, is_nested):
    await (book() if is_nested else slow())


@pytest.mark.slow
@simulated()
async def test_a_cancel_that_cannot_enter_an_interrupted_step_leaves_a_warning(cluster, client):
    for is_nested in (False, True):
        async with client.worker(travelling, grace_s=0):
            run = await client.agent("a").start(travelling, is_nested)
            await asyncio.sleep(1)
        await run.cancel()
        async with client.worker(travelling):
            with pytest.raises(RunCancelled):
                await run.result()
        assert await warning_codes(run, about="book" if is_nested else "slow") == [WarningCode.CLEANUP_SKIPPED]


def test_the_step_that_makes_a_state_unreadable_is_refused():
    @tallystick.step()
    def take(state: Order):
        state.number -= 1

    with raises_reason(Reason.VALUE_LOST):
        testing.run(lambda agent: take(), state={"number": 0})


@tallystick.workflow
async def joining(agent):
    await asyncio.sleep(0)
    agent.use_run()


@simulated()
async def test_use_run_says_what_a_workflow_uses_instead(cluster, client):
    with pytest.raises(RuntimeError, match=r"In a workflow, use agent\.executor"):
        await client.agent("a").run(joining)


@tallystick.step(attempts=1)
async def refuse():
    raise KeyError


@tallystick.workflow
async def grouping(agent):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(refuse())
    with suppress(asyncio.CancelledError):
        await close_stream()
    await agent.sleep(60)


@simulated()
async def test_a_failed_task_group_does_not_hide_that_a_step_has_raised_a_cancel(cluster, client):
    await cancel_when_suspended(client, grouping)
    assert happened == ["closed"]


@pytest.mark.slow
@simulated()
async def test_a_run_says_that_it_waits_for_the_shielded_step_of_a_cancelled_one(cluster, client, caplog):
    @tallystick.step
    async def shielded(*, effect_key):
        happened.append("begun")
        await asyncio.sleep(8)
        happened.append("ended")

    async def body(agent):
        await asyncio.shield(shielded())

    agent = client.agent("a")
    first = asyncio.create_task(agent.run(body))
    await has_happened("begun")
    first.cancel()
    await agent.run(body)
    assert happened == ["begun", "ended"]
    assert codes_of(caplog.messages, about="shielded").count(WarningCode.AGENT_BUSY) == 1


@tallystick.workflow
async def in_anyio_group(agent):
    async with anyio.create_task_group() as group:
        group.start_soon(agent.sleep, 70)


@pytest.mark.slow
@simulated()
async def test_a_long_wait_in_an_anyio_task_group_says_how_to_free_the_worker(cluster, client, caplog):
    await client.agent("a").run(in_anyio_group)
    assert codes_of(caplog.messages, about="asyncio.TaskGroup").count(WarningCode.WORKER_KEPT) == 1


deployed = {}


@tallystick.workflow
async def delegates(agent, way):
    child, fetch = agent.client.agent("b"), deployed["fetch"]
    if way.endswith("run"):
        order = await child.run(fetch)
    else:
        run = await child.start(fetch)
        order = await run.result() if way == "result" else (await agent.results([run]))[0]
    happened.append(getattr(order, "number", None))
    for _ in range(3):
        await agent.receive()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["result", "results", "run", "plain run"])
@simulated()
async def test_the_result_of_a_child_keeps_the_first_default_of_a_gained_field(cluster, client, way):
    def version(kind):
        async def fetch(agent):
            return kind()

        fetch.__annotations__["return"] = kind
        return fetch if way == "plain run" else tallystick.workflow(name="fetch")(fetch)

    run = await client.agent("a").start(delegates, way)
    for kind in (create_model("Order"), Order, Order):
        fetch = deployed["fetch"] = version(kind)
        async with client.worker(delegates, *([] if way == "plain run" else [fetch])):
            await client.agent("a").send("next")
            await cluster.sleep(60)
    await run.result(timeout_s=60)
    assert happened[-2] == happened[-1] is not None
