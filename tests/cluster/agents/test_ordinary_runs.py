"""Programs as people write them, with the blocking client on a folder: what happens when each is continued.

Services fail only in the first execution, `KeyboardInterrupt` stands for a kill, and open questions are answered with
yes between executions.
"""

import importlib
import itertools
import signal
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

import tallystick
from tallystick import step

world = SimpleNamespace()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return str(tmp_path_factory.mktemp("store") / "agents")


@pytest.fixture(scope="module")
def client(folder):
    with tallystick.sync.connect(folder, timeout_s=60) as client:
        yield client


@pytest.fixture
def agent(client, request, run_warnings):
    vars(world).update(execution=1, effects=[], numbers=itertools.count(1), client=client)
    return client.agent(request.node.name.replace("[", "/").replace("]", ""))


def play(agent, program, *args):
    """Executes a program until it returns, and returns how each execution ended."""
    ends = []
    while "ok" not in ends and world.execution <= 4:
        try:
            agent.run(program, *args)
            ends.append("ok")
        except (Exception, KeyboardInterrupt, SystemExit) as error:  # noqa: BLE001 - the test compares its name
            ends.append("kill" if isinstance(error, KeyboardInterrupt) else type(error).__name__)
            for question in list(world.client.questions(agent=agent.name)):
                world.client.answer(question.id, value=True, agent=agent.name)
        world.execution += 1
    return ends


def kill(in_execution=1):
    if world.execution == in_execution:
        raise KeyboardInterrupt


class StatusError(Exception):
    def __init__(self, *, response):
        super().__init__("the service said no")
        self.response = response


@step(attempts=1)
def flaky(item):
    if world.execution == 1 and item == "bad":
        raise ConnectionError("down")
    world.effects.append(item)


@step
def do(*what):
    world.effects.append(what[0] if len(what) == 1 else what)


@step
def new(kind):
    world.effects.append(f"{kind}{next(world.numbers)}")
    return world.effects[-1]


@step(name="ordinary-send", once_per="to")
def send(to, what=None, *, effect_key):
    world.effects.append((to, what))


@step(attempts=1)
def fetch(error="status"):
    if world.execution == 1:
        raise TimeoutError("late") if error == "timeout" else StatusError(response=SimpleNamespace(status_code=404))
    world.effects.append("fetched")


def batch_then_raise(agent, end=RuntimeError):
    failed = []
    for item in ("bad", "ok"):
        try:
            flaky(item)
        except ConnectionError:
            failed.append(item)
    if failed:
        raise end(f"{len(failed)} failed")


def batch_then_exit(agent):
    batch_then_raise(agent, SystemExit)


def fallback_then_sigterm(agent):
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        flaky("bad")
    except ConnectionError:
        do("fallback")
        if world.execution == 1:
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)


def raise_without_from(agent):
    try:
        flaky("bad")
    except ConnectionError:
        do("alert")
        raise RuntimeError("gave up")  # noqa: B904 - as people write it


def undo_then_raise(agent):
    do("reserve")
    try:
        flaky("bad")
    except ConnectionError:
        do("release")
        raise
    do("confirm")


def poll_questions(agent):
    pending = 0
    for item in "ab":
        try:
            if agent.ask(f"Send {item}?", timeout_s=0):
                do(item)
        except TimeoutError:
            pending += 1
    if pending:
        raise TimeoutError("later")


def status_code(agent):
    try:
        fetch()
    except StatusError as error:
        if error.response.status_code == 404:
            do("create")
    kill()


def fallback_then_step_fails(agent):
    try:
        fetch()
    except StatusError:
        do("fallback")
    flaky("bad")


def fallback_then_step_times_out(agent):
    try:
        flaky("bad")
    except ConnectionError:
        do("fallback")
    fetch("timeout")  # asyncio copies this error on its way to the thread


def fallback_fails_too(agent):
    try:
        flaky("bad")
    except ConnectionError:
        fetch()


def fallback_then_own_error(agent):
    try:
        flaky("bad")
    except ConnectionError:
        do("fallback")
    if world.execution == 1:
        raise KeyError


