"""A cancel reaches every thread of a run, and nothing overtakes a step that still works on one."""

from __future__ import annotations

import asyncio
import signal
import socket
import subprocess
import sys
import time
from concurrent import futures
from functools import partial
from pathlib import Path

import pytest

import tallystick
import tallystick.sync
from tallystick.testing import replay_run
from tallystick.workflows import execution
from tests.wait import WITHIN_S, until, until_sync

pytestmark = pytest.mark.slow

effects: list[object] = []


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("threads") / "store"
    with tallystick.sync.connect(path, timeout_s=60) as keeping_the_node:
        keeping_the_node.agent("any").get_state()
        yield path


@pytest.fixture
def client(folder, monkeypatch):
    monkeypatch.setattr(execution, "WAITING_S", 0.05)
    effects.clear()
    with tallystick.sync.connect(folder, timeout_s=60) as connected:
        yield connected


@tallystick.step
def outlast_cancel(number):
    effects.append("begun")
    until_sync(lambda: execution.current_execution() is None or execution.current_execution().cancellation.is_wanted)
    time.sleep(0.2 + 0.3 * number)  # Cleanup that didn't wait would come first.
    effects.append("sent")


@tallystick.step
def tidy_up(what):
    effects.append(what)


@tallystick.workflow
def pooled_mailing(agent, how):
    pool = agent.executor(2)
    try:
        sending = [pool.submit(outlast_cancel, number) for number in range(6)]
        if how == "block":
            with pool:
                pass
        elif how == "result":
            sending[-1].result()
        else:
            agent.receive()
    except tallystick.Cancelled:
        with agent.executor() as cleaning:
            cleaning.submit(tidy_up, "undone").result()
        agent.sleep(0.5)
        tidy_up("replayed")
        raise
    finally:
        pool.shutdown()


@pytest.mark.parametrize("how", ["block", "result", "wait"])
def test_a_cancel_reaches_every_task_of_a_pool(client, how):
    with client.worker(pooled_mailing):
        run = client.agent(f"pool/{how}").start(pooled_mailing, how)
        until_sync(lambda: len(effects) == 2)
        run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            run.result(timeout_s=WITHIN_S)
    assert effects == ["begun", "begun", "sent", "sent", "undone", "replayed"]


@tallystick.workflow
def booking_with_progress(agent):
    def book():
        until_sync(lambda: "cancelled" in effects)
        time.sleep(0.3)  # Cleanup that didn't wait would come first.
        effects.append("booked")

    @tallystick.step
    def show_progress():
        agent.executor().submit(book)
        effects.append("begun")
        until_sync(lambda: tallystick.emit(".") and False)

    try:
        show_progress()
    finally:
        effects.append("cancelled")
        tidy_up("undone")


def test_the_cleanup_waits_for_what_a_step_has_given_to_the_runs_pool(client):
    with client.worker(booking_with_progress):
        run = client.agent("progress").start(booking_with_progress)
        until_sync(lambda: effects)
        run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            run.result(timeout_s=WITHIN_S)
    assert effects == ["begun", "cancelled", "booked", "undone"]


@tallystick.workflow
async def threaded_booking(agent, cleans_up):
    try:
        await asyncio.to_thread(lambda: [outlast_cancel(number) for number in range(3)])
    except asyncio.CancelledError:
        if cleans_up:
            await asyncio.to_thread(tidy_up, "undone")
            await agent.sleep(0.5)
        raise


@pytest.mark.parametrize("cleans_up", [False, True])
async def test_the_cleanup_and_the_end_wait_for_a_step_on_a_thread(client, folder, cleans_up):
    async with tallystick.connect(folder, timeout_s=60) as own, own.worker(threaded_booking):
        run = await own.agent(f"booking/{cleans_up}").start(threaded_booking, cleans_up)
        await asyncio.to_thread(until_sync, lambda: effects)
        await run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            await run.result(timeout_s=WITHIN_S)
        assert effects == ["begun", "sent"] + ["undone"] * cleans_up


def book_slowly(current):
    effects.append("begun")
    until_sync(lambda: current.cancellation.is_delivered)
    time.sleep(0.3)  # Cleanup that didn't wait would come first.
    effects.append("sent")


