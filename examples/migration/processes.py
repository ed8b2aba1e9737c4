"""Child processes that never outlive this one.

- Children exit even if this process gets SIGKILL: nodes through a parent-death signal, agents when their standard input
  closes. Leaving the `Children` block stops them with SIGTERM, then SIGKILL.
- Each runs in its own session, so Ctrl-C reaches only this process, which then stops them.
- If a child exits with an error without having been signalled, the demo fails immediately.
"""

import asyncio
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

_STOP_S: Final = 10.0
_STDERR_TAIL_BYTES: Final = 2000


class ChildFailed(Exception):
    """A child process exited unexpectedly."""


class Child:
    """A process and its log file, which receives standard error and, unless it is supervised, standard output."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, log: Path) -> None:
        self.name = name
        self.pid = process.pid
        self.exited = asyncio.create_task(process.wait())
        self.killed = False
        self._process = process
        self._log = log

    def signal(self, number: signal.Signals) -> None:
        """Send a signal if the process is still running. From now on its exit is expected."""
        self.killed = True
        if not self.exited.done():
            self._process.send_signal(number)

    async def wait_until_paused(self) -> str:
        """Wait until a supervised process pauses, and return the line that it printed."""
        if self._process.stdout is None:
            raise ValueError(f"{self.name} is not supervised")
        line = await self._process.stdout.readline()
        if not line:
            raise ChildFailed(f"{self.name} ended before it paused; end of stderr:\n{self.stderr_tail()}")
        return line.decode().strip()

    def resume(self) -> None:
        """Resume a paused process by writing a line to its standard input."""
        if self._process.stdin is None:
            raise ValueError(f"{self.name} is not supervised")
        self._process.stdin.write(b"\n")

    def stderr_tail(self) -> str:
        """Return the end of the log file."""
        return self._log.read_bytes()[-_STDERR_TAIL_BYTES:].decode(errors="replace").strip()


class Children:
    """A context manager that starts child processes and stops them on exit."""

    def __init__(self) -> None:
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._all: list[Child] = []
        self._guards: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stop()
        if self.failed.done():
            self.failed.exception()  # mark it as retrieved, or asyncio logs it
        self.failed.cancel()

    async def start(self, name: str, command: Sequence[str], log: Path, *, supervised: bool = False) -> Child:
        """Start a process. If it exits with an error, `failed` raises `ChildFailed`."""
        environment = {key: value for key, value in os.environ.items() if not key.startswith("TALLYSTICK_")}
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("ab") as output:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE if supervised else asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE if supervised else output,
                stderr=output,
                env=environment,
                start_new_session=True,
            )
        child = Child(name, process, log)
        self._all.append(child)
        self._guards.append(asyncio.create_task(self._guard(child)))
        return child

    async def _guard(self, child: Child) -> None:
        code = await asyncio.shield(child.exited)
        if code != 0 and not child.killed and not self.failed.done():
            self.failed.set_exception(
                ChildFailed(f"{child.name} ended with exit code {code}; end of stderr:\n{child.stderr_tail()}")
            )

    async def _stop(self) -> None:
        for child in self._all:
            child.signal(signal.SIGTERM)
        running = [child.exited for child in self._all if not child.exited.done()]
        if running:
            await asyncio.wait(running, timeout=_STOP_S)
        for child in self._all:
            child.signal(signal.SIGKILL)
        await asyncio.gather(*(child.exited for child in self._all), *self._guards)