def filter_first(agent):
    todo = [customer for customer in ("ann", "bob") if not send.done(customer)]
    batch = new("batch")
    for customer in todo:
        send(customer, batch)
        kill()


def filter_first_vouchers(agent):
    for customer in [customer for customer in ("ann", "bob") if not send.done(customer)]:
        send(customer, new("V"))


def flag(agent):
    needs_it = not send.done("boss")
    report = new("report")
    do("archive", report)
    if needs_it:
        send("boss", report)
    kill()


def call_after_send(agent):
    for customer in ("ann", "bob"):
        if not send.done(customer):
            send(customer)
            do(customer, new("V"))
            kill()


def tail_lost(agent):
    if not send.done("ann"):
        send("ann")
        kill()
        do("close ticket")


def equal_questions(agent):
    for customer in ("ann", "bob"):
        if not send.done(customer):
            if agent.ask("Pay the next one?", timeout_s=0):
                send(customer)
            kill(in_execution=2)


def effect_outside_steps(agent):
    for customer in ("ann", "bob"):
        if not send.done(customer):
            send(customer)
            world.effects.append(f"count {customer}")
            kill()


def cleanup_while_waiting(agent):
    try:
        if agent.ask("Deploy?", timeout_s=0):
            do("deploy")
    finally:
        do("cleanup")


def fallback_then_question(agent):
    try:
        flaky("bad")
    except ConnectionError:
        do("fallback")
    agent.ask("Fine?", timeout_s=0)


def child(agent):
    return new("model call")


def child_of_another_client(agent, folder):
    with tallystick.sync.connect(folder, timeout_s=60) as other:
        do(other.agent("child").run(child))
    kill()


ANN, BOB = ("ann", None), ("bob", None)
PROGRAMS = [
    (batch_then_raise, ["RuntimeError"], ["ok", "bad"], ""),
    (batch_then_exit, ["SystemExit"], ["ok", "bad"], ""),
    (fallback_then_sigterm, ["SystemExit"], ["fallback"], ""),
    (raise_without_from, ["RuntimeError"], ["alert", "bad"], "after the error"),
    (poll_questions, ["TimeoutError"], ["a", "b"], ""),
    (status_code, ["kill"], ["create"], ""),
    (fallback_then_step_fails, ["ConnectionError"], ["fallback", "bad"], ""),
    (fallback_then_step_times_out, ["TimeoutError"], ["fallback", "fetched"], ""),
    (fallback_fails_too, ["StatusError"], ["bad"], "after the error"),
    (fallback_then_question, ["TimeoutError"], ["fallback"], ""),
    (filter_first, ["kill"], ["batch1", ("ann", "batch1"), ("bob", "batch1")], ""),
    (flag, ["kill"], ["report1", ("archive", "report1"), ("boss", "report1")], ""),
    (call_after_send, ["kill"], [ANN, "V1", ("ann", "V1"), BOB, "V2", ("bob", "V2")], ""),
    (equal_questions, ["TimeoutError", "kill", "TimeoutError"], [ANN, BOB], ""),
    (tail_lost, ["kill"], [ANN, "close ticket"], ""),
    (filter_first_vouchers, [], ["V1", ("ann", "V1"), "V2", ("bob", "V2")], ""),
    # The guide tells people not to write these.
    (effect_outside_steps, ["kill"], [ANN, "count ann", "count ann", BOB, "count bob"], ""),
    (undo_then_raise, ["ConnectionError"], ["reserve", "release", "bad", "confirm"], "after the error"),
    (fallback_then_own_error, ["KeyError"], ["fallback", "bad"], ""),
    (cleanup_while_waiting, ["TimeoutError"], ["cleanup", "deploy"], ".do ran in a `finally`"),
]


@pytest.mark.parametrize(("program", "ends", "effects", "warning"), PROGRAMS, ids=[row[0].__name__ for row in PROGRAMS])
def test_program(agent, run_warnings, program, ends, effects, warning):
    assert play(agent, program) == [*ends, "ok"]
    assert world.effects == effects
    assert [warning in each for each in run_warnings()] == [True] * bool(warning)


