"""`check_runs` gives the verdict that a worker with the new code would give, and changes nothing."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick import ops
from tallystick._warnings import WarningCode
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    simulated,
    warning_codes,
)
from tests.simulated.workflows.held_runs import changing, code, deploy, held, pay, paying, payment, result_of, waiting
from tests.simulated.workflows.versions import together

pytestmark = pytest.mark.slow


async def checked(client, workflow=changing):
    async def world():
        return (await client.agent("a").read()).seq, len(happened)

    before = await world()
    (result,) = await client.check_runs(workflow, prefix="a")
    await asyncio.sleep(1)
    assert await world() == before
    return result


async def work(*_args, **_options):
    return "done"


@tallystick.workflow(budget={"dollars": 1})
async def child(agent, text): ...


@tallystick.step
async def renamed(order, amount, *, effect_key):
    happened.append(("pay", order, amount))


def calls(*made):
    async def body(agent):
        for each in made:
            await each(agent)

    return body


async def patched_note(agent):
    if await agent.patched("note"):
        await note("new")


async def in_block(agent):
    async with agent.limit(tallystick.Limit("checked", concurrency=1)):
        await pay("o1", 5)


async def fails(_agent):
    raise ZeroDivisionError


def noting(what):
    return lambda _agent: note(what)


PAY = paying(5)
CHANGES = {
    "nothing": (PAY, PAY, None),
    "an argument": (PAY, paying(6), "changed_arguments"),
    "an argument that doesn't identify": (PAY, lambda _: payment(identified_by="order")("o1", 6), None),
    "a step's name": (PAY, lambda _: renamed("o1", 5), "new_call"),
    "a new step": (PAY, calls(noting("new"), PAY), "new_call"),
    "a new step behind patched": (PAY, calls(patched_note, PAY), None),
    "a new sleep": (PAY, calls(lambda agent: agent.sleep(1), PAY), "new_call"),
    "a new question": (PAY, calls(lambda agent: agent.ask("Go on?"), PAY), "new_call"),
    "a new child": (PAY, calls(lambda agent: agent.client.agent("c").start(child, ""), PAY), "new_call"),
    "a new plain child": (PAY, calls(lambda agent: agent.client.agent("c").run(work), PAY), "new_call"),
    "a new limit": (PAY, in_block, None),
    "a removed step": (calls(noting("old"), PAY), PAY, "missing_call"),
    "another order": (calls(noting("old"), PAY), calls(PAY, noting("old")), "missing_call"),
    "the order of parallel steps": (together(noting("old"), PAY), together(PAY, noting("old")), None),
    "a new parallel step": (PAY, together(noting("new"), PAY), "new_call"),
    "a new error": (PAY, fails, "new_error"),
    "a write": (lambda a: a.append(ops.set("/n", 1)), lambda a: a.append(ops.set("/n", 2)), "changed_arguments"),
    "a named step": (lambda agent: agent.step("old", work), lambda agent: agent.step("new", work), "changed_arguments"),
    "an open question": (lambda agent: agent.ask("Old?"), lambda agent: agent.ask("New?"), "changed_arguments"),
}
"""The earlier code, the new code, and the code of the hold."""


@pytest.mark.parametrize(("before", "after", "expected"), CHANGES.values(), ids=CHANGES)
@simulated()
async def test_the_check_and_a_worker_give_the_same_verdict(cluster, client, before, after, expected):
    run = await waiting(client, before)
    assert str(await checked(client)).endswith("unchanged")
    code.body, effects = after, [*happened]
    result = await checked(client)
    assert (result.divergence and result.divergence.code, result.is_safe) == (expected, not expected)
    assert not result.unchecked
    async for question in client.questions():
        await client.answer(question, value=True)
    if expected:
        assert [each.divergence for each in await deploy(client, after, run)] == [result.divergence]
    else:
        await client.agent("a").send("end")
        await result_of(client, run)
    assert happened == effects


@simulated()
async def test_unchanged_code_with_all_kinds_of_calls_passes(cluster, client):
    async def late():
        await asyncio.sleep(3)
        await pay("o2", 1)

    async def body(agent):
        try:
            await tallystick.emit("hello")
            await agent.read()
            await client.agent("child").run(work)
            await agent.append(ops.set("/paid", 1))
            await asyncio.gather(agent.ask("Fine?"), late())
        finally:
            await note("cleanup")

    await waiting(client, body)
    assert str(await checked(client)).endswith("unchanged")


@simulated()
async def test_a_run_is_unchanged_before_and_during_its_cleanup(cluster, client):
    async def body(agent):
        try:
            await pay("o1", 5)
            await agent.receive()
        finally:
            await pay("o1", -5)
            await note("undone")
            await agent.sleep(1000)

    await (await waiting(client, body)).cancel()
    assert (await checked(client)).is_safe
    async with client.worker(changing):
        await has_happened("undone")
    assert (await checked(client)).is_safe


@simulated()
async def test_a_check_leaves_a_hold_alone_and_applies_its_decision(cluster, client):
    run, info = await held(client, PAY, paying(6))
    assert (await checked(client)).divergence == info.divergence
    code.body = PAY
    assert (await checked(client)).is_safe
    assert (await run.info()).hold == info.hold
    code.body = paying(6)
    await run.resolve("keep")
    assert (await checked(client)).is_safe
    assert await result_of(client, run) == [5]


@simulated()
async def test_a_retried_run_may_skip_the_step_that_has_reported_its_error(cluster, client):
    async def body(agent):
        try:
            await agent.ask("Now?", timeout_s=1)
        except TimeoutError:
            await note("reported")
            raise

    code.body = body
    async with client.worker(changing):
        await has_status(run := await client.agent("a").start(changing), "failed")
    await run.retry()
    assert str(await checked(client)).endswith("unchanged")


@simulated()
async def test_runs_that_cannot_continue_are_reported(cluster, client):
    async def needs_more(agent, more):
        pass

    await waiting(client, PAY)
    assert "no workflow" in (await checked(client, tallystick.workflow(needs_more))).problem
    assert await client.check_runs(tallystick.workflow(needs_more), ignore=["changing"]) == []
    assert "'more'" in (await checked(client, tallystick.workflow(name="changing")(needs_more))).problem
    code.body = lambda _: asyncio.Future()
    assert "10 s outside steps" in (await checked(client)).problem


@simulated()
async def test_writes_outside_steps_are_not_sent(cluster, client):
    await waiting(client, PAY)
    for code.body in (lambda _: client.agent("a").append(ops.set("/x", 1)), lambda _: client.payloads.put(b"x")):
        assert not (await checked(client)).is_safe
    await client.agent("a").append(ops.set("/x", 1))


@simulated()
async def test_decided_and_open_races_are_unchanged(cluster, client):
    async def paid(agent, order):
        await pay(order, amount)
        await agent.sleep(1000, key=str(order))

    async def body(agent):
        await agent.first(slow=paid(agent, 1), fast=agent.sleep(1))
        await agent.first(slow=paid(agent, 2), message=agent.receive())

    amount = 5
    run = await waiting(client, body)
    assert (await checked(client)).is_safe
    amount = 6
    found = (await checked(client)).divergence
    assert [each.divergence for each in await deploy(client, body, run)] == [found]


@tallystick.step
async def hangs(order):
    await pay(order, 5)
    happened.append("hangs")
    await asyncio.Future()


@simulated()
async def test_calls_inside_an_unfinished_step_are_unchecked_and_a_queued_run_is_safe(cluster, client):
    code.body = lambda _: hangs("o1")
    async with killed_afterwards(cluster, changing):
        await client.agent("a").start(changing)
        await has_happened("hangs")
    await client.agent("b").start(changing)
    assert [(each.is_safe, len(each.unchecked)) for each in await client.check_runs(changing)] == [(True, 0), (True, 1)]
    code.body = lambda _: hangs("o2")
    assert [each.is_safe for each in await client.check_runs(changing)] == [True, False]


class DeclinedError(Exception): ...


@simulated()
async def test_the_check_and_the_worker_both_notice_that_an_error_class_has_gone(cluster, client, monkeypatch):
    @tallystick.step(attempts=1)
    async def charge():
        raise DeclinedError

    async def body(_agent):
        with suppress(Exception):
            await charge()

    with monkeypatch.context() as patch:
        patch.setattr(DeclinedError, "__module__", "billing")
        run = await waiting(client, body)
        assert (await checked(client)).is_safe
    assert "billing.DeclinedError" in (await checked(client)).problem
    await client.agent("a").send("go on")
    await result_of(client, run)
    assert await warning_codes(run, about="billing.DeclinedError") == [WarningCode.ERROR_DIFFERS]
