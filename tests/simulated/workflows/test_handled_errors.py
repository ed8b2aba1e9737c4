"""A failed call must not be made again beside its fallback, whatever has ended the run or changed its code since."""

import asyncio
from contextlib import suppress

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.runs.notes import FAILURE
from tallystick.workflows.retry import Retry
from tests.simulated.workflows.harness import codes_of, happened, has_status, is_held, note, simulated, warning_codes
from tests.simulated.workflows.held_runs import hold_of

pytestmark = pytest.mark.slow

deployed = {}


@pytest.fixture(autouse=True)
def _good_code():
    deployed.clear()


@tallystick.step(attempts=1)
async def card(*, effect_key):
    if "refused" not in happened:
        happened.append("refused")
        raise ConnectionError
    happened.append("card")


@tallystick.step
async def debit(*, effect_key):
    happened.append("debit")


@tallystick.step(name="debit-once", once_per="order")
async def debit_once(order, *, effect_key):
    happened.append("debit")


@tallystick.step
async def debit_without_key():
    happened.append("debit")


@tallystick.workflow
async def debits(agent):
    await debit()


@tallystick.workflow
async def charges(agent):
    await card()


def bug(error):
    match deployed.get("bug"):
        case "own":
            raise KeyError
        case "wrapped":
            raise KeyError from error
        case "unhandled":
            raise error


async def child(agent, workflow):
    await (await agent.client.agent("child").start(workflow)).result()


async def pay(agent, way):
    try:
        await (child(agent, charges) if way == "failed child" else card())
    except ConnectionError as error:
        bug(error)
        match way:
            case "once":
                await debit_once(7)
            case "no key":
                await debit_without_key()
            case "child":
                await child(agent, debits)
            case "answer":
                await agent.ask("Has the customer paid cash?", id="cash")
            case "effect" | "failed child":
                await debit()
    if way == "after the block":
        await debit()


@tallystick.workflow
async def pays(agent, way):
    await pay(agent, way)
    await agent.receive()


@pytest.mark.long(keep=4)
@pytest.mark.parametrize(
    ("way", "kind"),
    [
        *(("effect", kind) for kind in ("own", "wrapped")),
        *((way, "unhandled") for way in ("effect", "once", "no key", "child", "failed child", "after the block")),
    ],
)
@simulated()
async def test_a_run_whose_code_no_longer_handles_an_error_is_held_and_keeps_its_fallback(cluster, client, way, kind):
    async with client.worker(pays, debits, charges):
        await has_status(run := await client.agent("a").start(pays, way), "waiting")
        await cluster.sleep(5)
        deployed["bug"] = kind
        await client.agent("a").send("thanks")
        await is_held(run)
        deployed.clear()
        await run.retry()
        await run.result(timeout_s=60)
    assert happened == ["refused", "debit"]


@simulated()
async def test_a_retry_after_a_rollback_keeps_the_answer_that_has_replaced_a_call(cluster, client):
    async with client.worker(pays):
        await has_status(run := await client.agent("a").start(pays, "answer"), "waiting")
        await client.answer("cash", value=True)
        await cluster.sleep(30)
        deployed["bug"] = "unhandled"
        await client.agent("a").send("thanks")
        await is_held(run)
        deployed.clear()
        await run.retry()
        await run.result(timeout_s=60)
    assert happened == ["refused"]


@pytest.mark.long(keep=3)
@pytest.mark.parametrize("kind", ["own", "wrapped", "unhandled"])
@pytest.mark.parametrize("is_in_step", [False, True])
@simulated()
async def test_a_continued_run_and_a_step_keep_the_fallback_too(cluster, client, kind, is_in_step):
    async def pay_and_ask():
        await pay(agent, "effect")
        await agent.ask("Go on?", timeout_s=0)

    async def plain(agent):
        await (step() if is_in_step else pay_and_ask())

    agent, step = client.agent("a"), tallystick.step(attempts=1)(pay_and_ask)
    for deployed["bug"] in (None, kind, None):
        with suppress(TimeoutError, KeyError, ConnectionError, tallystick.Conflict):
            await agent.run(plain)
    assert happened == ["refused", "debit"]


@tallystick.step(attempts=1)
async def express(parcel, after_s=0):
    await asyncio.sleep(after_s)
    if "mended" not in deployed:
        raise ConnectionError
    happened.append(f"express {parcel}")


@tallystick.step(attempts=1)
async def notify():
    await asyncio.sleep(1)
    if "mended" not in deployed:
        raise OSError


async def retried(client, workflow, *args, times=1):
    async with client.worker(workflow):
        run = await client.agent("a").start(workflow, *args)
        for _ in range(times):
            await has_status(run, "failed")
            deployed["mended"] = True
            await run.retry()
        await run.result(timeout_s=60)
    return happened


@tallystick.workflow
async def ships_together(agent, pause_s, is_in_block):
    try:
        if pause_s is None:
            async with asyncio.TaskGroup() as group:
                for parcel in range(3):
                    group.create_task(express(parcel))
        else:
            await asyncio.gather(*(express(parcel, parcel * pause_s) for parcel in range(3)))
    except* ConnectionError:
        await debit_without_key()
        if is_in_block:
            await notify()
    await notify()


