"""Stores in folders on the command line: read, back up, restore, and make a cluster of them."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tallystick
from tallystick import ops
from tests.cluster.cli.test_cli_dev import dev, free_port
from tests.cluster.harness.folder import PROGRAM_S, Store


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """A store with an agent and a context."""
    made = Store(tmp_path / "agents")
    with tallystick.sync.connect(made.folder, timeout_s=60) as client:
        client.agent("planner").append(ops.set("/plan", "look"))
        with client.context("board") as board:
            board.counter("edits").add(1)
            board.flush()
    yield made
    made.close()


def command(*words: object) -> tuple[int, str, str]:
    """Runs `tallystick`: its exit code, output and errors."""
    done = subprocess.run(
        [sys.executable, "-m", "tallystick_node.cli", *map(str, words)],
        capture_output=True,
        text=True,
        timeout=PROGRAM_S,
        check=False,
    )
    return done.returncode, done.stdout, done.stderr


def test_commands_use_a_store_but_never_make_one(store: Store, tmp_path: Path) -> None:
    code, _, errors = command("agent", "list", "-e", tmp_path / "agent")
    assert (code, errors.splitlines()[0]) == (1, f"tallystick: there is no store in {tmp_path / 'agent'}")
    assert not (tmp_path / "agent").exists()
    code, out, errors = command("status", "-e", store.folder, "--json")  # starts the node, and waits for it
    assert code == 0, errors
    assert [status["endpoint"] for status in json.loads(out)] == [str(store.folder)]


@pytest.mark.long
def test_a_store_is_backed_up_and_restored_into_another(store: Store, tmp_path: Path) -> None:
    backup, restored = tmp_path / "agents.tar", Store(tmp_path / "restored")
    assert command("backup", backup, "-e", store.folder)[0] == 0
    assert backup.stat().st_mode & 0o777 == 0o600
    assert command("restore", backup, "--store", restored.folder)[0] == 0
    with tallystick.sync.connect(restored.folder, timeout_s=60) as client:
        agent = client.agent("planner")
        agent.append(ops.set("/plan", "leap"))
        assert agent.read(seq=1).state == {"plan": "look"}
        with client.context("board") as board:
            assert board.counter("edits").value == 1
        code, _, errors = command("restore", restored.folder, "--store", tmp_path / "again")
        assert (code, errors.splitlines()[0]) == (3, f"tallystick: programs use {restored.folder}")
    code, _, errors = command("restore", backup, "--store", restored.folder)
    assert code == 1
    assert "is not empty" in errors
    restored.close()
    code, out, errors = command("verify", "folder", restored.folder)
    assert code == 0, errors
    assert "valid" in out


@pytest.mark.long
async def test_one_command_makes_a_cluster_of_a_store(store: Store, tmp_path: Path) -> None:
    data, port = tmp_path / "cluster", free_port(3)
    async with dev(data, port, "--restore", str(store.folder)) as running:
        await running.ready()
        async with tallystick.connect(running.endpoints) as client:
            agent = client.agent("planner")
            assert (await agent.read()).state == {"plan": "look"}
            await agent.append(ops.set("/plan", "leap"))
            assert len((await client.status()).members) == 3
            async with client.context("board") as board:
                assert board.counter("edits").value == 1
    code, _, errors = command("dev", "--data", data, "--port", port, "--restore", store.folder)
    assert (code, errors.splitlines()[0]) == (1, f"tallystick: {data} has the data of a cluster already")


UNTIL_STOPPED = """
import sys, time, tallystick

@tallystick.step
def count(state):
    if not state.get("stop"):
        state["n"] = state.get("n", 0) + 1
        time.sleep(0.02)
    return state.get("stop")

def work(agent):
    count()
    print("running", flush=True)
    while not count():
        pass
    print(agent.get_state()["n"])

with tallystick.sync.connect(sys.argv[1], timeout_s=60) as client:
    client.agent("planner").run(work)
"""


@pytest.mark.long
def test_an_agent_pauses_while_its_state_is_in_an_editor(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    editor, shown = tmp_path / "editor", tmp_path / "shown.json"
    editor.write_text(f"""#!/bin/sh\ncp "$1" {shown}; sleep 1; sed -i 's/"plan"/"stop"/' "$1"\n""")
    editor.chmod(0o700)
    monkeypatch.setenv("VISUAL", str(editor))
    program = store.start(UNTIL_STOPPED)
    assert program.stdout is not None and program.stdout.readline() == "running\n"
    code, _, errors = command("agent", "edit", "planner", "-e", store.folder)
    assert code == 0, errors
    out, errors = program.communicate(timeout=PROGRAM_S)
    assert int(out) == json.loads(shown.read_text())["n"]
    assert "agent planner is paused by process" in errors
    with tallystick.sync.connect(store.folder, timeout_s=60) as client, client.agent("planner").pause():
        code, _, errors = command("agent", "edit", "planner", "--wait", 0, "-e", store.folder)
    assert code != 0 and "is already paused" in errors and "--force" in errors
