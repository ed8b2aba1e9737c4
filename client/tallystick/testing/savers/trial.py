"""The saver that is tried, its server, and the processes of one scenario."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from tallystick.testing.savers.graph import entries_of
from tallystick.testing.savers.program import Program
from tallystick.testing.savers.results import Failed
from tallystick.testing.savers.worker import Run, Seen

_RETRY_S: Final = 0.5
_NAMED_ENTRIES: Final = 4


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