@tallystick.step
async def book_on_own_thread(has_pool):
    current = execution.current_execution()
    if not has_pool:
        await asyncio.to_thread(book_slowly, current)
    loop, pool = asyncio.get_running_loop(), futures.ThreadPoolExecutor(1)
    await asyncio.gather(*[loop.run_in_executor(pool, book_slowly, current) for _ in range(2)])


@tallystick.workflow
async def booking_in_async_step(agent, has_pool, cleans_up):
    try:
        await book_on_own_thread(has_pool)
    finally:
        if cleans_up:
            await asyncio.to_thread(tidy_up, "undone")


@pytest.mark.parametrize("has_pool", [False, True])
@pytest.mark.parametrize("cleans_up", [False, True])
async def test_the_cleanup_and_the_end_wait_for_the_thread_of_an_async_step(client, folder, has_pool, cleans_up):
    async with tallystick.connect(folder, timeout_s=60) as own, own.worker(booking_in_async_step):
        run = await own.agent(f"own/{has_pool}/{cleans_up}").start(booking_in_async_step, has_pool, cleans_up)
        await asyncio.to_thread(until_sync, lambda: effects)
        await run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            await run.result(timeout_s=WITHIN_S)
        assert effects == ["begun", "sent"] + ["undone"] * cleans_up


async def leave_program():
    await asyncio.sleep(0)
    sys.exit(3)


@tallystick.step(attempts=1)
async def leave_in_task():
    await asyncio.create_task(leave_program())


@tallystick.workflow
async def exiting_task(agent, place):
    asyncio.create_task(leave_program()).cancel()
    if place == "race":
        await agent.first(leaving=leave_program(), waiting=agent.receive())
    await asyncio.gather(leave_in_task() if place == "step" else leave_program())


@pytest.mark.parametrize("place", ["task", "race", "step"])
async def test_an_exit_in_a_task_fails_only_its_run(folder, place):
    async with tallystick.connect(folder, timeout_s=60) as own:
        with pytest.raises(RuntimeError, match=r"called sys\.exit"):
            await own.agent(f"exit/{place}").run(exiting_task, place)


@tallystick.step(attempts=2, backoff=0)
def unlucky_download(port):
    effects.append("attempt")
    if not port:
        raise futures.CancelledError
    with tallystick.sync.connect(f"127.0.0.1:{port}", timeout_s=0.2) as second_store:
        second_store.agent("a").get_state()


@tallystick.workflow
def download_or_fallback(agent, port):
    try:
        unlucky_download(port)
    except futures.CancelledError, tallystick.Unavailable:
        agent.sleep(0.3)
    return "fallback"


@pytest.mark.parametrize("has_second_store", [False, True])
def test_a_cancelled_future_and_a_second_store_are_ordinary_errors(client, has_second_store):
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        port = silent.getsockname()[1] if has_second_store else 0
        assert client.agent("download").run(download_or_fallback, port) == "fallback"
    assert effects == ["attempt"] * 2


_FORKING = """
import multiprocessing, time
import tallystick

@tallystick.workflow
def forking(agent):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(20,))
    child.start()
    child.terminate()
    child.join()
    return child.exitcode
"""


@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
def test_a_forked_child_of_a_worker_can_be_terminated(client, folder, tmp_path):
    (tmp_path / "forking.py").write_text(_FORKING)
    command = [Path(sys.executable).with_name("tallystick"), "work", "forking.py", "-e", folder]
    with subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            assert client.agent("forking").start("forking").result(timeout_s=WITHIN_S) == -signal.SIGTERM
        finally:
            worker.kill()


_LEAVING_FORKS = """
import asyncio, os, signal, sys
import tallystick

def fork(how):
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    signal.alarm(20)
    return sys.exit(3) if how == "exit" else int(how)

plain_fork = tallystick.step(fork)

@tallystick.step
async def async_fork(how):
    return fork(how)

@tallystick.workflow
async def leaving_forks(agent):
    return [await async_fork("error"), await asyncio.to_thread(plain_fork, "7"), fork("exit")]
"""


