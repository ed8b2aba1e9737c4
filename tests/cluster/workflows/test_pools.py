"""A run that only waits for its pool gives up its worker, and other pools don't lose its reports silently."""

from __future__ import annotations

import asyncio
import contextvars
from concurrent import futures
from contextlib import nullcontext

import pytest

import tallystick
import tallystick.sync
from tallystick.workflows import execution
from tests.wait import WITHIN_S, until_sync

pytestmark = pytest.mark.slow

effects: list[object] = []


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("pools") / "store"
    with tallystick.sync.connect(path, timeout_s=60) as keeping_the_node:
        keeping_the_node.agent("any").get_state()
        yield path


@pytest.fixture
def client(folder, monkeypatch, run_warnings):
    monkeypatch.setattr(execution, "WAITING_S", 0.05)
    effects.clear()
    with tallystick.sync.connect(folder, timeout_s=60) as connected:
        yield connected


@pytest.fixture
def agent(client, request):
    return client.agent(tallystick.quote(request.node.name))


@tallystick.step
def record(what):
    effects.append(what)


@tallystick.step(attempts=1)
def refuse():
    effects.append("refused")
    raise ValueError("refused")


def ask_both(agent, how):
    def ask(number):
        if how != "nested":
            return agent.ask(f"ok {number}?")
        with agent.executor() as inner:
            asked = inner.submit(agent.ask, f"ok {number}?")
        return asked.result()

    pool = agent.executor(1 if how == "queued" else 2)
    if how == "map":
        return list(pool.map(ask, range(2)))
    asked = [pool.submit(ask, number) for number in range(2)]
    if how == "shutdown":
        pool.shutdown()
    elif how == "wait":
        futures.wait(asked)
    elif how == "as_completed":
        list(futures.as_completed(asked))
    else:
        with pool:
            if how == "error":
                refuse()
    effects.append("went on")
    return [each.result() for each in asked]


@tallystick.workflow(strict=True)
def approvals(agent, how):
    try:
        try:
            return ask_both(agent, how)
        except ValueError:
            effects.append("went on")
            record("handled")
            return "refused"
    except tallystick.Cancelled:
        record("undone")
        raise
    finally:
        effects.append("left")


def answer_both(client, agent, run):
    for _ in range(2):
        questions = until_sync(lambda: run.status() == "waiting" and list(client.questions(agent=agent.name)))
        client.answer(questions[0], value=True)


WAYS = ["block", "shutdown", "queued", "nested", "error", "map", "wait", "as_completed"]


@pytest.mark.parametrize("how", WAYS)
def test_a_run_that_waits_for_waiting_tasks_is_suspended(client, agent, caplog, how):
    with client.worker(approvals, grace_s=1):
        run = agent.start(approvals, how)
        until_sync(lambda: run.status() == "waiting" and "left" in effects)
        assert "went on" not in effects or how in ("wait", "as_completed")  # These two raise no error of a task.
        answer_both(client, agent, run)
        assert run.result(timeout_s=WITHIN_S) == ("refused" if how == "error" else [True, True])
    assert effects.count("refused") == (how == "error")
    assert "time limit" not in caplog.text


@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("is_suspended", [False, True])
def test_a_cancel_ends_the_wait_for_a_pool(client, agent, monkeypatch, how, is_suspended):
    if not is_suspended:
        monkeypatch.setattr(execution, "WAITING_S", 600)
    with client.worker(approvals, grace_s=1):
        run = agent.start(approvals, how)
        until_sync(lambda: run.status() == "waiting" if is_suspended else list(client.questions(agent=agent.name)))
        until_sync(lambda: how != "error" or "refused" in effects)
        run.cancel()
        with pytest.raises(tallystick.RunCancelled):
            run.result(timeout_s=WITHIN_S)
    assert effects.count("undone") == 1
    assert "went on" not in effects or how in ("wait", "as_completed", "error")  # They get it at their next call.


def test_a_finally_block_that_shuts_down_a_pool_runs_to_its_end_at_a_suspension(client, agent):
    @tallystick.workflow
    def closing(agent):
        pool = agent.executor()
        try:
            pool.submit(agent.receive).result()
        finally:
            pool.shutdown()
            effects.append("closed")

    with client.worker(closing):
        agent.start(closing)
        until_sync(lambda: effects)


