"""The saver that is tried, its server, and the processes of one scenario."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from tallystick.testing.savers import worker
from tallystick.testing.savers.graph import entries_of
from tallystick.testing.savers.results import Failed
from tallystick.testing.savers.worker import Read, Run, Seen

_RETRY_S: Final = 0.5
_NAMED_ENTRIES: Final = 4

_START_S: Final = 60.0
"""Added to the timeout for the start of a process, which imports LangGraph."""
_CLOSE_S: Final = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """Faults of a saver's server. Each is a blocking function, which returns when the fault or repair is in effect.

    They are called in the process of `check_saver`. Scenarios whose functions are missing are not applicable.

    Example:
        Server(kill=lambda: docker("kill", "db"), start=lambda: docker("start", "db"))

    Attributes:
        kill: `kill -9` of all its nodes. Their disks stay.
        start: start the nodes that were killed.
        cut_off: let no data pass to and from one node, the leader if there is one.
        reconnect: end `cut_off`.
        kill_one: `kill -9` of one node, the leader if there is one. Give it only for a server of several nodes: runs
            must then continue while one node is killed or cut off.

    Raises:
        ValueError: a fault is given without its repair.
    """

    kill: Callable[[], object] | None = None
    start: Callable[[], object] | None = None
    cut_off: Callable[[], object] | None = None
    reconnect: Callable[[], object] | None = None
    kill_one: Callable[[], object] | None = None

    def __post_init__(self) -> None:
        if (self.kill or self.kill_one) and not self.start:
            raise ValueError("a server with `kill` or `kill_one` needs `start`")
        if self.cut_off and not self.reconnect:
            raise ValueError("a server with `cut_off` needs `reconnect`")

    @property
    def is_replicated(self) -> bool:
        """Whether it has nodes that can take over from one another."""
        return self.kill_one is not None


@dataclass(slots=True)
class Trial:
    """One scenario with one saver. The arguments are those of `check_saver`."""

    open_saver: Callable[[], object]
    server: Server
    is_shared: bool
    timeout_s: float
    pause_s: float
    thread: str = field(default_factory=lambda: str(uuid.uuid4()))
    _programs: list[Program] = field(default_factory=list)

    def open(self) -> Program:
        """Start a process, and wait until it has opened the saver."""
        program = Program(self.open_saver, self.timeout_s)
        self._programs.append(program)
        program.wait_until_open()
        return program

    def open_after_fault(self) -> tuple[Program, Seen]:
        """Read the thread in a new process. After an error try again until the timeout: a server may be recovering."""
        ends_s = time.monotonic() + self.timeout_s
        while True:
            try:
                program = self.open()
                return program, program.read(self.thread)
            except Failed:
                if time.monotonic() >= ends_s:
                    raise
            self._programs.pop().kill()
            time.sleep(_RETRY_S)

    def turns(self, program: Program, *turns: str) -> None:
        """Run complete turns on the scenario's thread."""
        for turn in turns:
            program.run(Run(self.thread, turn))

    def expect(self, program: Program, turns: Sequence[str], when: str) -> None:
        """Require that the thread has exactly these turns."""
        expect_entries(program.read(self.thread).entries, entries_of(*turns), when)

    def end(self) -> None:
        """Kill all processes that are left."""
        for program in self._programs:
            program.kill()


def expect_entries(found: Sequence[str], expected: Sequence[str], when: str) -> None:
    """Raise `Failed` with the difference, if there is one."""
    if missing := [entry for entry in expected if entry not in found]:
        raise Failed(f"{when}, the thread lacks {len(missing)} of {len(expected)} entries: {listed(missing)}")
    if extra := [entry for entry in dict.fromkeys(found) if found.count(entry) > expected.count(entry)]:
        raise Failed(f"{when}, the thread has too many of these entries: {listed(extra)}")
    if list(found) != list(expected):
        raise Failed(f"{when}, the entries of the thread are in another order")


def listed(entries: Sequence[str]) -> str:
    """Return the first entries as text."""
    return ", ".join(entries[:_NAMED_ENTRIES]) + (", ..." if len(entries) > _NAMED_ENTRIES else "")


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
        context = _process_context()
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
            except EOFError, ConnectionError:
                self._process.join(_CLOSE_S)
                raise Failed(f"the process ended by itself, with exit code {self._process.exitcode}") from None
            if kind == "node":
                self.nodes.append(value)
            else:
                self._is_busy = False
                self._value, self.error = (None, value) if kind == "error" else (value, None)


def _process_context() -> Any:
    """Processes are forks of one that has only imported LangGraph, which saves a second for each."""
    if "forkserver" not in multiprocessing.get_all_start_methods():
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([worker.__name__])
    return context
