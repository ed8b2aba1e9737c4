"""How the node of a folder is started."""

from __future__ import annotations

import os
import sys
import time
from multiprocessing import spawn
from pathlib import Path

import pytest

from tallystick._connection.folder.node_process import NodeStart, _environment
from tallystick.errors import Reason, Unavailable


def test_a_node_gets_no_settings_and_no_relative_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TALLYSTICK_DATA_FOLDER", "/elsewhere")
    monkeypatch.setenv("PYTHONPATH", f"lib{os.pathsep}/srv")
    environment = _environment()
    assert not any(name.startswith("TALLYSTICK_") for name in environment)
    assert environment["PYTHONPATH"] == f"{tmp_path}/lib{os.pathsep}/srv"


def test_a_program_that_is_no_plain_python_does_not_start_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(Unavailable, match="set_executable") as caught:
        NodeStart(tmp_path)
    assert caught.value.reason is Reason.NODE_NOT_STARTED
    monkeypatch.setattr(spawn, "get_executable", lambda: b"/missing/python")
    with pytest.raises(Unavailable, match="/missing/python cannot be started: No such file"):
        NodeStart(tmp_path)


def test_a_node_that_cannot_be_loaded_says_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tallystick._connection.folder.node_process.MODULE", "tallystick_node.missing")
    node, end_s = NodeStart(tmp_path), time.monotonic() + 60
    while (failure := node.failure()) is None:
        assert time.monotonic() < end_s
        time.sleep(0.01)
    node.close()
    assert failure.reason is Reason.NODE_NOT_STARTED
    assert "could not start" in failure.message
    assert "No module named tallystick_node.missing" in failure.message