def test_a_changed_step_in_a_pool_holds_the_run_at_once(client, agent):
    @tallystick.step
    def pay(note, *, effect_key):
        effects.append(note)

    @tallystick.workflow(strict=True)
    def paying(agent):
        with agent.executor() as pool:
            pool.submit(pay, "new" if "deployed" in effects else "old")
        agent.receive()

    with client.worker(paying, grace_s=1):
        run = agent.start(paying)
        until_sync(lambda: run.status() == "waiting")
        effects.append("deployed")
        agent.send("go")
        until_sync(lambda: run.info().is_held, within_s=10)
    assert effects == ["old", "deployed"]


@pytest.mark.parametrize("where", ["own pool", "plain pool", "task of a step"])
def test_a_run_keeps_its_worker_while_it_waits_for_a_pool_that_works(client, agent, caplog, monkeypatch, where):
    monkeypatch.setattr("tallystick.workflows.suspension._LOOK_AGAIN_S", 0.01)
    monkeypatch.setattr("tallystick.workflows.suspension._AWAKE_LOOKS", 2)

    @tallystick.workflow
    def working(agent, where):
        with agent.executor() as asking:
            asking.submit(agent.ask, "ok?")
            with futures.ThreadPoolExecutor() if where == "plain pool" else agent.executor() as pool:

                def begin():
                    pool.submit(until_sync, lambda: "released" in effects)

                tallystick.step(begin)() if where == "task of a step" else begin()
            record("worked")

    with client.worker(working, grace_s=1):
        run = agent.start(working, where)
        try:
            until_sync(lambda: "keeps its worker" in caplog.text)
        finally:
            effects.append("released")
        until_sync(lambda: run.status() == "waiting")
    assert effects == ["released", "worked"]
    assert "time limit" not in caplog.text


def spend():
    tallystick.usage(dollars=1)


def stream():
    tallystick.emit("token")


@tallystick.step
def report_on_thread(how, name):
    report = {"usage": spend, "emit": stream}[name]
    with tallystick.current_run().agent.executor() if how == "own pool" else futures.ThreadPoolExecutor() as pool:
        error = (
            pool.submit(contextvars.copy_context().run, report) if how == "context" else pool.submit(report)
        ).exception()
    return error and str(error.reason)


@tallystick.workflow
def reporting(agent, how, name):
    return report_on_thread(how, name)


@pytest.mark.parametrize("name", ["usage", "emit"])
@pytest.mark.parametrize("how", ["plain pool", "own pool", "context"])
def test_a_report_on_a_thread_counts_or_is_refused(client, agent, how, name):
    with client.worker(reporting):
        run = agent.start(reporting, how, name)
        reason = run.result(timeout_s=WITHIN_S)
    count = run.info().usage.get("dollars", 0) + sum(event.kind == "value" for event in run.output())
    assert (count, reason) == ((0, tallystick.Reason.OUTSIDE_RUN) if how == "plain pool" else (1, None))


@pytest.mark.parametrize("report", [spend, stream])
def test_a_report_does_nothing_in_a_plain_run_or_a_plain_function(agent, report):
    def plain_run(_agent):
        report()

    agent.run(plain_run)
    tallystick.step(report).plain()
    with pytest.raises(tallystick.Invalid, match=tallystick.Reason.OUTSIDE_RUN):
        report()


@tallystick.step(attempts=1)
def fail_first(item):
    if not item:
        raise ConnectionError
    until_sync(lambda: "left the block" in effects)


@tallystick.workflow
async def pool_in_a_handler(agent):
    try:
        int("no number")
    except ValueError:
        with agent.executor(1) as pool:
            for item in (1, 2):
                pool.submit(record, item)


async def test_a_pool_in_an_async_handler_does_not_drop_its_tasks_silently(folder):
    async with tallystick.connect(folder, timeout_s=60) as client:
        with pytest.raises(RuntimeError, match="block the event loop"):
            await client.agent("loop-handler").run(pool_in_a_handler)


@tallystick.workflow
async def pool_on_the_loop(agent, shape):
    try:
        with agent.executor(2) as pool:
            if shape == "gather":
                await asyncio.gather(*(asyncio.wrap_future(pool.submit(fail_first, each)) for each in (1, 0)))
            elif shape == "submit":
                pool.submit(record, 1)
            else:
                return list(pool.map(record if shape == "map" else abs, [-1, -2]))
    finally:
        effects.append("left the block")


@pytest.mark.parametrize(
    ("shape", "error"), [("gather", ConnectionError), ("submit", RuntimeError), ("map", RuntimeError), ("plain", None)]
)
async def test_async_code_never_blocks_the_steps_of_its_pool(folder, shape, error):
    effects.clear()
    async with tallystick.connect(folder, timeout_s=60) as client:
        with pytest.raises(error) if error else nullcontext():
            assert await client.agent(f"loop-{shape}").run(pool_on_the_loop, shape) == [1, 2]
