"""Stores in folders, used by real programs. No node outlives its test."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tallystick._connection.folder.files import ALIVE_NAME, LOG_NAME, NODE_NAME
from tallystick._connection.folder.lock_file import LockFile

PROGRAM_S: Final = 90.0
END_S: Final = 30.0
_POLL_S: Final = 0.01


class Store:
    """A folder and the programs that use it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._programs: list[subprocess.Popen[str]] = []

    def start(
        self, program: str, *arguments: str, cwd: Path | None = None, environment: Mapping[str, str] | None = None
    ) -> subprocess.Popen[str]:
        """Starts a Python program whose first argument is the folder."""
        started = subprocess.Popen(
            [sys.executable, "-c", program, str(self.folder), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            cwd=cwd,
            env={**os.environ, **(environment or {})},
        )
        self._programs.append(started)
        return started

    def run(self, program: str, *arguments: str, cwd: Path | None = None) -> str:
        """Runs a program to its end; what it printed."""
        started = self.start(program, *arguments, cwd=cwd)
        out, errors = started.communicate(timeout=PROGRAM_S)
        assert started.returncode == 0, f"{errors}\n{self.log()}"
        return out.strip()

    def node_pid(self) -> int:
        """The process id of the node, which has to run."""
        return int((self.folder / ALIVE_NAME).read_text().split()[1])

    def kill_node(self) -> bool:
        """Kills the node, if one runs; whether it did."""
        try:
            os.kill(self.node_pid(), signal.SIGKILL)
        except FileNotFoundError, ProcessLookupError, IndexError:
            return False
        return True

    def wait_ended(self) -> None:
        """Waits until no node has the folder."""
        if not (self.folder / NODE_NAME).exists():
            return
        lock, end_s = LockFile(self.folder / NODE_NAME), time.monotonic() + END_S
        try:
            while not lock.try_lock(fcntl.LOCK_EX):
                assert time.monotonic() < end_s, f"the node does not end:\n{self.log()}"
                time.sleep(_POLL_S)
        finally:
            lock.close()

    def log(self) -> str:
        """The log of the nodes."""
        path = self.folder / LOG_NAME
        return path.read_text(errors="replace") if path.exists() else ""

    def close(self) -> None:
        """Ends the programs, and waits for the node."""
        for program in self._programs:
            program.kill()
            program.communicate()
        self.wait_ended()
