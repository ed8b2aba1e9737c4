"""Limits in the blocking client on a folder, and in the test kit."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, nullcontext
from contextvars import copy_context

import pytest

import tallystick
import tallystick.sync
import tallystick.testing
from tallystick.runs.limits import permits
from tests.wait import WITHIN_S, until, until_sync

pytestmark = pytest.mark.slow

MUTEX = tallystick.Limit("mutex", concurrency=1)
DAILY = tallystick.Limit("daily", rate=1, per_s=86400)
_lock = threading.Lock()


@tallystick.step(limit=MUTEX, attempts=1)
def exclusive(number):
    assert _lock.acquire(blocking=False)
    tallystick.current_run().agent.get_state()
    _lock.release()
    return number


@tallystick.workflow
def pooling(agent, count):
    with agent.executor(3) as pool:
        return list(pool.map(exclusive, range(count)))


@tallystick.workflow
def guarding(agent):
    with agent.limit(MUTEX):
        agent.receive()
        with pytest.raises(tallystick.Conflict, match="wait forever"):
            exclusive(0)
    return exclusive(1)


def test_threads_wait_for_permits_and_can_be_cancelled(tmp_path):
    with tallystick.sync.connect(tmp_path / "store", timeout_s=60) as client, client.worker(pooling, guarding):
        runs = [client.agent("holder").start(guarding)]
        until_sync(lambda: list(client.permits()))
        runs += [client.agent(f"a{number}").start(pooling, count) for number, count in enumerate([1, 4, 1, 2])]
        until_sync(lambda: len(list(client.permits(MUTEX))) == 5 and runs[1].status() == "waiting")
        for run in runs[3:]:
            run.cancel()
        until_sync(lambda: all(run.status() == "cancelled" for run in runs[3:]))
        client.agent("holder").send("leave")
        assert [run.result(timeout_s=WITHIN_S) for run in runs[:3]] == [1, [0], [0, 1, 2, 3]]
        assert client.agent("plain").run(pooling.function, 3) == [0, 1, 2]
        assert list(client.permits()) == []


began, may_end = threading.Event(), threading.Event()


@tallystick.step(limit=MUTEX, attempts=1)
def occupy():
    began.set()
    may_end.wait(WITHIN_S)


@tallystick.workflow
def occupying(agent):
    occupy()


@tallystick.workflow
async def occupying_a_thread(agent):
    await asyncio.to_thread(occupy)


@tallystick.workflow
async def occupying_inside_a_step(agent):
    @tallystick.step(limit=MUTEX)
    async def wait():
        await asyncio.to_thread(occupy.__wrapped__)

    await wait()


@tallystick.workflow
async def occupying_a_block(agent):
    async with agent.limit(MUTEX):
        await asyncio.to_thread(tallystick.step(occupy.__wrapped__))


@pytest.mark.parametrize(
    "workflow", [occupying, occupying_a_thread, occupying_inside_a_step, occupying_a_block], ids=lambda each: each.name
)
async def test_a_forced_cancel_frees_the_permit_of_a_thread_and_its_worker_warns(tmp_path, caplog, workflow):
    began.clear()
    may_end.clear()
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client:
        with tallystick.sync.connect(tmp_path / "store", timeout_s=60) as blocking:
            async with AsyncExitStack() as stack:
                if workflow is occupying:
                    stack.enter_context(blocking.worker(workflow))
                else:
                    await stack.enter_async_context(client.worker(workflow))
                stack.callback(may_end.set)
                run = await client.agent("a").start(workflow)
                await until(began.is_set)
                await run.cancel(force=True)
                await until(lambda: "[LEASE_LOST]" in caplog.text)
                assert [each async for each in client.permits()] == []


@tallystick.step(limit=DAILY)
def rare(number):
    return number


@tallystick.workflow
def twice(agent):
    with agent.limit(MUTEX):
        return [rare(1), rare(2)]


@pytest.mark.parametrize("function", [twice, twice.function], ids=["workflow", "plain"])
def test_the_test_kit_waits_for_no_rate(function):
    assert tallystick.testing.run(function) == [1, 2]


_has_begun, _was_cancelled, _may_end = threading.Event(), threading.Event(), threading.Event()
_entered = []


@pytest.fixture(autouse=True)
def _clear_events():
    _entered.clear()
    for event in _has_begun, _was_cancelled, _may_end:
        event.clear()


@tallystick.step(limit=MUTEX)
async def on_a_thread():
    await asyncio.to_thread(lambda: _has_begun.set() or _may_end.wait(WITHIN_S))


@tallystick.workflow
async def leaving_a_thread(agent):
    try:
        await on_a_thread()
    finally:
        _was_cancelled.set()


async def test_a_cancelled_step_keeps_its_permit_until_its_thread_has_ended(tmp_path):
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client, client.worker(leaving_a_thread):
        first = await client.agent("a").start(leaving_a_thread)
        assert await asyncio.to_thread(_has_begun.wait, WITHIN_S)
        await first.cancel()
        assert await asyncio.to_thread(_was_cancelled.wait, WITHIN_S)
        second = await client.agent("b").start(leaving_a_thread)
        holders = [each.agent async for each in client.permits() if each.is_held]
        _may_end.set()
        await second.result(timeout_s=WITHIN_S)
    assert holders == ["a"]


NESTED = tallystick.Limit("nested", concurrency=1)


@tallystick.step(limit=NESTED)
def under_its_own_limit():
    pass


@tallystick.workflow
def nesting_on_a_thread(agent):
    with agent.limit(NESTED):
        under_its_own_limit()


def test_a_thread_under_all_permits_is_refused():
    with pytest.raises(tallystick.Conflict, match="wait forever"):
        tallystick.testing.run(nesting_on_a_thread)


@tallystick.step(limit=MUTEX)
def echo_in_turn(number):
    return number


@tallystick.workflow
async def filling_the_pool(agent):
    is_held, is_full = asyncio.Event(), asyncio.Event()

    async def fill():
        await is_held.wait()
        waiters = asyncio.gather(*(asyncio.to_thread(echo_in_turn, number) for number in range(5)))
        is_full.set()
        return await waiters

    filling = asyncio.create_task(fill())
    async with agent.limit(MUTEX):
        is_held.set()
        await is_full.wait()
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(divmod, 1, 0)
    return await filling


@pytest.mark.parametrize("function", [filling_the_pool, filling_the_pool.function], ids=["workflow", "plain"])
async def test_a_holder_gets_a_thread_though_waiters_fill_the_pool(tmp_path, function):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client, asyncio.timeout(WITHIN_S):
        assert await client.agent("a").run(function) == [0, 1, 2, 3, 4]
    await until(lambda: not any(each.name.startswith("tallystick-spare") for each in threading.enumerate()))


@tallystick.step(limit=MUTEX, timeout_s=0.01, attempts=1)
async def late_on_a_thread():
    job = asyncio.get_running_loop().run_in_executor(None, lambda: _has_begun.set() or _may_end.wait(WITHIN_S))
    assert _has_begun.wait(WITHIN_S)
    try:
        await job
    finally:
        _was_cancelled.set()


@tallystick.workflow
async def outlasting_a_timeout(agent):
    with pytest.raises(TimeoutError):
        await late_on_a_thread()


@pytest.mark.parametrize("function", [outlasting_a_timeout, outlasting_a_timeout.function], ids=["workflow", "plain"])
async def test_a_thread_that_outlasts_its_timeout_keeps_the_permit(tmp_path, function):
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client:
        run = asyncio.create_task(client.agent("a").run(function))
        await until(_was_cancelled.is_set)
        for _ in range(3):  # The attempt would have ended during these commits.
            await client.agent("b").start("unknown")
        holders = [each.agent async for each in client.permits() if each.is_held]
        _may_end.set()
        await run
    assert holders == ["a"]


async def test_a_thread_that_hangs_loses_its_permit(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(permits, "PERMIT_THREAD_S", 0.01)
    monkeypatch.setattr("tallystick.workflows.cancellation.THREAD_STEPS_S", 0.01)
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client:
        await client.agent("a").run(outlasting_a_timeout)
        _may_end.set()
    assert "no longer counts for limit 'mutex'" in caplog.text


_deployed = threading.Event()


@tallystick.step
def book(*, effect_key): ...


@tallystick.workflow(strict=True)
def booking(agent):
    with agent.limit(MUTEX) if _deployed.is_set() else nullcontext():
        book()
        try:
            agent.receive()
        finally:
            agent.sleep(0)
            agent.save({"is_released": True})


def test_a_thread_cleans_up_once_it_has_the_permit_of_an_added_block(tmp_path):
    _deployed.clear()
    with tallystick.sync.connect(tmp_path / "store", timeout_s=60) as client, client.worker(booking, guarding):
        run, holder = client.agent("a").start(booking), client.agent("holder").start(guarding)
        until_sync(lambda: run.status() == holder.status() == "waiting")
        _deployed.set()
        run.cancel()
        until_sync(lambda: any(each.agent == "a" and not each.is_held for each in client.permits(MUTEX)))
        client.agent("holder").send("leave")
        until_sync(lambda: run.status().has_ended)
        assert (run.status(), client.agent("a").get_state()) == ("cancelled", {"is_released": True})


def _enter_block(agent, is_rate=False):
    with agent.limit(DAILY if is_rate else MUTEX):
        _entered.append("block")


@tallystick.workflow(strict=True)
def entering_in_executor(agent, is_rate=False):
    with agent.executor(2) as pool:
        list(pool.map(lambda _: _enter_block(agent, is_rate), range(2)))


@tallystick.workflow(strict=True)
def entering_in_own_pool(agent, is_rate):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(copy_context().run, _enter_block, agent, is_rate).result()


@pytest.mark.parametrize("is_rate", [False, True], ids=["concurrency", "rate"])
@pytest.mark.parametrize("workflow", [entering_in_executor, entering_in_own_pool])
def test_a_workflow_refuses_a_block_on_another_thread_before_entering_it(workflow, is_rate):
    with pytest.raises(tallystick.Invalid, match=r"on another thread.*Give the limit to a step"):
        tallystick.testing.run(workflow, is_rate)
    assert _entered == []


@tallystick.workflow(strict=True)
async def entering_in_to_thread(agent):
    await asyncio.gather(*(asyncio.to_thread(_enter_block, agent) for _ in range(2)))


async def test_an_async_workflow_refuses_a_block_on_a_thread(tmp_path):
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client:
        with pytest.raises(tallystick.Invalid, match="on another thread"):
            await client.agent("a").run(entering_in_to_thread)
    assert _entered == []


@tallystick.step
def enter_in_step(_number):
    _enter_block(tallystick.current_run().agent)


@tallystick.workflow(strict=True)
def entering_in_steps(agent):
    with agent.limit(NESTED), agent.executor(2) as pool:
        list(pool.map(enter_in_step, range(2)))


@pytest.mark.parametrize("function", [entering_in_steps, entering_in_executor.function], ids=["steps", "plain"])
def test_threads_can_enter_blocks_inside_steps_and_in_plain_runs(tmp_path, function):
    with tallystick.sync.connect(tmp_path / "store", timeout_s=60) as client:
        client.agent("a").run(function)
    assert _entered == ["block"] * 2


_pushing, _may_end, _has_left = (threading.Event() for _ in range(3))


def push():
    _pushing.set()
    assert _may_end.wait(WITHIN_S)


plain_push = tallystick.step(push)


@tallystick.step
async def push_on_thread():
    await asyncio.to_thread(push)


@tallystick.step
async def push_in_block():
    async with tallystick.current_run().agent.limit(MUTEX):
        await asyncio.to_thread(push)


@tallystick.step
async def start_pushing():
    asyncio.get_running_loop().run_in_executor(None, push)


@tallystick.workflow
async def pushing(agent, shape):
    pool = agent.executor(1)
    try:
        async with nullcontext() if shape == "inner block" else agent.limit(MUTEX):
            match shape:
                case "plain step":
                    await asyncio.to_thread(plain_push)
                case "pool":
                    await asyncio.get_running_loop().run_in_executor(pool, plain_push)
                case "async step":
                    await push_on_thread()
                case "inner block":
                    await push_in_block()
                case "background":
                    await start_pushing()
        await agent.receive()
    finally:
        pool.shutdown(wait=False)
        _has_left.set()


@tallystick.workflow
async def entering(agent):
    async with agent.limit(MUTEX):
        return _may_end.is_set()


@pytest.mark.parametrize("shape", ["plain step", "pool", "async step", "inner block", "background"])
async def test_a_cancelled_block_keeps_its_permit_while_a_step_works_on_a_thread(tmp_path, shape):
    async def has_waiter_or_result():
        return await other.status() == "done" or any([not each.is_held async for each in client.permits(MUTEX)])

    for event in (_pushing, _may_end, _has_left):
        event.clear()
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client, client.worker(pushing, entering):
        try:
            run = await client.agent("a").start(pushing, shape)
            await until(_pushing.is_set)
            if shape == "background":  # Nothing waits for the thread of a step that has returned.
                assert not await client.agent("b").run(entering)
                return
            await run.cancel()
            await until(_has_left.is_set)
            other = await client.agent("b").start(entering)
            await until(has_waiter_or_result)
        finally:
            _may_end.set()
        assert await other.result()


@tallystick.workflow
async def nesting(agent, has_own_pool):
    with agent.executor(1) as pool:
        async with agent.limit(MUTEX):
            await (asyncio.wrap_future(pool.submit(exclusive, 1)) if has_own_pool else asyncio.to_thread(exclusive, 1))


@pytest.mark.parametrize("has_own_pool", [False, True])
async def test_a_thread_is_refused_the_permit_that_its_block_holds(tmp_path, has_own_pool):
    async with tallystick.connect(tmp_path / "store", timeout_s=60) as client, client.worker(nesting):
        run = await client.agent("a").start(nesting, has_own_pool)
        with pytest.raises(tallystick.Conflict, match="wait forever"):
            await run.result(timeout_s=WITHIN_S)
