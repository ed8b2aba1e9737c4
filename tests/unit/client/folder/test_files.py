"""Which folders a store can have, and the addresses of their sockets."""

from __future__ import annotations

import os
import socket
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from tallystick._common.system import SOCKET_PATH_BYTES
from tallystick._connection.folder.files import (
    folder_from,
    is_store,
    prepare_folder,
    socket_path,
)
from tallystick.errors import Invalid, Reason
from tallystick_node.cli import main


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("./agents", "/app/agents"),
        (" ./agents/ ", "/app/agents"),
        ("../agents", "/agents"),
        ("/srv/agents", "/srv/agents"),
        ("~/agents", "/home/ann/agents"),
        (Path("agents"), "/app/agents"),
        (["./agents"], "/app/agents"),
        ([Path("agents")], "/app/agents"),
        ("agents", None),
        ("agents:7420", None),
        ("127.0.0.1:7420,127.0.0.1:7430", None),
        (["127.0.0.1:7420"], None),
        ("[::1]:7420", None),
    ],
)
def test_a_folder_is_told_from_addresses(given: object, expected: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.setattr(os, "getcwd", lambda: "/app")
    found = folder_from(given)
    assert (None if found is None else str(found)) == expected


def test_a_new_folder_is_the_users_alone(tmp_path: Path) -> None:
    folder = tmp_path / "new" / "agents"
    prepare_folder(folder)
    assert folder.stat().st_mode & 0o777 == 0o700
    assert is_store(folder)


@pytest.mark.slow
def test_git_adds_no_file_of_a_store_or_of_new_keys(tmp_path: Path) -> None:
    (tmp_path / "agent.py").touch()
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / "clients.lock").touch()
    for name in ("new", "old"):
        prepare_folder(tmp_path / name)
    for words in (["certs", "certs"], ["keys", "new", "keys"]):
        assert CliRunner().invoke(main, [*words[:-1], str(tmp_path / words[-1])]).exit_code == 0
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=tmp_path, text=True) == "?? agent.py\n"


def test_the_users_own_gitignore_stays(tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text("*.lock\n")
    prepare_folder(tmp_path)
    assert (tmp_path / ".gitignore").read_text() == "*.lock\n"


def test_a_folder_with_other_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    with pytest.raises(Invalid, match="contains data") as caught:
        prepare_folder(tmp_path)
    assert caught.value.reason is Reason.FOLDER_REFUSED
    (tmp_path / "data").rename(tmp_path / ".gitkeep")
    prepare_folder(tmp_path)
    (tmp_path / "notes").touch()
    prepare_folder(tmp_path)


def test_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "agents").touch()
    with pytest.raises(Invalid, match="is a file"):
        prepare_folder(tmp_path / "agents")
    with pytest.raises(Invalid, match="agents is a file"):
        prepare_folder(tmp_path / "agents" / "more")


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to give a folder to another user")
def test_the_folder_of_another_user_is_refused_to_root_too(tmp_path: Path) -> None:
    folder = tmp_path / "agents"
    prepare_folder(folder)
    os.chown(folder, 12345, 12345)
    with pytest.raises(Invalid, match="belongs to the user 12345"):
        prepare_folder(folder)


@pytest.mark.parametrize("length", [SOCKET_PATH_BYTES - len("/socket"), SOCKET_PATH_BYTES - len("/socket") + 1, 600])
def test_a_socket_of_any_path_can_be_bound(tmp_path: Path, length: int) -> None:
    folder = tmp_path
    while len(str(folder)) < length - 102:
        folder /= "x" * 100
    folder /= "y" * (length - len(str(folder)) - 1)
    folder.mkdir(parents=True)
    assert len(str(folder)) == length
    path = socket_path(folder)
    assert path == socket_path(folder)  # a second program finds the same
    with socket.socket(socket.AF_UNIX) as bound:
        bound.bind(path)
    assert (folder / "socket").exists()
