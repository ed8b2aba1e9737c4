"""Starts commands as forks of a process that has already loaded the node's program, which makes them start faster.

The test kit and `tallystick dev` run it as `python -m tallystick_node.cli.fork_server`. Its standard input is a Unix
socket. When the other end is closed, it kills the processes that it started, and exits.

    request   a line of JSON, see `Request`. With it come two file descriptors: the command's output, and a pipe for
              its events
    answer    the process id, as a line; before the first request: 0, when the program is loaded
    events    a line for each change that the kernel reports: the wait status, as a number

It must have only one thread, since only the forking thread exists in the child. So it starts neither gRPC nor an event
loop before a fork.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import select
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct

from tallystick_node.cli import main as run

_REQUEST_BYTES: Final = 1 << 20
_LOOK_EVERY_S: Final = 1.0
"""How often to check that the parent is alive, in seconds: other processes may hold the socket's other end too."""


class Request(Struct, frozen=True):
    """A command to start.

    `changed` and `removed` are the differences between its environment variables and those of the server. If
    `needs_new_program` is set, the fork executes the program again, since some variables are read only at the start.
    """

    arguments: Sequence[str]
    changed: Mapping[str, str]
    removed: Sequence[str]
    needs_new_program: bool
    folder: str
    output_fd: int
    events_fd: int


def main() -> None:
    """Run the server; in each fork, run the requested command."""
    with contextlib.suppress(ImportError):  # the command itself reports missing packages
        import uvloop  # noqa: F401

        import tallystick_node.cli.serve
        import tallystick_node.runtime.node  # noqa: F401
    gc.freeze()  # keeps memory pages shared, since garbage collection does not write to them
    request = _Server(socket.socket(fileno=0)).run()
    if request is not None:
        _become(request)


class _Server:
    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._events: dict[int, int] = {}
        """Pipe for the events of each process, by process id."""
        self._wake, self._waker = os.pipe()

    def run(self) -> Request | None:
        """Fork for each request. Return the request in the fork, and None in the server when its parent is gone."""
        os.set_blocking(self._waker, False)
        signal.set_wakeup_fd(self._waker)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        parent_pid = os.getppid()
        self._requests.sendall(b"0\n")
        while os.getppid() == parent_pid:
            ready, _, _ = select.select((self._requests.fileno(), self._wake), (), (), _LOOK_EVERY_S)
            if self._wake in ready:
                os.read(self._wake, select.PIPE_BUF)
            self._report()
            if self._requests.fileno() in ready:
                request = self._receive()
                if request is None:
                    break
                if self._fork(request) == 0:
                    return request
        for pid in self._events:
            os.kill(pid, signal.SIGKILL)
        return None

    def _receive(self) -> Request | None:
        data, fds, _, _ = socket.recv_fds(self._requests, _REQUEST_BYTES, 2)
        while data and not data.endswith(b"\n"):
            data += self._requests.recv(_REQUEST_BYTES)
        return Request(**json.loads(data), output_fd=fds[0], events_fd=fds[1]) if data else None

    def _fork(self, request: Request) -> int:
        pid = os.fork()
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            self._requests.detach()  # file descriptor 0 becomes the command's standard input
            for fd in (self._wake, self._waker, request.events_fd, *self._events.values()):
                os.close(fd)
            return 0
        os.close(request.output_fd)
        self._events[pid] = request.events_fd
        self._requests.sendall(b"%d\n" % pid)
        return pid

    def _report(self) -> None:
        while self._events:
            pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED)
            if pid == 0:
                return
            with contextlib.suppress(BrokenPipeError):  # the reader of the events is closed
                os.write(self._events[pid], b"%d\n" % status)
            if os.WIFEXITED(status) or os.WIFSIGNALED(status):
                os.close(self._events.pop(pid))


def _become(request: Request) -> None:
    """Run the command in this process, which is a fork."""
    os.setsid()
    nothing = os.open(os.devnull, os.O_RDONLY)
    for fd, number in ((nothing, 0), (request.output_fd, 1), (request.output_fd, 2)):
        os.dup2(fd, number)
    os.close(nothing)
    os.close(request.output_fd)
    os.chdir(request.folder)
    arguments = [*request.arguments, f"--exit-with-parent={os.getppid()}"]
    for name in request.removed:
        os.environ.pop(name, None)
    os.environ.update(request.changed)
    if request.needs_new_program:
        os.execv(sys.executable, [sys.executable, "-m", "tallystick_node.cli", *arguments])  # noqa: S606 - ours
    sys.argv[1:] = arguments
    run(prog_name="tallystick")


if __name__ == "__main__":
    main()