def test_a_child_with_a_client_of_its_own_is_remembered(agent, folder):
    assert play(agent, child_of_another_client, folder) == ["kill", "ok"]
    assert world.effects == ["model call1"] * 2


@dataclass
class Report:
    customer: str
    lock: object = field(default_factory=threading.Lock)

    def make(self, agent):
        new("data")
        kill()


def test_the_run_of_another_object_is_not_continued(agent):
    with pytest.raises(KeyboardInterrupt):
        agent.run(Report("ann").make)
    world.execution = 2
    with pytest.raises(tallystick.Conflict, match=tallystick.Reason.RUN_CONFLICT):
        agent.run(Report("bob").make)
    agent.run(Report("ann").make)
    assert len(world.effects) == 1


def test_a_pause_is_granted_while_a_step_calls_steps_in_a_pool(agent, client):
    has_begun, is_asked = threading.Event(), threading.Event()

    @step
    def digest():
        has_begun.set()
        with agent.executor() as pool:
            while not is_asked.is_set():
                pool.submit(new, "page").result()
                if not agent._inner._fence.gate.is_open:
                    is_asked.set()
            pool.submit(do, "after the request").result()

    def work(agent):
        digest()
        do("last")

    running = threading.Thread(target=agent.run, args=(work,))
    running.start()
    try:
        assert has_begun.wait(60)
        with client.agent(agent.name).pause(wait_s=30):
            assert world.effects[-1] == "after the request"
    finally:
        is_asked.set()
        running.join()


TASKS = """
import tallystick

@tallystick.step
def fetch():
    return __name__

def main(agent):
    rows = fetch()
    if STOPS:
        raise STOPS
    return rows
"""


@pytest.fixture
def twins(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    for package in ("billing", "crm"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "chores.py").write_text(TASKS)
    importlib.invalidate_caches()
    yield lambda package: importlib.import_module(f"{package}.chores")
    for name in ("billing", "crm", "billing.chores", "crm.chores"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("end", [KeyboardInterrupt, ConnectionError])
def test_runs_of_two_files_with_one_name_stay_apart(agent, twins, end):
    for package in ("billing", "crm"):
        twins(package).STOPS = end
        with pytest.raises(end):
            agent.run(twins(package).main)
    for package in ("billing", "crm"):
        twins(package).STOPS, twins(package).__name__ = False, "not the kept result"
        assert agent.run(twins(package).main) == f"{package}.chores"


def test_steps_of_two_files_with_one_name_stay_apart(agent, twins):
    def both(agent):
        for package in ("crm", "billing") if world.execution == 2 else ("billing", "crm"):
            assert twins(package).fetch() == f"{package}.chores"
        kill()

    assert play(agent, both) == ["kill", "Conflict", "ok"]


SPAWNING = """
import multiprocessing, sys
import tallystick
from tallystick.runs.call_identity import identity as names

folder, agent, first = sys.argv[1:]
if __name__ != "__main__" and first == "as-released":
    names._SPAWNED_MAIN = ""  # 0.2.0 did not know this name.

@tallystick.step
def draft():
    print("drafted", flush=True)

def work(agent):
    draft()
    if STOPS:
        sys.exit(0)

def main(stops):
    global STOPS
    STOPS = stops
    with tallystick.sync.connect(folder, timeout_s=60) as client:
        client.agent(agent).run(work)

def spawn(stops):
    spawned = multiprocessing.get_context("spawn").Process(target=main, args=(stops,))
    spawned.start()
    spawned.join()

if __name__ == "__main__":
    spawn(stops=True)
    sys.argv[3] = "current"
    spawn(stops=False) if first == "as-released" else main(stops=False)
"""


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("first", ["current", "as-released"])
def test_the_run_of_a_spawned_process_is_continued(agent, folder, tmp_path, first):
    (tmp_path / "job.py").write_text(SPAWNING)
    command = [sys.executable, "job.py", folder, agent.name, first]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=True)
    assert done.stdout == "drafted\n"
    assert "continues its run of job.work" in done.stderr
