"""Modules that must not be imported at startup. Imports dominate the start time of a node and of its worker."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Final

import click
import pytest
from click.testing import CliRunner

import tallystick
from tallystick_node.cli import main

LATER: Final = "jsonschema_rs rich prometheus_client websockets"
"""With the first schema, the first table that is drawn, the HTTP port."""
NOT_IN_A_FOLDER: Final = (
    "tallystick._model.log tallystick_node.storage.encryption.node_keys tallystick_node.contexts.worker.main "
    "tallystick_node.contexts.worker.supervisor "
    "tallystick_node.contexts.services.registry tallystick_node.backups.create "
    "tallystick_node.storage.encryption.conversion tallystick_node.snapshots.download"
)


def _own_name(agent: tallystick.sync.SyncAgent) -> str:
    return agent.name


def _loaded(code: str, names: str) -> set[str]:
    """Which of these modules are loaded after this code, in a process of its own."""
    program = f"import sys\n{code}\nprint(*(name for name in {names!r}.split() if name in sys.modules))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    return set(done.stdout.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "names"),
    [
        ("import tallystick_node.cli.serve, tallystick_node.runtime.node", LATER),
        ("import tallystick_node.contexts.worker.__main__", f"{LATER} grpc click"),
        ("import tallystick_node.cli.status, tallystick_node.cli.agent", "pysyncobj pycrdt sqlite3 uvloop"),
        ("import tallystick_node.cli", f"{LATER} grpc asyncio pysyncobj pycrdt sqlite3 uvloop"),
        (
            "import tallystick_node.folder.process",
            f"{LATER} click pycrdt tallystick_node.folder.keys {NOT_IN_A_FOLDER}",
        ),
        ("from tallystick import connect, sync; sync.connect", "asyncio grpc google.protobuf"),
        ("import tallystick; tallystick.sync.connect('node-1:7420').agent('a')", "pycrdt cryptography"),
    ],
    ids=["node", "worker", "client's commands", "help", "folder's node", "before connecting", "blocking client"],
)
def test_no_start_loads_what_it_may_never_need(code: str, names: str) -> None:
    assert _loaded(code, names) == set()


@pytest.mark.slow
def test_the_node_of_a_folder_loads_contexts_with_the_first_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    imports = tmp_path / "imports"
    (tmp_path / "sitecustomize.py").write_text(
        f"import sys\nfile = open({str(imports)!r}, 'a', buffering=1)\n"
        "sys.addaudithook(lambda event, values: event == 'import' and print(values[0], file=file))"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    with tallystick.sync.connect(tmp_path / "agents", timeout_s=60) as client:
        assert client.agent("a").run(_own_name) == "a"
        assert not {*NOT_IN_A_FOLDER.split(), "cryptography.fernet"} & {*imports.read_text().split()}
        assert list(client.contexts()) == []
        assert "tallystick_node.contexts.services.registry" in imports.read_text().split()


def test_help_says_of_each_command_what_the_command_says() -> None:
    shown = CliRunner().invoke(main, ["--help"]).stdout
    context = click.Context(main)
    for name in main.list_commands(context):
        command = main.get_command(context, name)
        assert command is not None
        assert f"{name} {command.get_short_help_str(limit=200)}" in " ".join(shown.split())
