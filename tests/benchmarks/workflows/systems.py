"""The systems that are compared: a store, the processes of its workers, and a client that starts runs."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

import tallystick
from tests.benchmarks.workflows.work import READY

NAMESPACE: Final = "bench"
_REPORT_S: Final = 60.0
_keys: Final = itertools.count()

Process = asyncio.subprocess.Process


def new_key() -> str:
    return f"run-{next(_keys)}"


class System:
    """Starts workers, and waits for what they report."""

    def __init__(self) -> None:
        self.workers: list[Process] = []
        self._readers: list[asyncio.Task[None]] = []
        self._reports: dict[str, asyncio.Queue[tuple[float, Process]]] = defaultdict(asyncio.Queue)

    async def start(self, workflow: str, *args: object) -> Any:
        """Stores a run, and returns its handle."""
        raise NotImplementedError

    def output(self, run: Any) -> AsyncIterator[float]:
        raise NotImplementedError

    def _worker_arguments(self, poll_s: float) -> list[str]:
        raise NotImplementedError

    async def add_workers(self, count: int, poll_s: float = 0.1) -> None:
        """Returns once they are ready. `poll_s` is for a system whose workers poll."""
        for _ in range(count):
            command = [sys.executable, "-m", *self._worker_arguments(poll_s)]
            worker = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
            self.workers.append(worker)
            self._readers.append(asyncio.create_task(self._read(worker)))
        for _ in range(count):
            await self.reported(READY)

    async def kill(self, *workers: Process) -> None:
        for worker in workers:
            self.workers.remove(worker)
            if worker.returncode is None:
                worker.kill()
        await asyncio.gather(*(worker.wait() for worker in workers))

    async def reported(self, key: str) -> tuple[float, Process]:
        """Returns when a worker next reported this key, and which one."""
        async with asyncio.timeout(_REPORT_S):
            found = await self._reports[key].get()
        if self._reports[key].empty():
            del self._reports[key]
        return found

    def rest(self) -> None:
        """Keeps the workers from using the CPU during the turns of other systems."""

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        yield

    async def _read(self, worker: Process) -> None:
        async for line in worker.stdout:
            key, time_s = line.decode().split()
            self._reports[key].put_nowait((float(time_s), worker))


class Tallystick(System):
    """Each run has an agent of its own."""

    def __init__(self, endpoints: str) -> None:
        super().__init__()
        self._endpoints = endpoints
        self.client = tallystick.connect(endpoints, namespace=NAMESPACE, observe=False)

    async def start(self, workflow: str, *args: object) -> tallystick.RunHandle[Any]:
        return await self.client.agent(new_key()).start(workflow, *args)

    async def output(self, run: tallystick.RunHandle[Any]) -> AsyncIterator[float]:
        async for event in run.output():
            if event.kind == "value":
                yield event.value

    async def close(self) -> None:
        await self.kill(*self.workers)
        await self.client.close()

    def _worker_arguments(self, poll_s: float) -> list[str]:
        return ["tests.benchmarks.workflows.with_tallystick", self._endpoints]


class Dbos(System):
    """All runs go through one queue."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self._url = url
        self._client: Any = None

    async def add_workers(self, count: int, poll_s: float = 0.1) -> None:
        from dbos import DBOSClient

        if self._client is None:  # The first worker creates the tables.
            await super().add_workers(1, poll_s)
            count, can_notify = count - 1, self._url.startswith("postgres")
            self._client = DBOSClient(
                system_database_url=self._url, system_database_pool_size=10, use_listen_notify=can_notify
            )
        await super().add_workers(count, poll_s)

    async def start(self, workflow: str, *args: object) -> Any:
        options = {"workflow_name": workflow, "queue_name": "runs", "app_version": "1"}
        return await self._client.enqueue_async(options, *args)

    def output(self, run: Any) -> AsyncIterator[float]:
        poll_s = None if self._url.startswith("postgres") else 0.05
        return self._client.read_stream_async(run.workflow_id, "output", polling_interval_sec=poll_s)

    def rest(self) -> None:
        self._signal(signal.SIGSTOP)

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        self._signal(signal.SIGCONT)
        yield
        self.rest()

    async def close(self) -> None:
        await self.kill(*self.workers)
        if self._client is not None:
            self._client.destroy()

    def _signal(self, number: signal.Signals) -> None:
        for worker in self.workers:
            worker.send_signal(number)

    def _worker_arguments(self, poll_s: float) -> list[str]:
        return ["tests.benchmarks.workflows.with_dbos", self._url, str(poll_s)]