@pytest.mark.long(keep=4)
@pytest.mark.parametrize("is_in_block", [False, True])
@pytest.mark.parametrize("pause_s", [None, 0, 0.3])
@simulated()
async def test_a_fallback_replaces_all_calls_that_have_failed_together(cluster, client, pause_s, is_in_block):
    assert await retried(client, ships_together, pause_s, is_in_block) == ["debit"]


@tallystick.workflow
async def waits_for_cash(agent):
    try:
        await card()
    except ConnectionError:
        await agent.receive()
        await notify()


@simulated()
async def test_a_message_counts_as_a_fallback(cluster, client):
    await client.agent("a").send("paid in cash")
    assert await retried(client, waits_for_cash) == ["refused"]


@tallystick.step
async def release(parcel, *, effect_key):
    await asyncio.sleep(1)


@tallystick.workflow
async def ships_each(agent):
    async def ship(parcel):
        try:
            await express(parcel, parcel / 10)
        except ConnectionError:
            await asyncio.sleep(0.3)
            await release(parcel)
            raise

    await asyncio.gather(ship(0), ship(1))


@simulated()
async def test_the_cleanup_of_a_parallel_task_does_not_keep_an_error_for_good(cluster, client):
    assert sorted(await retried(client, ships_each, times=2)) == ["express 0", "express 1"]


@tallystick.workflow
async def falls_back_in_a_task(agent):
    async def fallback():
        try:
            await debit_without_key()
            await notify()
        except OSError as error:
            raise LookupError from error

    try:
        await card()
    except ConnectionError:
        await asyncio.create_task(fallback())


@simulated()
async def test_a_retry_continues_in_a_fallback_that_wraps_its_error_in_another_task(cluster, client):
    assert await retried(client, falls_back_in_a_task) == ["refused", "debit"]


@tallystick.workflow
async def reports_batch(agent):
    try:
        await asyncio.gather(*map(express, range(5)))
    except ConnectionError as error:
        await release("all")
        raise LookupError from error


@simulated()
async def test_one_retry_repeats_all_parallel_calls_behind_a_wrapped_error(cluster, client):
    assert len(await retried(client, reports_batch)) == 5


@tallystick.workflow
async def rents(agent):
    try:
        await express(1)
        await debit()
        raise LookupError
    finally:
        await note("cleaned up")


@tallystick.step
async def next_number():
    return len(happened)


@tallystick.workflow
async def numbers_chunks(agent):
    async def item(order):
        await (express(order) if order == 0 else asyncio.sleep(1))
        await note([order, await next_number()])

    outcomes = []
    for chunk in ([0, 1], [2, 3]):
        outcomes += await asyncio.gather(*map(item, chunk), return_exceptions=True)
    raise ExceptionGroup("failed", [each for each in outcomes if each] or [LookupError()])


@simulated()
async def test_a_retry_warns_of_an_outcome_that_was_meant_for_other_work(cluster, client):
    async with client.worker(rents):
        await has_status(run := await client.agent("a").start(rents), "failed")
        deployed["mended"] = True
        await run.retry()
        await has_status(run, "failed")
    assert WarningCode.RESULT_REUSED in await warning_codes(run)


@simulated()
async def test_a_retry_is_held_before_an_item_takes_the_call_of_a_later_chunk(cluster, client):
    async with client.worker(numbers_chunks):
        await has_status(run := await client.agent("a").start(numbers_chunks), "failed")
        deployed["mended"] = True
        await run.retry()
        hold = ""
        for code in ("skipped_work", "retried_call"):  # First `next_number` is new, and then the note about it.
            info = await hold_of(run, hold)
            assert info.divergence.code == code
            await run.resolve("repeat", hold=(hold := info.hold))
        await has_status(run, "failed")
    numbers = dict(each for each in happened if isinstance(each, list))
    assert numbers[0] > max(numbers[1], numbers[2], numbers[3])


@tallystick.step(attempts=1)
async def ship_known(parcel, *, effect_key):
    if parcel or "mended" not in deployed:
        raise LookupError if parcel else ConnectionError


@tallystick.workflow
async def skips_unknown_parcels(agent):
    errors = []
    for parcel in range(2):
        try:
            await ship_known(parcel)
        except LookupError:
            await note(f"unknown {parcel}")
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise ExceptionGroup("failed", errors)


@simulated()
async def test_the_handler_of_another_item_is_no_skipped_cleanup(cluster, client, caplog):
    assert await retried(client, skips_unknown_parcels) == ["unknown 1"]
    assert WarningCode.RESULT_REUSED not in codes_of(caplog.messages)


@tallystick.workflow
async def falls_back_and_ships(agent):
    try:
        await card()
    except ConnectionError:
        await debit()
        await express(1)


@simulated()
async def test_a_run_that_has_failed_on_an_older_worker_stays_in_its_fallback(cluster, client, monkeypatch):
    async def as_older_worker(self, *_errors):
        return {"forget": [each.name for each in self._replay.notes.of_kind(FAILURE)]}

    async with client.worker(falls_back_and_ships):
        with monkeypatch.context() as older:
            older.setattr(Retry, "plan", as_older_worker)
            await has_status(run := await client.agent("a").start(falls_back_and_ships), "failed")
        deployed["mended"] = True
        await run.retry()
        await run.result(timeout_s=60)
    assert "card" not in happened
    assert happened.count("debit") == 1
