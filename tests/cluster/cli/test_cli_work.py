"""`tallystick work` as a real process with real signals, on a store in a folder."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
from click.testing import CliRunner

import tallystick.sync
from tallystick_node.cli import main
from tests.wait import WITHIN_S, until_sync

FLOWS = """
import asyncio, os, pathlib, time
import tallystick

def mark(name):
    with open("marks", "a") as file:
        print(name, file=file)

@tallystick.step
async def slow(name):
    mark(name)
    while not pathlib.Path("go").exists():
        await asyncio.sleep(0.01)
    return os.getpid()

@tallystick.step
def slow_plain(name):
    mark(name)
    while not pathlib.Path("go").exists():
        time.sleep(0.01)
    return os.getpid()

@tallystick.workflow
async def awaited(agent):
    first = await slow("async")
    while await slow("") == first:  # Only another process gets past this.
        pass
    return "a"

@tallystick.workflow
def plain(agent):
    first = slow_plain("plain")
    while slow_plain("") == first:
        pass
    return "p"

@tallystick.workflow
async def stuck(agent):
    mark("stuck")
    while True:
        time.sleep(0.01)  # It blocks the event loop.
"""


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "flows.py").write_text(FLOWS)
    (tmp_path / "marks").touch()
    return tmp_path


@contextmanager
def working(folder, *args, store="./agents"):
    command = [sys.executable, "-P", "-m", "tallystick_node.cli", "work", *args, "-e", store, "--json"]
    env = {name: value for name, value in os.environ.items() if name != "TALLYSTICK_NAMESPACE"}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=folder, env=env, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def marks(folder):
    return sorted((folder / "marks").read_text().split())


def test_a_signal_lets_the_steps_finish_and_another_worker_continues(folder):
    with working(folder, "flows", "--prefix", "mine/") as first:
        assert [json.loads(first.stdout.readline())["workflows"] for _ in range(2)] == [["plain"], ["awaited", "stuck"]]
        with tallystick.sync.connect(folder / "agents") as client:
            other = client.agent("other").start("awaited")
            runs = [client.agent(f"mine/{name}").start(name) for name in ("awaited", "plain")]
            until_sync(lambda: marks(folder) == ["async", "plain"])
            first.terminate()
            assert "Finishing the steps" in first.stderr.readline()
            (folder / "go").touch()
            assert first.wait(WITHIN_S) == 0
            assert other.info().started is None
            other.cancel()

            with working(folder, "flows.py") as second:
                assert [run.result(timeout_s=WITHIN_S) for run in runs] == ["a", "p"]
                assert marks(folder) == ["async", "plain"]
                assert [run.info().recoveries for run in runs] == [0, 0]

                client.agent("mine/stuck").start("stuck")
                until_sync(lambda: "stuck" in marks(folder))
                second.send_signal(signal.SIGINT)
                second.terminate()
                assert second.wait(WITHIN_S) in (128 + signal.SIGINT, 128 + signal.SIGTERM)


THREADED = """
import asyncio, tallystick, flows

@tallystick.workflow
async def threaded(agent):
    await asyncio.to_thread(flows.slow_plain, "thread")
"""


def test_a_step_that_is_stuck_on_a_thread_does_not_keep_the_worker_after_its_grace(folder):
    (folder / "threaded.py").write_text(THREADED)
    with tallystick.sync.connect(folder / "agents") as client, working(folder, "threaded", "--grace", "0") as worker:
        run = client.agent("a").start("threaded")
        until_sync(lambda: marks(folder) == ["thread"])
        worker.terminate()
        assert (worker.wait(WITHIN_S), run.status()) == (0, "queued")
        assert "ends without waiting" in worker.stderr.read()


def test_a_worker_can_store_previews_of_arguments(folder):
    (folder / "go").touch()
    with tallystick.sync.connect(folder / "agents") as client, working(folder, "flows", "--previews"):
        agent = client.agent("a")
        agent.start("awaited")
        until_sync(lambda: any("async" in step.preview for step in agent.steps.list(results=True)))


def test_a_restored_store_holds_its_runs_until_they_are_resumed(folder):
    def says(*args):
        result = CliRunner().invoke(main, [str(each) for each in args])
        assert result.exit_code == 0, result.output
        return result.stdout

    old, new, backup = folder / "agents", folder / "restored", folder / "backup"
    with tallystick.sync.connect(old) as client:
        client.agent("ann").append(tallystick.ops.set("/n", 1))
        says("backup", folder / "without-runs", "-e", old)
        client.agent("ann").start("plain", id="r")
        says("backup", backup, "-e", old)
    assert "run resume" not in says("restore", folder / "without-runs", "--store", folder / "plain")
    assert f"`tallystick run resume -e {new}`" in says("restore", backup, "--store", new)
    with tallystick.sync.connect(new) as client:
        assert "the store was restored" in client.agent("ann").get_run("r").info().detail
        assert says("run", "resume", "-e", new) == "Runs and schedules start again.\n"
        assert "restored" not in says("run", "show", "ann", "r", "-e", new)


@pytest.mark.long
def test_reload_runs_the_new_code_and_outlasts_a_syntax_error(tmp_path):
    helper = tmp_path / "helper.py"
    helper.write_text("VERSION = 1")
    (tmp_path / "flows.py").write_text(
        "import helper, tallystick\n@tallystick.workflow\ndef version(agent):\n    return helper.VERSION"
    )
    with working(tmp_path, "flows", "--reload") as worker, tallystick.sync.connect(tmp_path / "agents") as client:
        assert client.agent("a").start("version").result(timeout_s=WITHIN_S) == 1
        helper.write_text("VERSION = (")
        assert any("waits for a change" in line for line in worker.stderr)
        helper.write_text("VERSION = 2")
        assert client.agent("a").start("version").result(timeout_s=WITHIN_S) == 2
        worker.terminate()
        assert worker.wait(WITHIN_S) == 0
