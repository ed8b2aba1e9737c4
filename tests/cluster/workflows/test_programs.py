"""Workflows as programs use them: on a real folder, with the blocking client, threads, signals and a second process."""

from __future__ import annotations

import asyncio
import functools
import signal
import subprocess
import sys
import threading
import time
from concurrent import futures
from contextlib import suppress

import pytest
from pydantic import BaseModel

import tallystick
import tallystick.sync
from tallystick import Invalid, RunCancelled, ops
from tallystick.workflows import execution
from tests.wait import WITHIN_S, until_sync

pytestmark = pytest.mark.slow

happened: list[object] = []
clients: list[tallystick.sync.SyncClient] = []


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("workflows") / "store"
    with tallystick.sync.connect(path, timeout_s=60) as keeping_the_node:
        keeping_the_node.agent("any").get_state()
        yield path


@pytest.fixture
def client(folder, monkeypatch):
    monkeypatch.setattr(execution, "WAITING_S", 0.05)
    happened.clear()
    with tallystick.sync.connect(folder, timeout_s=60) as connected:
        yield connected


@tallystick.step
def note(what):
    happened.append(what)
    tallystick.emit(what)
    return what


class Order(BaseModel):
    items: list[str]
    text: str = ""


@tallystick.step
def count(item, state):
    state[item] = state.get(item, 0) + 1


@tallystick.workflow
def packing(agent, item):
    return item.upper()


@tallystick.workflow
def ordering(agent, order: Order) -> Order:
    with agent.executor(2) as pool:
        list(pool.map(count, order.items))
    try:
        other = clients[0]  # a global client, as a web application has one
        children = [other.agent(f"packer/{item}").start(packing, item) for item in order.items]
        extra = note(agent.receive())
        agent.sleep(0.2)
        return Order(items=[*(child.result() for child in children), extra], text=order.text * 2)
    finally:
        agent.append(ops.increment("/closed", 1))


def test_a_plain_function_keeps_its_way_through_threads_children_and_suspensions(client, folder, caplog):
    agent = client.agent("shop")
    with tallystick.sync.connect(folder) as other, client.worker(ordering, packing, concurrency=1):
        clients[:] = [other]
        run = agent.start(ordering, Order(items=["a", "b"], text="x" * 400_000))
        until_sync(lambda: run.status() == "waiting")
        agent.send("bag")
        assert run.result(timeout_s=WITHIN_S) == Order(items=["A", "B", "bag"], text="x" * 800_000)
    assert [(event.kind, event.value) for event in run.output()] == [("value", "bag"), ("end", "done")]
    assert (agent.get_state(), happened) == ({"a": 1, "b": 1, "closed": 1}, ["bag"])
    assert [each.parent.id for each in client.runs(prefix="packer/")] == [run.id] * 2
    assert caplog.messages == []
    until_sync(lambda: all(each.name != "tallystick-run" for each in threading.enumerate()))


@tallystick.step
def talk():
    while True:
        tallystick.emit("word")
        time.sleep(0.01)


@tallystick.workflow
def cancellable(agent, where):
    try:
        note("booked")
        talk() if where == "step" else agent.receive()
    except tallystick.Cancelled:
        note("undone")
        agent.sleep(0.2)
        note("apologized")
        raise


@pytest.mark.parametrize("where", ["step", "wait"])
def test_a_plain_function_gets_cancelled_once_and_cleans_up(client, where):
    with client.worker(cancellable):
        run = client.agent(f"cancelled/{where}").start(cancellable, where)
        until_sync(lambda: run.status() == "waiting" if where == "wait" else happened)
        if where == "step":
            next(event for event in run.output() if event.value == "word")
        run.cancel()
        with pytest.raises(RunCancelled):
            run.result(timeout_s=WITHIN_S)
    assert happened == ["booked", "undone", "apologized"]


@tallystick.step
def talk_until_stopped():
    try:
        talk.__wrapped__()
    except tallystick.Cancelled:
        return "half a text"


@tallystick.workflow
def stoppable(agent):
    text = talk_until_stopped()
    agent.sleep(0.5)
    return note(text)


def test_a_cancel_that_a_plain_step_has_caught_does_not_come_again(client):
    with client.worker(stoppable):
        run = client.agent("stoppable").start(stoppable)
        next(run.output())
        run.cancel()
        assert run.result(timeout_s=WITHIN_S) == "half a text"


@tallystick.workflow
def cancelled_in_one_thread(agent):
    def listen():
        time.sleep(0.3 if "first" in happened else 0)  # In the later execution, the other thread is faster.
        try:
            agent.receive()
        except tallystick.Cancelled:
            note("listener")

    with agent.executor() as pool:
        pool.submit(listen)
        while "listener" not in happened:
            time.sleep(0.01)
            happened.append("first")
        note("not cancelled")
        happened.append(f"execution {'later' if 'slept' in happened else 'first'}")
    happened.append("slept")
    agent.sleep(0.5)


