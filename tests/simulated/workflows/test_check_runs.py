"""`check_runs` says what new code would do to the open runs, and changes nothing."""

import asyncio
import dataclasses
from contextlib import suppress
from types import SimpleNamespace

import pytest

import tallystick
from tallystick import ops
from tallystick.runs.origin import Origin
from tallystick_node.cli.run.check import _report
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, simulated
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    bank,
    before_deploy,
    code,
    deployed,
    is_held,
    killed_in_payment,
    outer,
    pay,
    paying,
    refund,
    think,
)

pytestmark = pytest.mark.slow


async def checked(client, workflow=deployed):
    async def world():
        return (await client.agent("a").read()).seq, len(bank), len(happened)

    before = await world()
    (result,) = await client.check_runs(workflow)
    await asyncio.sleep(1)
    assert await world() == before
    return result


def repeated(result):
    return [each.partition(":")[0].rpartition(".")[2] for each in result.may_repeat]


async def waiting(client, body):
    code.body = body
    async with client.worker(deployed):
        run = await client.agent("a").start(deployed)
        await has_status(run, "waiting")
    return run


async def plain_child(agent):
    return await note("child")


@simulated()
async def test_unchanged_code_passes_and_a_changed_prompt_names_the_effects_after_it(cluster, client):
    async def late():
        await asyncio.sleep(3)
        await outer(1)

    async def body(agent):
        try:
            await tallystick.emit("hello")
            await agent.read()
            await client.agent("child").run(plain_child)
            await refund(agent)
            await agent.append(ops.set("/paid", 1))
            await asyncio.gather(agent.ask("Fine?"), late())
        finally:
            await note("cleanup")

    await waiting(client, body)
    assert (await checked(client)).is_unchanged
    code.prompt = "new"
    result = await checked(client)
    assert (result.new_call, repeated(result)) == ("test_deploys.think", ["pay", "pay", "append"])
    assert not result.is_safe
    assert "may be repeated" in str(result)


@simulated()
async def test_a_new_call_is_safe_if_the_effects_after_it_are_identified(cluster, client):
    identified = paying(identified_by="order")

    async def body(agent):
        await identified(7, await think(code.prompt))

    await before_deploy(client, body)
    result = await checked(client)
    assert (result.new_call, result.is_safe) == ("test_deploys.think", True)


@simulated()
async def test_effects_are_found_in_runs_that_stored_no_origins(cluster, client, monkeypatch):
    async def body(agent):
        await outer(1)
        await refund(agent)

    real = Origin.of
    monkeypatch.setattr(Origin, "of", lambda cause: dataclasses.replace(real(cause), outer="", effect=""))
    await waiting(client, body)
    assert (await checked(client)).is_unchanged
    code.prompt = "new"
    assert repeated(await checked(client)) == ["pay"]


@simulated()
async def test_queued_and_interrupted_runs_are_unchanged(cluster, client):
    await killed_in_payment(cluster, client, refund)
    await client.agent("b").start(deployed)
    assert [each.is_safe for each in await client.check_runs(deployed)] == [True, False]
    code.prompt = "old"
    assert [each.is_unchanged for each in await client.check_runs(deployed)] == [True, True]


@simulated()
async def test_a_run_is_unchanged_before_and_during_its_cleanup(cluster, client):
    async def body(agent):
        try:
            await refund(agent)
            await agent.receive()
        finally:
            await pay(7, "back")
            await note("undone")
            await agent.sleep(1000)

    await (await waiting(client, body)).cancel()
    assert (await checked(client)).is_unchanged
    async with client.worker(deployed):
        await has_happened("undone")
    assert (await checked(client)).is_unchanged


@simulated()
async def test_a_held_run_stays_held(cluster, client):
    run = await before_deploy(client, refund)
    async with client.worker(deployed, strict=True):
        await is_held(run)
    assert repeated(await checked(client)) == ["pay"]
    code.prompt = "old"
    assert (await checked(client)).is_unchanged
    assert (await run.info()).is_held


@pytest.mark.parametrize("is_answered", [False, True])
@pytest.mark.parametrize("own_id", [None, "refund"])
@simulated()
async def test_a_reworded_question_is_a_new_call(cluster, client, own_id, is_answered):
    await waiting(client, lambda agent: agent.ask(code.prompt, id=own_id))
    if is_answered:
        await client.answer(await anext(client.questions()), value=True)
    assert (await checked(client)).is_unchanged
    code.prompt = "new"
    result = await checked(client)
    assert (result.new_call, result.is_safe) == ("ask", True)


@simulated()
async def test_a_retried_run_keeps_its_failure(cluster, client):
    code.body = lambda agent: agent.ask("Now?", timeout_s=1)
    async with client.worker(deployed):
        run = await client.agent("a").start(deployed)
        await has_status(run, "failed")
    await run.retry()
    assert (await checked(client)).is_unchanged


@simulated()
async def test_runs_that_cannot_continue_are_reported(cluster, client):
    async def needs_more(agent, more):
        pass

    await waiting(client, lambda _: think("a"))
    assert "no workflow" in (await checked(client, tallystick.workflow(needs_more))).problem
    assert await client.check_runs(tallystick.workflow(needs_more), ignore=["deployed"]) == []
    assert "'more'" in (await checked(client, tallystick.workflow(name="deployed")(needs_more))).problem
    code.body = lambda _: asyncio.Future()
    assert "10 s outside steps" in (await checked(client)).problem
    code.body = lambda _: 1 / 0
    assert "ZeroDivisionError" in (await checked(client)).problem


@simulated()
async def test_writes_outside_steps_are_not_sent(cluster, client):
    await waiting(client, refund)
    for code.body in (lambda _: client.agent("a").append(ops.set("/x", 1)), lambda _: client.payloads.put(b"x")):
        result = await checked(client)
        assert (result.new_call, repeated(result)) == ("a write outside steps", ["pay"])
    await client.agent("a").append(ops.set("/x", 1))


@simulated()
async def test_decided_and_open_races_are_unchanged(cluster, client):
    async def paid(agent, order):
        await pay(order, await think(code.prompt))
        await agent.sleep(1000, key=str(order))

    async def body(agent):
        await agent.first(slow=paid(agent, 1), fast=agent.sleep(1))
        await agent.first(slow=paid(agent, 2), message=agent.receive())

    await waiting(client, body)
    assert (await checked(client)).is_unchanged
    code.prompt = "new"
    assert "pay" in repeated(await checked(client))


@pytest.mark.parametrize("has_origins", [True, False])
@simulated()
async def test_effects_inside_an_unfinished_step_are_unchecked(cluster, client, monkeypatch, capsys, has_origins):
    async def body(_agent):
        code.hangs = False
        await outer(1)
        code.hangs = True
        await outer(2)

    if not has_origins:
        monkeypatch.setattr(Origin, "cause", "")
    await killed_in_payment(cluster, client, body)
    result = await checked(client)
    assert (result.is_safe, len(result.unchecked)) == (True, 1)
    _report(SimpleNamespace(as_json=False), [result])
    line, summary = capsys.readouterr().out.splitlines()
    assert "(deployed): test_deploys.pay could not be checked" in line
    assert summary.startswith("1 of 1 open runs could be checked only in part.")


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
        assert (await checked(client)).is_unchanged
    assert "billing.DeclinedError" in (await checked(client)).problem
    await client.agent("a").send("go on")
    async with client.worker(deployed):
        await run.result(timeout_s=60)
    (warning,) = (await run.info()).warnings
    assert "may be passed over" in warning
