"""The process of a folder's node, before it serves."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tallystick._connection.folder.files import prepare_folder
from tallystick.errors import Unavailable
from tallystick_node.folder.process import LogFile, run
from tallystick_node.folder.sign_of_life import SignOfLife

FILL_LOG = """
import os, pathlib, sys
from tallystick._connection.folder.limits import LOG_BYTES
from tallystick_node.folder.process import LogFile

log = LogFile(pathlib.Path(sys.argv[1]))
log.open()
for size in (LOG_BYTES, 1, 1):
    os.write(2, b"x" * size)
    log.limit()
"""


def test_of_two_machines_that_start_at_once_one_refuses_the_folder(tmp_path: Path) -> None:
    prepare_folder(tmp_path)
    first, second = SignOfLife(tmp_path, "mac"), SignOfLife(tmp_path, "container")
    first.claim()
    os.truncate(tmp_path / "node.alive", 0)  # the second looked before the first wrote
    second.claim()
    with pytest.raises(Unavailable, match="in use on another machine"):
        run(tmp_path, first, LogFile(tmp_path))
    assert not (tmp_path / "data").exists()


def test_a_disk_without_sockets_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tallystick_node.folder.process.socket_path", lambda *_: "/proc/socket")
    with pytest.raises(Unavailable, match="no Unix socket can be created"):
        run(tmp_path, SignOfLife(tmp_path), LogFile(tmp_path))


@pytest.mark.slow
def test_the_log_is_limited(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", FILL_LOG, str(tmp_path)], check=True)
    sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir()}
    assert sizes == {"node.log": 1, "node.log.old": (1 << 20) + 1}
