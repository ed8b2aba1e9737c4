"""Start nodes as forks of a process that has loaded their program, which takes a tenth of the time.

The test kit and `tallystick dev` start their nodes in this way. The fork server (`python -m
tallystick_node.cli.fork_server`) starts with the first node, and serves all clusters of this process until this process
ends. If this process is killed, the fork server kills all nodes, frozen or not, and exits.

The functions may be called from any thread. None waits for a node, but the first start waits until the program is
loaded.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Final

from tallystick._common.system import CAN_FORK

_READ_AT_START: Final = ("LD_", "DYLD_", "MALLOC_", "PYTHON", "LANG", "LC_", "TZ", "GRPC_VERBOSITY", "GRPC_TRACE")
"""Prefixes of environment variables that take effect only when a program starts.

If one of them differs, the node is not just forked, but executes the program again.
"""
_POLL_S: Final = 0.005
_END_S: Final = 5.0
_EVENTS_BYTES: Final = 1 << 16  # capacity of a pipe


class ForkedProcess:
    """A process started by the fork server, with the interface of `subprocess.Popen`.

    Attributes:
        pid: the process id.
        is_stopped: whether the process was frozen (SIGSTOP) at the last call of `poll`.
        returncode: the same as of `Popen`, at the last call of `poll`.
    """

    def __init__(self, pid: int, events_fd: int) -> None:
        self.pid: Final = pid
        self.is_stopped = False
        self.returncode: int | None = None
        self._events_fd = events_fd
        self._lock = threading.Lock()

    def fileno(self) -> int:
        """Return a descriptor that is readable when `poll` may return something new. `poll` closes it at the end."""
        return self._events_fd

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        with self._lock:
            if self.returncode is None:
                with contextlib.suppress(BlockingIOError):
                    self._take(os.read(self._events_fd, _EVENTS_BYTES))
        return self.returncode

    def _take(self, events: bytes) -> None:
        for status in map(int, events.split()):
            self.is_stopped = os.WIFSTOPPED(status)
            if os.WIFEXITED(status) or os.WIFSIGNALED(status):
                self.returncode = os.waitstatus_to_exitcode(status)
        if not events:  # the fork server has ended, and killed its forks
            self.returncode = -signal.SIGKILL
        if self.returncode is not None:
            os.close(self._events_fd)

    def wait(self, timeout: float) -> int:
        """Wait for the process to end, and return its exit code.

        Raises:
            subprocess.TimeoutExpired: it has not ended within `timeout` seconds.
        """
        deadline_s = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() >= deadline_s:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(_POLL_S)
        return code

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal if the process is running."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


class _Server:
    """The fork server of this process."""

    def __init__(self) -> None:
        self._environment = dict(os.environ)
        self._owner_pid = os.getpid()
        self._requests, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tallystick_node.cli.fork_server"],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
        atexit.register(self.close)
        if not self._requests.recv(_EVENTS_BYTES):
            raise OSError(f"cannot load the program of the nodes: exit code {self._process.wait()}")

    @property
    def is_usable(self) -> bool:
        """Whether the server is running and belongs to this process. A fork of this process needs its own."""
        return self._owner_pid == os.getpid() and self._process.poll() is None

    def start(self, arguments: Sequence[str], environment: Mapping[str, str], output_fd: int) -> ForkedProcess:
        changed = {name: value for name, value in environment.items() if self._environment.get(name) != value}
        removed = [name for name in self._environment if name not in environment]
        request = {
            "arguments": list(arguments),
            "changed": changed,
            "removed": removed,
            "needs_new_program": not CAN_FORK or any(name.startswith(_READ_AT_START) for name in (*changed, *removed)),
            "folder": os.getcwd(),  # noqa: PTH109 - as text
        }
        events_fd, theirs = os.pipe()
        try:
            os.set_blocking(events_fd, False)
            socket.send_fds(self._requests, [json.dumps(request).encode() + b"\n"], [output_fd, theirs])
            answer = self._requests.recv(_EVENTS_BYTES)
        except BaseException:
            os.close(events_fd)
            raise
        finally:
            os.close(theirs)
        if not answer:
            os.close(events_fd)
            raise OSError("the process that starts the nodes has exited")
        return ForkedProcess(int(answer), events_fd)

    def close(self) -> None:
        """End the server and all processes that it started."""
        self._requests.close()
        if self._owner_pid == os.getpid():
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_END_S)


_lock: Final = threading.Lock()
_servers: Final[list[_Server]] = []
"""The last one is in use."""


def start_forked(arguments: Sequence[str], environment: Mapping[str, str], output_fd: int) -> ForkedProcess:
    """Start `tallystick serve`.

    Args:
        arguments: "serve" and its flags.
        environment: all variables, as for `subprocess.Popen`.
        output_fd: descriptor for the output.

    Raises:
        OSError: the program cannot be loaded.
    """
    with _lock:
        return _server().start(arguments, environment, output_fd)


def prepare() -> None:
    """Load the program, so that the first start does not have to wait for it.

    Raises:
        OSError: the program cannot be loaded; the reason is on standard error.
    """
    with _lock:
        _server()


def _server() -> _Server:
    if not _servers or not _servers[-1].is_usable:
        _servers.append(_Server())
    return _servers[-1]
