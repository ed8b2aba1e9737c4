"""Nothing overtakes a step on a thread after a race or a `TaskGroup` has cancelled the wait for it."""

import asyncio
import threading
import time
from contextlib import suppress

import pytest

import tallystick
import tallystick.sync
from tallystick.workflows import abandoned_threads, cancellation, execution
from tests.wait import WITHIN_S, until, until_sync

pytestmark = pytest.mark.slow

effects = []
may_finish = threading.Event()
PROGRAM = {}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("abandoned") / "store"
    with tallystick.sync.connect(path, timeout_s=60) as keeping_the_node:
        keeping_the_node.agent("any").get_state()
        yield path


@pytest.fixture
async def execute(folder, request, monkeypatch):
    monkeypatch.setattr(execution, "WAITING_S", 0.05)
    effects.clear()
    may_finish.clear()

    async def execute(body):
        PROGRAM["body"] = body
        run = await client.agent(tallystick.quote(request.node.name)).start(program)
        await run.result(timeout_s=WITHIN_S)
        return await run.info()

    async with tallystick.connect(folder, timeout_s=60) as client, client.worker(program):
        yield execute
        may_finish.set()


@tallystick.workflow(strict=True)
async def program(agent):
    await PROGRAM["body"](agent)


def slow_booking():
    effects.append("begun")
    assert may_finish.wait(WITHIN_S)
    time.sleep(0.3)  # A release that didn't wait would come first.
    effects.append("booked")


@tallystick.step
def book(*, effect_key):
    slow_booking()


@tallystick.step
async def book_in_thread(*, effect_key):
    await asyncio.to_thread(slow_booking)


@tallystick.step
async def release(*, effect_key):
    effects.append("released")


@tallystick.step
def record(what):
    effects.append(what)


@tallystick.step
async def deadline():
    await until(lambda: "begun" in effects)


BOOKINGS = {
    "to_thread": lambda _agent: asyncio.to_thread(book),
    "step": lambda _agent: book_in_thread(),
    "pool": lambda agent: asyncio.wrap_future(agent.executor().submit(book)),
}


async def book_or_release(agent, how):
    try:
        await BOOKINGS[how](agent)
    except asyncio.CancelledError:
        may_finish.set()
        await release()
        raise


@pytest.mark.parametrize("how", BOOKINGS)
async def test_the_cleanup_of_a_loser_waits_for_its_thread(execute, how):
    await execute(lambda agent: agent.first(work=book_or_release(agent, how), late=deadline()))
    assert effects == ["begun", "booked", "released"]


@pytest.mark.parametrize("how", BOOKINGS)
async def test_so_does_the_cleanup_in_a_task_group(execute, how):
    async def body(agent):
        async with asyncio.TaskGroup() as group:
            task = group.create_task(book_or_release(agent, how))
            await deadline()
            task.cancel()

    await execute(body)
    assert effects == ["begun", "booked", "released"]


@pytest.mark.parametrize("how", ["to_thread", "step"])
async def test_after_a_race_only_effects_wait(execute, how):
    async def body(agent):
        await agent.first(work=BOOKINGS[how](agent), late=deadline())
        await asyncio.to_thread(record, "too late")
        may_finish.set()
        await release()

    await execute(body)
    assert effects == ["begun", "too late", "booked", "released"]


async def test_that_wait_has_a_limit(execute, monkeypatch):
    async def body(agent):
        await agent.first(work=asyncio.to_thread(book), late=deadline())
        try:
            await release()
        finally:
            may_finish.set()

    monkeypatch.setattr(abandoned_threads, "THREAD_STEPS_S", 0.1)
    with pytest.raises(tallystick.Conflict) as refused:
        await execute(body)
    assert (effects, refused.value.reason) == (["begun", "booked"], tallystick.Reason.RUN_CONFLICT)


def times_out_once(attempts):
    """Return a step whose first attempt exceeds its time limit on a thread."""

    @tallystick.step(timeout_s=WITHIN_S, attempts=attempts, backoff=0)
    async def rebuild():
        if effects:
            effects.append("again")
            return
        job = asyncio.ensure_future(asyncio.to_thread(slow_booking))
        await until(lambda: effects)
        job.cancel()
        PROGRAM["on_timeout"]()
        raise TimeoutError

    return rebuild


@pytest.mark.parametrize("again", ["attempt", "plain attempt", "call", "run"])
async def test_nothing_repeats_a_step_beside_the_thread_that_it_has_left(execute, folder, again):
    rebuild, PROGRAM["on_timeout"] = times_out_once(2 if "attempt" in again else 1), may_finish.set

    async def body(_agent):
        for _ in range(2 if again == "call" else 1):
            with suppress(TimeoutError):
                await rebuild()

    if again == "plain attempt":
        async with tallystick.connect(folder, timeout_s=60) as client:
            await client.agent("plain").run(body)
    for _ in range({"plain attempt": 0, "run": 2}.get(again, 1)):
        await execute(body)
    assert effects == ["begun", "booked", "again"]


async def test_a_step_fails_if_that_thread_takes_too_long(execute, monkeypatch):
    async def body(_agent):
        try:
            await times_out_once(2)()
        finally:
            may_finish.set()

    PROGRAM["on_timeout"] = lambda: None
    monkeypatch.setattr(cancellation, "THREAD_STEPS_S", 0.1)
    with pytest.raises(TimeoutError):
        await execute(body)
    await until(lambda: "booked" in effects)
    assert effects == ["begun", "booked"]