@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
def test_a_forked_child_exits_when_it_leaves_the_code_that_forked_it(client, folder, tmp_path):
    (tmp_path / "leaving.py").write_text(_LEAVING_FORKS)
    command = [Path(sys.executable).with_name("tallystick"), "work", "leaving.py", "-e", folder]
    with subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            assert client.agent("leaving").start("leaving_forks").result(timeout_s=WITHIN_S) == [1, 0, 3]
        finally:
            worker.kill()


@tallystick.workflow
def inverse(agent, number):
    agent.receive()
    return 1 / number


@tallystick.workflow
def inverses(agent):
    children = (agent.client.agent(f"inverse/{each}").start(inverse, each) for each in (2, 0, 4))
    return [
        each if isinstance(each, float) else type(each).__name__
        for each in agent.results(children, return_exceptions=True)
    ]


def test_a_blocking_parent_gives_up_its_thread_while_it_waits_for_results(client):
    with client.worker(inverses, inverse, concurrency=1):
        run = client.agent("inverses").start(inverses)
        until_sync(lambda: run.status() == "waiting")
        for each in (0, 2, 4):
            client.agent(f"inverse/{each}").send("go")
        assert run.result(timeout_s=WITHIN_S) == [0.5, "ZeroDivisionError", 0.25]


@tallystick.workflow
def faster_team(agent):
    slow, fast = (agent.client.agent(f"team/{each}").start(inverse, each) for each in (2, 4))
    return list(agent.first(slow=partial(agent.results, [slow, fast]), fast=partial(agent.results, children=[fast])))


def test_blocking_waits_for_results_can_race(client):
    with client.worker(faster_team, inverse):
        client.agent("team/4").send("go")
        assert client.agent("teams").start(faster_team).result(timeout_s=WITHIN_S) == ["fast", [0.25]]


async def test_the_thread_of_a_step_that_has_lost_keeps_its_run_and_its_key(folder):
    keys = []

    def pay():
        run = execution.current_execution().run
        keys.append(tallystick.current_run().effect_key)
        until_sync(lambda: run.has_ended)
        keys.append(tallystick.current_run().effect_key)

    @tallystick.step
    async def pay_on_a_thread():
        await asyncio.to_thread(pay)

    @tallystick.step
    async def give_up():
        await until(lambda: keys)

    @tallystick.workflow
    async def impatient(agent):
        await agent.first(paid=pay_on_a_thread(), late=give_up())

    async with tallystick.connect(folder, timeout_s=60) as client:
        await client.agent("impatient").run(impatient)
    assert keys == [keys[0], keys[0]]


async def test_a_plain_step_of_an_async_workflow_gets_a_blocking_agent(folder):
    @tallystick.step
    def count():
        agent = tallystick.current_run().agent
        agent.append(tallystick.ops.increment("/count", 1))
        agent.client.agent("listener").send("counted")
        return agent.get_state()

    @tallystick.workflow(strict=True)
    async def counting(_agent):
        return await asyncio.to_thread(count)

    @tallystick.workflow
    async def listening(agent):
        return await agent.receive()

    async with tallystick.connect(folder, timeout_s=60) as client:
        assert await client.agent("counter").run(counting) == {"count": 1}
        assert await client.agent("listener").run(listening) == "counted"


@tallystick.workflow
def tidies_up_finally(agent, ends_with_call):
    try:
        outlast_cancel(0)
        if ends_with_call:
            agent.now()
    finally:
        tidy_up("undone")


@tallystick.step
def hang_up():
    effects.append("hung up")


@tallystick.workflow
def tidies_up_twice(agent):
    try:
        try:
            outlast_cancel(0)
        finally:
            tidy_up("undone")
    finally:
        hang_up()


def test_an_outer_cleanup_does_not_hide_that_the_inner_one_was_skipped(client):
    with client.worker(tidies_up_twice):
        run = client.agent("finally/nested").start(tidies_up_twice)
        until_sync(lambda: effects)
        run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            run.result(timeout_s=WITHIN_S)
    assert ("undone" in effects, "hung up" in effects) == (False, True)
    assert ["tidy_up, so that call wasn't made" in each for each in run.info().warnings] == [True]


