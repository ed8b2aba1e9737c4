"""Workflows on worker processes that get SIGKILL, SIGSTOP and SIGTERM. Users and checks are those of the seeds."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import random
import signal
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from tallystick import Client
from tallystick.testing.local_cluster import LocalCluster
from tests.chaos.worker_process import TTL_S
from tests.seeds.workflows import checks
from tests.seeds.workflows.jobs import Fact
from tests.seeds.workflows.teams import Teams
from tests.seeds.workflows.users import Stuck, Users, WorkflowRecords

WORKERS: Final = 2

_FAULT_S: Final = (2.0, 8.0)
"""Range of the time between two faults of a worker."""
_LOOK_S: Final = 0.1
_ROOT: Final = Path(__file__).parents[2]


class Workflows:
    """The users and workers of one run.

    Attributes:
        killed: how often a worker got SIGKILL.
    """

    def __init__(self, cluster: LocalCluster, client: Client, folder: Path, seed: int) -> None:
        self._cluster, self._client, self._folder = cluster, client, folder
        self._rng = random.Random(f"workflows {seed}")
        self._numbers = itertools.count()
        self._processes: dict[int, asyncio.subprocess.Process] = {}
        self._read_bytes: dict[Path, int] = {}
        self._wrong: list[str] = []
        self.records = WorkflowRecords()
        self._users = Users(client, self.records, random.Random(self._rng.random()), time.time)
        self.teams = Teams(client, random.Random(f"teams {seed}"))
        self.killed = 0

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Users and workers work while the body runs; an error of a user fails the body."""
        self._folder.mkdir()
        try:
            for place in range(WORKERS):
                await self._start(place)
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(each) for each in (self._users.run(), self.teams.run(), self._follow_facts())
                ]
                yield
                for task in tasks:
                    task.cancel()
        finally:
            for process in self._processes.values():
                await _end(process, signal.SIGKILL)

    def start(self, stop: asyncio.Event, load: asyncio.TaskGroup) -> None:
        """Inject faults into the workers until `stop` is set."""
        for place in range(WORKERS):
            load.create_task(self._disturb(place, stop, random.Random(self._rng.random())))

    async def reckon(self, within_s: float) -> list[str]:
        """Let all runs end and the workers stop, and return what is wrong."""
        self._wrong += await self.teams.finish(within_s, self._read_facts)
        try:
            await self._users.finish(within_s)
        except Stuck as stuck:
            return [*self._wrong, f"progress: {stuck}"]
        for process in self._processes.values():
            await self._end(process, signal.SIGTERM)
        self._read_facts()
        for log in sorted(self._folder.glob("*.log")):
            if "Traceback" in (text := log.read_text()):
                self._wrong.append(f"the log of {log.stem} has a traceback: {text[text.index('Traceback') :][:2000]}")
        return [*self._wrong, *await checks.broken(self._client, self.records)]

    async def _disturb(self, place: int, stop: asyncio.Event, rng: random.Random) -> None:
        for fault in itertools.cycle((signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL, signal.SIGTERM)):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), rng.uniform(*_FAULT_S))
            if stop.is_set():
                break
            process = self._processes[place]
            if fault == signal.SIGSTOP and process.returncode is None:
                process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(rng.uniform(0.0, 2 * TTL_S))
                process.send_signal(signal.SIGCONT)
            else:
                await self._end(process, fault)
                self.killed += fault == signal.SIGKILL
                await self._start(place)
        self._users.slow_down()

    async def _start(self, place: int) -> None:
        facts, tls = self._folder / f"runner-{next(self._numbers)}.jsonl", self._cluster._tls
        facts.touch()
        self._read_bytes[facts] = 0
        options = [] if tls is None else ["--tls", str(tls.ca), str(tls.cert), str(tls.key)]
        endpoints = map(self._cluster.endpoint, self._cluster.node_ids)
        with facts.with_suffix(".log").open("wb") as log:
            self._processes[place] = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "tests.chaos.worker_process", facts, *endpoints, *options, stderr=log, cwd=_ROOT
            )

    async def _end(self, process: asyncio.subprocess.Process, how: signal.Signals) -> None:
        if process.returncode is not None:
            self._wrong.append(f"a worker has ended by itself, with the code {process.returncode}")
        await _end(process, how)

    async def _follow_facts(self) -> None:
        while True:
            self._read_facts()
            await asyncio.sleep(_LOOK_S)

    def _read_facts(self) -> list[Fact]:
        for path, start in self._read_bytes.items():
            if path.stat().st_size > start:
                with path.open("rb") as file:
                    file.seek(start)
                    lines = [line for line in file if line.endswith(b"\n")]
                self._read_bytes[path] += sum(map(len, lines))
                self.records.facts += [Fact(*json.loads(line)) for line in lines]
        return self.records.facts


async def _end(process: asyncio.subprocess.Process, how: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(how)
    await process.wait()
