"""A process with an open saver, as a scenario sees it. No call waits longer than its timeout."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import time
from collections.abc import Callable
from typing import Any, Final

from tallystick.testing.savers import worker
from tallystick.testing.savers.results import Failed
from tallystick.testing.savers.worker import Read, Run, Seen

_START_S: Final = 60.0
"""Added to the timeout for the start of a process, which imports LangGraph."""
_CLOSE_S: Final = 10.0


class Program:
    """Starts a process that opens the saver. It has one request at a time; the first is its start.

    Attributes:
        nodes: the nodes that began in the last request.
        error: the error with which the last request ended, or None.
    """

    def __init__(self, open_saver: Callable[[], object], timeout_s: float) -> None:
        self.nodes: list[str] = []
        self.error: str | None = None
        self._timeout_s = timeout_s
        self._is_busy = True
        self._value: Any = None
        context = _context()
        self._pipe, far_end = context.Pipe()
        self._process = context.Process(target=worker.serve, args=(open_saver, far_end, dict(os.environ)))
        with far_end:
            try:
                self._process.start()
            except BaseException:
                self._pipe.close()
                raise

    def wait_until_open(self) -> None:
        """Wait until the saver is open."""
        self.finish("opening the saver", within_s=self._timeout_s + _START_S)

    def begin(self, request: Run | Read | str) -> None:
        """Send a request, without waiting."""
        self.nodes, self.error, self._is_busy = [], None, True
        self._send(request)

    def hold(self, request: Run) -> None:
        """Begin a run, and wait until it is in the node `hold_at`."""
        self.begin(request)
        self._receive(self._timeout_s, until_node=request.hold_at)
        if request.hold_at not in self.nodes:
            self.finish("a run", within_s=0)
            raise Failed(f"a run ended without its node {request.hold_at!r}")

    def release(self) -> None:
        """Let the held node continue."""
        self._send(worker.RELEASE)

    def has_ended(self, within_s: float | None = None) -> bool:
        """Wait for the end of the request, with or without an error. None: for the timeout."""
        self._receive(self._timeout_s if within_s is None else within_s)
        return not self._is_busy

    def finish(self, action: str, *, within_s: float | None = None) -> None:
        """Wait for the end of the request. Raises `Failed`, which names the action, unless it succeeds."""
        if not self.has_ended(within_s):
            raise Failed(f"{action} did not end within {within_s or self._timeout_s:g} s")
        if self.error is not None:
            raise Failed(f"{action} raised {self.error}")

    def run(self, request: Run, action: str = "a run") -> None:
        """Run the graph to its end, or to its question."""
        self.begin(request)
        self.finish(action)

    def read(self, thread: str) -> Seen:
        """Return the state of a thread."""
        self.begin(Read(thread))
        self.finish("reading the thread")
        seen: Seen = self._value
        return seen

    def close(self) -> None:
        """Let the process close its saver and exit, as a program does."""
        self.begin(worker.CLOSE)
        self.finish("closing the saver")
        self._process.join(_CLOSE_S)  # a saver may leave a thread that keeps the process
        self.kill()

    def kill(self) -> None:
        """`kill -9`. Does nothing to a process that has ended."""
        if self._process.is_alive():
            self._process.kill()
        self._process.join()
        self._pipe.close()

    def _send(self, message: object) -> None:
        with contextlib.suppress(ConnectionError):  # `_receive` reports the end of the process
            self._pipe.send(message)

    def _receive(self, within_s: float, until_node: str | None = None) -> None:
        ends_s = time.monotonic() + within_s
        while self._is_busy and until_node not in self.nodes and self._pipe.poll(max(0, ends_s - time.monotonic())):
            try:
                kind, value = self._pipe.recv()
            except (EOFError, ConnectionError):
                self._process.join(_CLOSE_S)
                raise Failed(f"the process ended by itself, with exit code {self._process.exitcode}") from None
            if kind == "node":
                self.nodes.append(value)
            else:
                self._is_busy = False
                self._value, self.error = (None, value) if kind == "error" else (value, None)


def _context() -> Any:
    """Processes are forks of one that has only imported LangGraph, which saves a second for each."""
    if "forkserver" not in multiprocessing.get_all_start_methods():
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([worker.__name__])
    return context
