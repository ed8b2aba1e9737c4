"""Runs one node as a child process.

- The node ends with this process, even if it is paused: `tallystick._common.forking` starts it.
- Its log file contains all its runs.
- It does not inherit `TALLYSTICK_*` environment variables, only those of its plan and its machine.
- The node's code is not imported here.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tallystick._common.forking import ForkedProcess, start_forked
from tallystick.testing.node_machine import NodeMachine

_TAIL_BYTES: Final = 4000
_STOP_S: Final = 15.0


class LocalClusterError(RuntimeError):
    """The nodes can't be run, or one exited. The text has the reason and the end of the node's log."""


@dataclass(frozen=True, slots=True)
class NodePlan:
    """Command line and additional environment variables of a node.

    Addresses are `host:port`, where the process listens.
    """

    node_id: str
    cluster_id: str
    data_folder: Path
    log_file: Path
    client_address: str
    peer_address: str
    members: tuple[str, ...]
    flags: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)

    def command(self) -> list[str]:
        """Return the full command line, for programs that start the node themselves."""
        return [sys.executable, "-m", "tallystick_node.cli", *self.arguments()]

    def arguments(self) -> list[str]:
        """Return the arguments of `tallystick`."""
        return [
            "serve",
            f"--node-id={self.node_id}", f"--cluster-id={self.cluster_id}", f"--data-folder={self.data_folder}",
            f"--client-address={self.client_address}", f"--peer-address={self.peer_address}",
            *(f"--member={member}" for member in self.members), *self.flags,
        ]  # fmt: skip


class NodeProcess:
    """A node of a local cluster, running or not.

    Attributes:
        machine: faults of its clock and disk; None: the node runs exactly as in production.
    """

    def __init__(self, plan: NodePlan) -> None:
        self.plan = plan
        self.machine: NodeMachine | None = None
        self._process: ForkedProcess | None = None

    @property
    def node_id(self) -> str:
        """Name of the node."""
        return self.plan.node_id

    @property
    def is_running(self) -> bool:
        """Whether the process is alive, even if it is paused."""
        return self._process is not None and self._process.poll() is None

    @property
    def is_paused(self) -> bool:
        """Whether the process is alive and paused."""
        return self.is_running and self._started().is_stopped

    @property
    def pid(self) -> int:
        """Id of the current or last process."""
        return self._started().pid

    @property
    def exit_code(self) -> int | None:
        """Exit code of the last run, -9 after SIGKILL; None while it runs."""
        return self._started().poll()

    def start(self, extra_flags: Sequence[str] = ()) -> None:
        """Start the process. The node may not answer yet when this returns.

        Raises:
            LocalClusterError: it is already running.
        """
        if self.is_running:
            raise LocalClusterError(f"node {self.node_id} is already running")
        self.plan.data_folder.parent.mkdir(parents=True, exist_ok=True)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")}
        if self.machine is not None:
            environment.update(self.machine.prepare())
        with self.plan.log_file.open("ab") as log:
            self._process = start_forked(
                [*self.plan.arguments(), *extra_flags], {**environment, **self.plan.environment}, log.fileno()
            )

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process, if there is one."""
        if self._process is not None:
            self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the process (SIGKILL), and wait until it has exited."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(_STOP_S)

    def pause(self) -> None:
        """Pause the process (SIGSTOP). It takes effect a moment later."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process (SIGCONT)."""
        self.signal(signal.SIGCONT)

    async def wait_exit(self, within_s: float = _STOP_S) -> int:
        """Wait until the process exits by itself, and return its exit code.

        Raises:
            subprocess.TimeoutExpired: it did not exit in time.
        """
        return await asyncio.to_thread(self._started().wait, within_s)

    async def stop(self, within_s: float = _STOP_S) -> int:
        """Stop the process (SIGTERM), and return its exit code.

        Raises:
            subprocess.TimeoutExpired: it did not exit in time.
        """
        self.signal(signal.SIGTERM)
        return await self.wait_exit(within_s)

    def log_text(self) -> str:
        """Return the log of all runs."""
        return self.plan.log_file.read_text(errors="replace") if self.plan.log_file.exists() else ""

    def log_tail(self) -> str:
        """Return the end of the log."""
        return self.log_text()[-_TAIL_BYTES:]

    def _started(self) -> ForkedProcess:
        if self._process is None:
            raise LocalClusterError(f"node {self.node_id} was never started")
        return self._process


def stored_cluster_id(data_folders: Iterable[Path]) -> str | None:
    """Return the cluster id in these data folders, or None if they are empty."""
    for folder in data_folders:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):  # the node itself reports damaged files
            return str(json.loads((folder / "identity.json").read_bytes())["cluster_id"])
    return None