def test_the_same_thread_gets_the_cancel_in_a_later_execution(client):
    with client.worker(cancelled_in_one_thread):
        run = client.agent("threads").start(cancelled_in_one_thread)
        until_sync(lambda: happened.count("first") > 50)
        run.cancel()
        run.result(timeout_s=WITHIN_S)
    assert [each for each in happened if each.startswith(("l", "e"))] == [
        "listener",
        "execution first",
        "execution later",
    ]


@tallystick.workflow
def deploying(agent):
    note("sandbox started")
    try:
        if agent.ask("Deploy?", timeout_s=0):
            note("deployed")
    finally:
        note("sandbox removed")


def test_a_plain_function_that_only_looks_for_an_answer_does_not_clean_up_meanwhile(client, monkeypatch):
    wake = asyncio.BaseEventLoop.call_soon_threadsafe

    def wake_slowly(*args, **kwargs):
        with suppress(OSError):  # The thread is still in a handler of asyncio when the loop looks at its stack.
            handle = wake(*args, **kwargs)
            time.sleep(0.1 if threading.current_thread().name == "tallystick-run" else 0)
            return handle

    monkeypatch.setattr(asyncio.BaseEventLoop, "call_soon_threadsafe", wake_slowly)
    with pytest.raises(TimeoutError, match="has no answer yet"):
        client.agent("deploying").run(deploying)
    client.answer(next(client.questions(agent="deploying")).id, value=True)
    client.agent("deploying").run(deploying)
    assert happened == ["sandbox started", "deployed", "sandbox removed"]


@tallystick.workflow
def impatient(agent, way):
    with agent.executor() as pool:
        message = pool.submit(agent.receive)
        if way == "wait":
            futures.wait([message], timeout=0.5)
        else:
            with suppress(TimeoutError):
                message.result(timeout=0.5)
        agent.send("default")
        return message.result()


@pytest.mark.parametrize("way", ["wait", "result"])
def test_a_plain_function_keeps_its_worker_for_the_timeout_of_a_future(client, way):
    with client.worker(impatient):
        assert client.agent(f"impatient/{way}").start(impatient, way).result(timeout_s=WITHIN_S) == "default"


@tallystick.workflow
def misreading(agent):
    agent.read(seq=1000)


def test_the_log_names_the_line_of_a_plain_function_whose_call_has_failed(client, caplog):
    with pytest.raises(tallystick.TallystickError):
        client.agent("misreading").run(misreading)
    assert f"at {__file__}:{misreading.__wrapped__.__code__.co_firstlineno + 2}: " in caplog.text


@tallystick.step(attempts=1)
def first_of(items):
    return next(iter(items))


@tallystick.workflow
def exhausted(agent, where):
    return first_of([]) if where == "step" else next(iter([]))


@pytest.mark.parametrize("where", ["function", "step"])
def test_a_plain_function_that_raises_stop_iteration_fails_its_run(client, where):
    with client.worker(exhausted), pytest.raises(RuntimeError, match="StopIteration"):
        client.agent(f"exhausted/{where}").start(exhausted, where).result(timeout_s=10)


released = threading.Event()


@tallystick.step
def hang():
    happened.append("hanging")
    released.wait()


@tallystick.workflow
def hanging(agent):
    try:
        hang()
    except BaseException as error:
        happened.append(type(error))
        raise


def test_a_stopped_worker_leaves_nothing_that_waits_for_a_stuck_step(client):
    with client.worker(hanging, grace_s=0):
        client.agent("hanging").start(hanging)
        until_sync(lambda: happened)
    try:  # Closing the client would wait for such a task.
        until_sync(lambda: all("Run._call" not in repr(each) for each in asyncio.all_tasks(client._portal.loop)))
    finally:
        released.set()
    until_sync(lambda: happened == ["hanging", tallystick.Suspended])


@tallystick.workflow
def computing(agent, where):
    def compute():
        threading.Event().wait(0.4) if where == "event" else time.sleep(0.4)  # Libraries wait for sockets so.
        agent.send("computed")

    with agent.executor() as pool:
        first, second = (compute, agent.receive) if where == "pool" else (agent.receive, compute)
        other = pool.submit(first)
        return second() or other.result()


@pytest.mark.parametrize("where", ["pool", "function", "event"])
def test_a_run_is_not_suspended_while_one_of_its_threads_computes(client, where):
    with client.worker(computing):
        assert client.agent(f"computing/{where}").start(computing, where).result(timeout_s=10) == "computed"


@tallystick.workflow
def drawing(agent, has_keys):
    together = threading.Barrier(2)

    def draw(name):
        together.wait()
        return agent.random_id(key=name if has_keys else "")

    with agent.executor(2) as pool:
        happened.append(list(pool.map(draw, "ab")))
    agent.sleep(0.5)


def test_equal_calls_of_parallel_threads_need_a_key(client):
    with pytest.raises(Invalid, match="Give each a `key`"):
        client.agent("drawing").run(drawing, has_keys=False)
    client.agent("drawing").run(drawing, has_keys=True)
    assert happened == [happened[0]] * len(happened)