@tallystick.workflow
def tidies_up_with_the_same_step(agent):
    try:
        outlast_cancel(0)
    finally:
        outlast_cancel(1)


def test_a_run_warns_of_a_skipped_call_that_equals_its_last_one_but_for_the_arguments(client):
    with client.worker(tidies_up_with_the_same_step):
        run = client.agent("finally/same").start(tidies_up_with_the_same_step)
        until_sync(lambda: effects)
        run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            run.result(timeout_s=WITHIN_S)
    assert ["so that call wasn't made" in each for each in run.info().warnings] == [True]


@pytest.mark.parametrize("ends_with_call", [True, False])
def test_a_run_warns_if_its_cancel_takes_the_place_of_a_cleanup(client, ends_with_call):
    with client.worker(tidies_up_finally):
        run = client.agent(f"finally/{ends_with_call}").start(tidies_up_finally, ends_with_call)
        until_sync(lambda: effects)
        run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            run.result(timeout_s=WITHIN_S)
    assert ("undone" in effects) == ends_with_call
    assert ["so that call wasn't made" in each for each in run.info().warnings] == [True] * (not ends_with_call)


@tallystick.step(attempts=1)
def release_room(number):
    if number:
        raise ConnectionError


@tallystick.workflow
def two_rooms(agent):
    def book(number):
        try:
            outlast_cancel(number)
            agent.now(key=str(number))
        finally:
            release_room(number)

    with agent.executor(2) as pool:
        list(pool.map(book, range(2)))


def test_a_run_warns_if_a_pool_drops_the_error_of_a_cleanup(client):
    with client.worker(two_rooms):
        run = client.agent("rooms").start(two_rooms)
        until_sync(lambda: len(effects) == 2)
        run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            run.result(timeout_s=WITHIN_S)
    assert ["release_room has ended with ConnectionError" in each for each in run.info().warnings] == [True]


@tallystick.step
def charge(*, effect_key):
    effects.append("charged")
    until_sync(lambda: "submitted" in effects)


@tallystick.workflow(strict=True)
def charging_twice(agent, is_parallel):
    with agent.executor(2) as pool:
        if is_parallel:
            charges = [pool.submit(charge), pool.submit(charge)]
        effects.append("submitted")
        for number in range(2):
            (charges[number] if is_parallel else pool.submit(charge)).result()


def test_a_strict_run_refuses_equal_effects_only_on_parallel_threads(client):
    client.agent("in-turn").run(charging_twice, is_parallel=False)
    assert effects.count("charged") == 2
    effects.clear()
    with pytest.raises(tallystick.Invalid, match="could swap their results"):
        client.agent("at-once").run(charging_twice, is_parallel=True)
    assert effects.count("charged") == 1


@tallystick.step
def send_mail(*, effect_key):
    effects.append("sent")


@tallystick.workflow
def fails_after_an_effect(agent):
    send_mail()
    raise ValueError("no answer")


def test_the_thread_of_a_failed_workflow_is_no_unfinished_task(client):
    with client.worker(fails_after_an_effect):
        run = client.agent("failed/blocking").start(fails_after_an_effect)
        until_sync(lambda: run.status() == "failed")
    assert (effects, run.info().warnings) == (["sent"], ())


@pytest.mark.parametrize("has_own_pool", [False, True])
async def test_the_job_of_a_live_step_writes_nothing_in_a_trial(tmp_path, has_own_pool):
    def write():
        with tallystick.sync.connect(tmp_path / "store", timeout_s=60) as blocking:
            blocking.agent("other").append(tallystick.ops.increment("/writes"))

    @tallystick.step
    async def in_job():
        await asyncio.get_running_loop().run_in_executor(pool if has_own_pool else None, write)

    @tallystick.workflow
    async def writing(agent):
        await in_job()

    with futures.ThreadPoolExecutor(1) as pool:
        async with tallystick.connect(tmp_path / "store", timeout_s=60) as client, client.worker(writing):
            await (run := await client.agent("a").start(writing)).result()
            assert (await replay_run(writing, run, live=[in_job])).status == "stopped"
            assert await client.agent("other").get_state() == {"writes": 1}
