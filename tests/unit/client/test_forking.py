"""The fork server that preloads the node's modules and starts the nodes of a local cluster."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tallystick._common.forking import ForkedProcess, start_forked
from tallystick.testing.ports import FreeAddresses
from tests.wait import until_sync

WITHIN_S = 30.0
_ADDRESSES = FreeAddresses()


def _start(log: Path, *arguments: str, **environment: str) -> ForkedProcess:
    with log.open("wb") as output:
        return start_forked(arguments, {**os.environ, **environment}, output.fileno())


def _serve(folder: Path, **environment: str) -> ForkedProcess:
    """A node that says that it has started."""
    log = folder / "log"
    flags = ("--node-id=a", f"--data-folder={folder / 'a'}", "--no-contexts")
    addresses = (f"--client-address={next(_ADDRESSES)}", f"--peer-address={next(_ADDRESSES)}")
    process = _start(log, "serve", *flags, *addresses, **environment)
    until_sync(lambda: "node started" in log.read_text() or process.poll() is not None)
    assert process.poll() is None, log.read_text()
    return process


def _is_stopped(process: ForkedProcess) -> bool:
    process.poll()
    return process.is_stopped


def test_a_fork_is_a_run_of_the_command(tmp_path: Path) -> None:
    process = _start(tmp_path / "log", "serve", "--no-such-flag")
    assert (process.wait(WITHIN_S), process.returncode) == (2, 2)
    assert "--no-such-flag" in (tmp_path / "log").read_text()


@pytest.mark.slow
def test_it_is_stopped_frozen_and_killed(tmp_path: Path) -> None:
    process = _serve(tmp_path)
    process.send_signal(signal.SIGSTOP)
    until_sync(lambda: _is_stopped(process))
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(0.05)
    process.send_signal(signal.SIGCONT)
    until_sync(lambda: not _is_stopped(process))
    process.send_signal(signal.SIGTERM)
    assert process.wait(WITHIN_S) == 0
    again = _serve(tmp_path)
    again.kill()
    assert again.wait(WITHIN_S) == -signal.SIGKILL
    again.kill()  # nobody else has its number by now


@pytest.mark.slow
@pytest.mark.parametrize("name", ["TALLYSTICK_LOG_FORMAT", "PYTHONVERBOSE"])
def test_its_environment_is_the_one_given(tmp_path: Path, name: str) -> None:
    """One variable that is read when it is wanted, and one that Python reads when it starts."""
    value, says = {"TALLYSTICK_LOG_FORMAT": ("text", "INFO"), "PYTHONVERBOSE": ("1", "import 'site'")}[name]
    process = _serve(tmp_path, **{name: value})
    environment = Path(f"/proc/{process.pid}/environ")
    assert name == "TALLYSTICK_LOG_FORMAT" or f"{name}={value}" in environment.read_text()
    process.kill()
    process.wait(WITHIN_S)
    assert says.lower() in (tmp_path / "log").read_text().lower()


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("forks", [0, 1])
def test_nothing_is_left_of_a_process_that_is_killed(tmp_path: Path, forks: int) -> None:
    """Also where a fork of it goes on, which has all that was open in it."""
    program = f"""
import os, sys
from tallystick._common.forking import start_forked
node = start_forked(sys.argv[1:], os.environ, 2)
if not {forks} or os.fork():
    print(node.pid, flush=True)
sys.stdin.read()
"""
    flags = ("--node-id=a", f"--data-folder={tmp_path / 'a'}", "--client-address=127.0.0.1:9471", "--no-contexts")
    starter = subprocess.Popen(
        [sys.executable, "-c", program, "serve", *flags],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    assert starter.stdin is not None and starter.stdout is not None
    pid = int(starter.stdout.readline())
    try:
        psutil.Process(pid).suspend()
        starter.kill()
        starter.wait(WITHIN_S)
        until_sync(lambda: not Path(f"/proc/{pid}").exists())
    finally:
        starter.stdin.close()  # its fork ends
        starter.stdout.close()