@tallystick.workflow
async def threaded(agent):
    listener = asyncio.create_task(agent.receive())
    await asyncio.to_thread(time.sleep, 0.3)
    listener.cancel()
    return await asyncio.to_thread(note, "from a thread")


async def test_a_test_of_a_workflow_needs_only_the_shared_cluster(tallystick_async_shared_cluster, monkeypatch):
    monkeypatch.setattr(execution, "WAITING_S", 0.05)
    async with tallystick_async_shared_cluster.connect() as client:
        assert await asyncio.wait_for(client.agent("a").run(threaded), WITHIN_S) == "from a thread"


PROGRAM = """
import sys, time
import tallystick, tallystick.sync

@tallystick.step(name="first")
def first():
    return "of the first process"

@tallystick.step(name="second")
def second():
    print("in the step", flush=True)
    time.sleep(600)

@tallystick.workflow(name="two steps")
def two_steps(agent):
    return [first(), second()]

with tallystick.sync.connect(sys.argv[1], timeout_s=60) as client:
    client.agent(sys.argv[2]).run(two_steps, ttl_s=600)
"""


@tallystick.workflow(name="two steps")
def two_steps(agent):
    return [tallystick.step(name=name)(lambda: "of the second process")() for name in ("first", "second")]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGINT], ids=lambda each: each.name)
def test_the_run_of_a_program_that_is_ended_continues_without_waiting_for_its_lease(client, folder, ending):
    command = [sys.executable, "-c", f"import signal; signal.signal(2, signal.default_int_handler){PROGRAM}"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, folder, ending.name], **pipes) as program:
        try:
            assert program.stdout.readline() == "in the step\n"
            with client.worker(two_steps):
                (info,) = client.runs(agent=ending.name)
                program.send_signal(ending)
                result = client.agent(info.agent).get_run(info.id).result(timeout_s=WITHIN_S)
            errors = program.communicate(timeout=WITHIN_S)[1]
        finally:
            program.kill()
    assert result == ["of the first process", "of the second process"]
    assert errors.count("Traceback") == (ending is signal.SIGINT)


class RejectedError(Exception):
    def __len__(self):
        return 0  # It has no list of wrong fields, and so it is false.


@tallystick.step(attempts=1)
def reject():
    raise RejectedError


@tallystick.workflow
def rejected(agent):
    return ["paid", reject()]


def test_an_error_that_is_false_is_raised_like_any_other(client):
    with client.worker(rejected), pytest.raises(RejectedError):
        client.agent("false").start(rejected).result(timeout_s=WITHIN_S)


@tallystick.workflow(strict=True)
def blocking_races(agent):
    names = [agent.first(reply=agent.receive, reminder=functools.partial(agent.sleep, 0.05))[0]]
    try:
        return [*names, *agent.first(reply=agent.receive, answer=functools.partial(agent.ask, "Fine?"))]
    finally:
        agent.append(tallystick.ops.append("/ends", 1))


@pytest.mark.slow
def test_blocking_waits_race_across_a_suspension_and_get_the_cancel(client):
    with client.worker(blocking_races):
        answered, cancelled = (client.agent(f"racer/{each}").start(blocking_races) for each in (1, 2))
        until = time.monotonic() + WITHIN_S
        while not all(each.status() == "waiting" and each.info().questions for each in (answered, cancelled)):
            assert time.monotonic() < until
            time.sleep(0.1)
        client.agent("racer/1").send("hello")
        cancelled.cancel()
        assert answered.result(timeout_s=WITHIN_S) == ["reminder", "reply", "hello"]
        with pytest.raises(tallystick.RunCancelled):
            cancelled.result(timeout_s=WITHIN_S)
    assert [client.agent(f"racer/{each}").read().state for each in (1, 2)] == [{"ends": [1]}] * 2


def test_the_blocking_client_refuses_a_race_of_threads(client):
    def race(agent):
        agent.first(a=lambda: 1)

    with pytest.raises(tallystick.Invalid, match="takes ask, receive, sleep"):
        client.agent("racer").run(race)


@pytest.mark.slow
def test_a_new_effect_that_keeps_the_stored_ones_from_their_thread_is_refused(client):
    @tallystick.step
    def transfer(order, *, effect_key):
        happened.append(order)

    def job(agent):
        is_queued = threading.Event()
        with agent.executor(1) as pool:
            pool.submit(is_queued.wait)
            results = pool.map(transfer, executions.pop())
            is_queued.set()
        if executions:
            raise ConnectionError
        list(results)

    executions, agent = [[1, 2, 3], [2, 3]], client.agent("queue")
    with pytest.raises(ConnectionError):
        agent.run(job)
    with pytest.raises(tallystick.Conflict) as raised:
        agent.run(job)
    assert (raised.value.metadata["code"], happened) == ("changed_arguments", [2, 3])