@pytest.mark.parametrize("is_shielded", [True, False])
async def test_the_thread_of_a_loser_finishes_its_work_with_a_warning(execute, is_shielded):
    @tallystick.step
    def pay(*, effect_key):
        effects.append("paid")

    def books_and_pays():
        try:
            book()
            pay()
        finally:
            record("cleaned up")

    async def work():
        await (asyncio.shield if is_shielded else asyncio.ensure_future)(asyncio.to_thread(books_and_pays))

    async def body(agent):
        await agent.first(work=work(), late=deadline())
        may_finish.set()
        await until(lambda: "cleaned up" in effects)

    info = await execute(body)
    assert effects == ["begun", "booked", "paid", "cleaned up"]
    assert ["nothing can stop a thread" in each for each in info.warnings] == [True] * (not is_shielded)


async def test_a_replay_does_not_begin_a_step_that_has_lost(folder):
    async def body(agent):
        await agent.first(work=asyncio.to_thread(book), late=deadline())
        effects.append("raced")
        await asyncio.to_thread(record, "stored")
        await until(lambda: effects.count("raced") == 2)
        await asyncio.sleep(0.3)  # The loser would begin meanwhile.

    effects.clear()
    may_finish.clear()
    PROGRAM["body"] = body
    async with tallystick.connect(folder, timeout_s=60) as client:
        async with client.worker(program, grace_s=0.2):
            run = await client.agent("replayed").start(program)
            await until(lambda: "stored" in effects)
        may_finish.set()
        async with client.worker(program):
            await run.result(timeout_s=WITHIN_S)
        await until(lambda: "booked" in effects)
        assert ["may not have run" in each for each in (await run.info()).warnings] == [True]
    assert effects.count("begun") == 1


async def test_a_thread_that_outlives_its_workflow_can_report_usage_but_makes_no_further_call(execute):
    @tallystick.step(attempts=1)
    def holds_room():
        effects.append("begun")
        run = execution.current_execution().run
        until_sync(lambda: run.has_ended)
        tallystick.usage(dollars=1)
        record("released")

    info = await execute(lambda agent: agent.first(work=asyncio.to_thread(holds_room), late=deadline()))
    assert (effects, info.usage["dollars"]) == (["begun"], 1)
    assert ["so that call wasn't made" in each for each in info.warnings] == [True]


async def test_a_step_whose_task_was_cancelled_gets_no_further_attempt(execute):
    @tallystick.step(backoff=1)
    def books_later(*, effect_key):
        effects.append("begun" if not effects else "booked")
        raise ConnectionError

    def on_thread():
        try:
            books_later()
        finally:
            effects.append("ended")

    async def body(_agent):
        task = asyncio.create_task(asyncio.to_thread(on_thread))
        await until(lambda: effects)
        task.cancel()
        await asyncio.sleep(0)
        effects.append("cancelled")
        await until(lambda: "ended" in effects)

    await execute(body)
    assert effects[effects.index("cancelled") :] == ["cancelled", "ended"]


async def test_a_loser_that_waits_for_a_permit_does_not_begin_after_its_cleanup(execute):
    limit = tallystick.Limit("one-room", concurrency=1)

    @tallystick.step(limit=limit)
    def books(who, *, effect_key):
        effects.append("begun" if who == "first" else who)
        assert may_finish.wait(WITHIN_S)

    def second():
        try:
            books("second")
        finally:
            effects.append("ended")

    async def body(agent):
        first = asyncio.create_task(asyncio.to_thread(books, "first"))
        await deadline()
        await agent.first(work=asyncio.to_thread(second), late=agent.sleep(0.5))
        await release()
        may_finish.set()
        await first
        await until(lambda: "ended" in effects)

    await execute(body)
    assert "second" not in effects


@pytest.mark.parametrize("is_in_step", [True, False])
@pytest.mark.parametrize("has_outer_cleanup", [True, False])
async def test_a_cancelled_workflow_lets_its_thread_clean_up_first(folder, has_outer_cleanup, is_in_step):
    def job():
        try:
            book()
            record("confirmed")
        finally:
            time.sleep(0.3)  # A workflow that didn't wait would come first.
            record("unmounted")

    async def on_thread():
        await asyncio.to_thread(job)

    async def body(_agent):
        try:
            await (tallystick.step(on_thread) if is_in_step else on_thread)()
        finally:
            may_finish.set()
            if has_outer_cleanup:
                await release()

    effects.clear()
    may_finish.clear()
    PROGRAM["body"] = body
    async with tallystick.connect(folder, timeout_s=60) as client, client.worker(program):
        run = await client.agent(f"unwinding/{has_outer_cleanup}/{is_in_step}").start(program)
        await until(lambda: effects)
        await run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            await run.result(timeout_s=WITHIN_S)
        # The skipped confirmation could as well be the cleanup of an inner `finally` block.
        assert ["record, so that call wasn't made" in each for each in (await run.info()).warnings] == [True]
    assert effects == ["begun", "booked", "unmounted", *["released"] * has_outer_cleanup]


async def test_a_run_warns_if_its_cleanup_stops_waiting_for_a_thread(folder, monkeypatch):
    async def body(_agent):
        try:
            await asyncio.to_thread(book)
        finally:
            await release()
            may_finish.set()

    monkeypatch.setattr(cancellation, "THREAD_STEPS_S", 0.1)
    effects.clear()
    may_finish.clear()
    PROGRAM["body"] = body
    async with tallystick.connect(folder, timeout_s=60) as client, client.worker(program):
        run = await client.agent("overtaken").start(program)
        await until(lambda: effects)
        await run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            await run.result(timeout_s=WITHIN_S)
        await until(lambda: "booked" in effects)
        assert ["has stopped waiting for a thread" in each for each in (await run.info()).warnings] == [True]
    assert effects == ["begun", "released", "booked"]
