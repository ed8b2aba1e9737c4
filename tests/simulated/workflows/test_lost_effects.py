"""A run warns if an effect may have happened, or a cleanup has failed, and neither its result nor its error says so."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.agents import writes
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_status,
    killed_afterwards,
    note,
    simulated,
    warning_codes,
)
from tests.wait import until

pytestmark = pytest.mark.slow

PROGRAM = {}


@tallystick.workflow
async def program(agent):
    return await PROGRAM["body"](agent)


async def warnings_of(client, body, status="done"):
    PROGRAM["body"] = body
    async with client.worker(program):
        await has_status(run := await client.agent("a").start(program, id="run"), status)
    return (await run.info()).warnings


@tallystick.step
async def by_card(*, effect_key):
    happened.append("card")


@tallystick.step
async def by_wire(*, effect_key):
    happened.append("wire")


async def nothing():
    pass


@tallystick.step(attempts=1)
async def declines():
    raise ValueError


@tallystick.step(attempts=1)
async def fails_with_key(gives_up, *, effect_key):
    raise tallystick.GiveUp(ConnectionError()) if gives_up else ConnectionError


@pytest.mark.parametrize("gives_up", [True, False])
@simulated()
async def test_a_run_warns_if_it_hides_the_error_of_a_fallback_that_may_have_paid(cluster, client, gives_up):
    async def body(_agent):
        try:
            await declines()
        except ValueError:
            with suppress(ConnectionError):
                await fails_with_key(gives_up)
            raise

    warnings = await warnings_of(client, body, "failed")
    assert codes_of(warnings) == [WarningCode.FALLBACK_REPEATED] * (not gives_up)


@tallystick.step(attempts=1)
async def fails_once(name):
    if name not in happened:
        happened.append(name)
        raise ConnectionError


@pytest.mark.parametrize("is_own_error", [True, False])
@simulated()
async def test_a_retry_may_pass_over_the_cleanup_after_its_error(cluster, client, is_own_error):
    async def body(agent):
        try:
            await (fails_once.__wrapped__ if is_own_error else fails_once)("mail")
        except ConnectionError:
            await by_wire()
            raise
        await agent.sleep(3600)

    await warnings_of(client, body, "failed")
    async with client.worker(program):
        run = await client.agent("a").start(program, id="run")
        await run.retry()
        await run.result(timeout_s=4000)
    assert (await run.info()).warnings == ()


async def undoes_in_vain():
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        await PROGRAM["undo"]()
        raise


async def refused_refund():
    happened.append("refund")
    raise ConnectionError


@pytest.mark.parametrize(
    ("in_step", "undo"), [(False, declines), (True, declines), (True, refused_refund), (True, by_wire)]
)
@simulated()
async def test_a_run_warns_if_the_cleanup_of_a_loser_fails(cluster, client, in_step, undo):
    PROGRAM["undo"] = undo
    work = tallystick.step(undoes_in_vain) if in_step else undoes_in_vain
    warnings = await warnings_of(client, lambda agent: agent.first(work=work(), late=agent.sleep(1)))
    assert codes_of(warnings) == [WarningCode.CLEANUP_FAILED] * (undo is not by_wire)


@simulated()
async def test_a_cancelled_step_gets_no_further_attempt_if_its_cleanup_fails(cluster, client):
    PROGRAM.update(undo=refused_refund, body=lambda _agent: tallystick.step(undoes_in_vain)())
    async with client.worker(program):
        run = await client.agent("a").start(program)
        await cluster.sleep(5)
        await run.cancel()
        await has_status(run, "failed")
    assert await warning_codes(run) == [WarningCode.CLEANUP_FAILED]
    assert happened == ["refund"]


@simulated()
async def test_nor_does_one_that_a_task_group_has_cancelled(cluster, client):
    async def body(agent):
        async with asyncio.TaskGroup() as group:
            group.create_task(tallystick.step(undoes_in_vain)())
            await agent.sleep(1)
            await declines()

    PROGRAM["undo"] = refused_refund
    await warnings_of(client, body, "failed")
    assert happened == ["refund"]


@simulated()
async def test_but_a_step_that_has_timed_out_gets_one(cluster, client):
    PROGRAM["undo"] = refused_refund
    await warnings_of(client, lambda _agent: tallystick.step(undoes_in_vain, timeout_s=1, attempts=2)(), "failed")
    assert happened == ["refund", "refund"]


@tallystick.step
async def pays_slowly(*, effect_key):
    happened.append(effect_key)
    await asyncio.sleep(10 if len(happened) == 1 else 0)


@simulated()
async def test_a_run_warns_if_its_replay_returns_before_it_gets_the_cancel(cluster, client):
    async def body(_agent):
        await by_card()
        await asyncio.sleep(30)

    PROGRAM["body"] = body
    async with killed_afterwards(cluster, program):
        run = await client.agent("a").start(program)
        await cluster.sleep(5)
    async with client.worker(program):
        await cluster.sleep(10)
        await run.cancel()
        await has_status(run, "done")
    assert await warning_codes(run) == [WarningCode.CLEANUP_SKIPPED]


@pytest.mark.parametrize("shape", ["race", "gather"])
@simulated()
async def test_a_cancelled_run_warns_of_a_failed_cleanup_whose_error_is_dropped(cluster, client, shape):
    async def body(agent):
        if shape == "race":
            await agent.first(work=undoes_in_vain(), late=agent.sleep(3600))
        try:
            await asyncio.gather(undoes_in_vain(), asyncio.Event().wait())
        finally:
            await pays_slowly()

    PROGRAM.update(undo=declines, body=body)
    async with client.worker(program):
        run = await client.agent("a").start(program)
        await cluster.sleep(5)
        await run.cancel()
        await has_status(run, "cancelled")
    assert await warning_codes(run) == [WarningCode.CLEANUP_FAILED]


@simulated()
async def test_a_task_that_fails_later_does_not_hide_that_warning(cluster, client):
    async def fails_late():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(20)
            raise ConnectionError

    async def body(_agent):
        try:
            await asyncio.gather(undoes_in_vain(), fails_late(), asyncio.Event().wait())
        finally:
            await pays_slowly()

    PROGRAM.update(undo=declines, body=body)
    async with client.worker(program):
        run = await client.agent("a").start(program)
        await cluster.sleep(5)
        await run.cancel()
        await has_status(run, "cancelled")
    warnings = (await run.info()).warnings
    assert [sum(error in each for each in warnings) for error in ("ValueError", "ConnectionError")] == [1, 1]


@pytest.mark.parametrize("has_outer_step", [False, True])
@simulated()
async def test_a_retry_repeats_the_failed_call_inside_a_step_that_the_code_had_left(cluster, client, has_outer_step):
    @tallystick.step(attempts=1)
    async def fetch(number):
        await asyncio.sleep(number)
        if "mended" not in happened:
            raise ConnectionError if number else ValueError

    @tallystick.step
    async def branch(number):
        await fetch(number)

    async def body(_agent):
        try:
            await asyncio.gather(branch(0), branch(1))
        except ConnectionError:
            return "fallback"
        return "normal"

    async def in_step(_agent):
        @tallystick.step(attempts=1)
        async def both():
            return await body(None)

        return await both()

    await warnings_of(client, in_step if has_outer_step else body, "failed")
    happened.append("mended")
    async with client.worker(program):
        await (run := client.agent("a").get_run("run")).retry()
        assert await run.result(timeout_s=100) == "normal"


@simulated()
async def test_a_step_gets_no_further_attempt_after_an_undo(cluster, client):
    @tallystick.step(attempts=2)
    async def works_under_lock():
        await note("lock")
        try:
            await fails_once.__wrapped__("work")
        finally:
            await note("unlock")

    await warnings_of(client, lambda _: works_under_lock(), "failed")
    assert happened == ["lock", "work", "unlock"]


def add(amount, **options):
    return lambda agent: agent.append(tallystick.ops.increment("/balance", amount), **options)


def reset(agent):
    return agent.save({"balance": 0}, merge=False)


def write(*operations):
    return lambda agent: agent.append(*operations)


def put(balance):
    return lambda agent: agent.update({"balance": balance})


def save(balance):
    async def saves(agent):
        await agent.save(await agent.get_state() | {"balance": balance})

    return saves


def in_inner_step(made):
    async def writes(agent):
        @tallystick.step
        async def inner():
            await made(agent)

        await inner()

    return writes


ops = tallystick.ops
CLEAR = write(ops.delete("/balance"))
LIST = write(ops.add("/balance", [0, 0]))
FINISH_FIRST = [LIST, write(ops.set("/balance/0", 1)), write(ops.delete("/balance/0"))]


@pytest.mark.long(keep=20)
@pytest.mark.parametrize("target", ["a", "other"])
@pytest.mark.parametrize(
    ("first", "second", "balance"),
    [
        ([add(10)], [add(10)], 10),
        ([add(10, idempotency_key="k")], [add(10, idempotency_key="k")], 10),
        ([], [add(10)], 10),
        ([add(10)], [add(10), add(10)], 20),
        ([add(10), add(1)], [add(1), add(10)], 11),
        ([add(10)], [add(1)], 11),
        ([add(10)], [], 10),
        ([reset, add(10)], [reset, add(10)], 10),
        ([put(1), put(2)], [put(1)], 1),
        ([put(1), CLEAR], [put(1)], 1),
        ([put(1), CLEAR, put(2)], [put(1), CLEAR, add(5)], 5),
        ([put(0), add(10), put(5)], [put(0), add(10)], 10),
        ([write(ops.merge("", {"balance": 0})), add(10)], [write(ops.merge("", {"balance": 0})), add(10)], 10),
        ([put(0), save(1), save(2)], [save(1)], 1),
        ([put(0), save(1), add(10)], [save(1), add(10)], 11),
        ([put(0), add(1), in_inner_step(add(10))], [put(0), add(1), in_inner_step(add(10))], 11),
        ([put(0), add(10, idempotency_key="k"), add(1)], [put(0), add(10, idempotency_key="k"), add(1)], 11),
        (FINISH_FIRST, FINISH_FIRST, [0]),
        ([put("x" * 400 + "1")], [put("x" * 400 + "2")], "x" * 400 + "2"),
    ],
)
@simulated()
async def test_an_attempt_skips_the_writes_of_an_earlier_one(cluster, client, target, first, second, balance):
    @tallystick.step(attempts=2)
    async def credit():
        run = tallystick.current_run()
        for write in first if run.attempt == 1 else second:
            await write(run.agent if target == "a" else run.client.agent(target))
        await fails_once.__wrapped__("bank")

    assert await warnings_of(client, lambda _: credit()) == ()
    assert await client.agent(target).get_state() == {"balance": balance}


@simulated()
async def test_so_does_a_retry_after_the_keys_are_forgotten_but_not_another_call(cluster, client, monkeypatch):
    @tallystick.step
    async def credit():
        happened.append((await add(10)(tallystick.current_run().agent)).replayed)
        await fails_once.__wrapped__("bank")

    async def body(_agent):
        await credit()
        await credit()

    await warnings_of(client, body, "failed")
    append = writes.append  # From now on, no key reaches the node.
    monkeypatch.setattr(writes, "append", lambda *args: append(*args[:5], None, *args[6:]))
    async with client.worker(program):
        await (run := client.agent("a").get_run("run")).retry()
        await run.result(timeout_s=100)
    assert (await client.agent("a").get_state(), happened) == ({"balance": 20}, [False, "bank", True, False])


@pytest.mark.parametrize("has_appended", [False, True])
@simulated()
async def test_a_step_appends_once_in_spite_of_a_kill(cluster, client, has_appended):
    async def stop_once():
        if "stopped" not in happened:
            happened.append("stopped")
            await asyncio.Event().wait()

    @tallystick.step
    async def credit():
        if not has_appended:
            await note("begun")
            await stop_once()
        await tallystick.current_run().agent.append(tallystick.ops.increment("/balance", 10))
        await stop_once()

    PROGRAM["body"] = lambda _: credit()
    async with killed_afterwards(cluster, program):
        run = await client.agent("a").start(program, id="run")
        await until(lambda: "stopped" in happened)
    async with client.worker(program):
        await run.result(timeout_s=100)
    assert await client.agent("a").get_state() == {"balance": 10}
