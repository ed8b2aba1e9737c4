"""Implements `Host` for a simulated node, with clocks, randomness, disk and network derived from the seed.

A `SimMachine` has what outlives a process: disk, clocks and network place. A `SimHost` is one run of a process on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self, cast

import grpc

from tallystick._generated.worker_pb2 import Response
from tallystick_node.consensus.sync_thread import SyncRunner
from tallystick_node.contexts.documents.store import DocumentStore
from tallystick_node.contexts.worker.supervisor import Supervisor
from tallystick_node.host.interface import Options
from tallystick_node.sim.channel import SimChannel
from tallystick_node.sim.disk import SimDatabase, SimDisk, SimFiles
from tallystick_node.sim.loop import SimLoop
from tallystick_node.sim.network import Network
from tallystick_node.sim.server import SimServer
from tallystick_node.sim.worker import SILENT_S, SimWorker
from tallystick_node.storage import limits
from tallystick_node.storage.errors import DatabaseDamagedError, StorageError
from tallystick_node.storage.files import FileSystem
from tallystick_node.storage.identity import Identity, open_identity

QUICK_SYNC_S: Final = (0.0001, 0.001)
"""Range of the duration of a sync on a healthy disk."""
UNIX_START_MS: Final = 1_767_225_600_000
"""Initial time of the wall clocks: 2026-01-01."""


class SimMachine:
    """Machine, which keeps its state when its process ends.

    Attributes:
        sync_s: minimum and maximum duration of a sync.
        is_stuck: whether syncs are blocked.
        wall_offset_s: error of the wall clock.
        lag_s: total time for which the monotonic clock stopped.
        is_rotten: whether its stored journal was damaged.
        is_state_rotten: whether its database was damaged.
        are_documents_rotten: whether its documents were damaged.
        has_lost_documents: whether documents may be missing on its disk.
        has_lost_data: whether it got an empty disk or an older copy, so that it must be replaced.
        wrongly_damaged: error of a database that was found damaged without an injected fault; else empty.
    """

    syncs_on_loop = False
    """Whether syncs run on the event loop where they may. They take no time then, so no fault can hit one."""

    def __init__(self, name: str, loop: SimLoop, network: Network, rng: random.Random) -> None:
        self.name = name
        self.loop = loop
        self.network = network
        self.rng = rng
        self.files = SimFiles(random.Random(rng.random()), tears=True)
        self.sync_s = QUICK_SYNC_S
        self.wall_offset_s = 0.0
        self.lag_s = 0.0
        self.is_rotten = False
        self.is_state_rotten = False
        self.are_documents_rotten = False
        self.has_lost_documents = False
        self.has_lost_data = False
        self.wrongly_damaged = ""
        self._stuck: list[Callable[[], None]] | None = None
        self._on_disk: Callable[[], None] | None = None

    @property
    def is_stuck(self) -> bool:
        """Whether syncs are blocked."""
        return self._stuck is not None

    def stick(self) -> None:
        """Block all syncs."""
        if self._stuck is None:
            self._stuck = []

    def unstick(self) -> None:
        """Unblock all syncs."""
        stuck, self._stuck = self._stuck, None
        for resume in stuck or ():
            resume()

    def thread_s(self) -> float:
        """Return the duration of a job in a thread, which is that of a sync."""
        return self.rng.uniform(*self.sync_s)

    def sync(self, job: Callable[[], None], future: asyncio.Future[None]) -> None:
        """Run a job that syncs, and set its result on the future."""
        self._on_disk = job

        def done() -> None:
            if self._stuck is not None:
                self._stuck.append(lambda: self._later(done))
            elif not future.done():
                self._on_disk = None
                _run(job, future)

        self._later(done)

    def _later(self, event: Callable[[], None]) -> None:
        self.loop.call_later(self.rng.uniform(*self.sync_s), event)

    def process_ended(self, *, power: bool) -> None:
        """Apply the end of the process to its disk. A running flush may be written completely, partly or not at all."""
        job, self._on_disk = self._on_disk, None
        self._stuck = None if self._stuck is None else []
        if job is not None and self.rng.random() < _RUNNING_SHARE:
            self.files.can_sync = not power
            with contextlib.suppress(OSError, StorageError):  # the process has ended, so nothing handles its errors
                job()
        if power:
            self.files.crash()
        self.files.can_sync = True


_RUNNING_SHARE: Final = 0.5
"""Share of running flushes that had reached the disk when the process ended."""


def _run(job: Callable[[], None], future: asyncio.Future[None]) -> None:
    try:
        job()
    except Exception as error:  # noqa: BLE001 - whatever it is, it is the caller's
        future.set_exception(error)
    else:
        future.set_result(None)


class SimSyncer:
    """`SyncRunner` on a simulated disk."""

    def __init__(self, machine: SimMachine) -> None:
        self._machine = machine

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Do nothing."""

    def run(self, job: Callable[[], None], *, may_block: bool = False) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        machine = self._machine
        is_fast = machine.sync_s == QUICK_SYNC_S and not machine.is_stuck
        if may_block and is_fast and machine.syncs_on_loop:
            _run(job, future)
        else:
            machine.sync(job, future)
        return future


class SimHost:
    """One run of a process on a `SimMachine`."""

    def __init__(self, machine: SimMachine, rng: random.Random) -> None:
        self._machine = machine
        self._rng = rng
        self._databases: list[SimDatabase] = []
        self._identities: list[Identity] = []
        self._drawn = itertools.count()
        self.skipped_s = 0.0
        """Time that was skipped together with its heartbeats."""
        self.worker: SimWorker | None = None
        self.files: FileSystem = SimDisk(machine.files)

    def clock(self) -> float:
        machine = self._machine
        return machine.loop.time() - machine.lag_s

    def consensus_clock(self) -> float:
        return self.clock() - self.skipped_s

    def unix_ms(self) -> int:
        seconds = self._machine.loop.time() + self._machine.wall_offset_s
        return UNIX_START_MS + int(seconds * 1000)

    def uptime_s(self) -> float:
        """Return the monotonic clock, which stops with the machine, as on a virtual machine."""
        return self.clock()

    def lease_clock(self) -> float:
        """Return a clock that continues while the machine is suspended, which leases of leaders require."""
        return self._machine.loop.time()

    def random_bytes(self, count: int) -> bytes:
        return self._rng.randbytes(count)

    def _some_bytes(self, count: int) -> bytes:
        """Return bytes for opening documents: different at each call, but equal in each run of a seed."""
        return hashlib.sha256(f"{self._machine.name} {self.clock()} {next(self._drawn)}".encode()).digest()[:count]

    def open_syncer(self) -> SyncRunner:
        return SimSyncer(self._machine)

    def open_identity(self, folder: Path, *, cluster_id: str, node_id: str) -> Identity:
        identity = open_identity(folder, cluster_id=cluster_id, node_id=node_id)
        self._identities.append(identity)
        return identity

    def open_database(self, path: Path) -> SimDatabase:
        try:
            database = SimDatabase.open(path, waiting_commands=limits.WAITING_COMMANDS)
        except DatabaseDamagedError as error:
            if not self._machine.is_state_rotten:
                self._machine.wrongly_damaged = str(error)
            raise
        assert isinstance(database, SimDatabase)  # noqa: S101 - for the type
        self._databases.append(database)
        return database

    def open_documents(self, folder: Path, *, has_peers: bool) -> Supervisor:
        return Supervisor(
            folder,
            has_peers=has_peers,
            clock=self.clock,
            unix_ms=self.unix_ms,
            silent_s=SILENT_S,
            make_child=lambda on_answer: self._make_worker(folder, on_answer),
        )

    def _make_worker(self, folder: Path, on_answer: Callable[[Response], None]) -> SimWorker:
        self.worker = SimWorker(
            folder,
            self._open_document_store,
            sync_s=self._machine.thread_s,
            is_stuck=lambda: self._machine.is_stuck,
            on_answer=on_answer,
        )
        return self.worker

    def _open_document_store(self, folder: Path) -> DocumentStore:
        try:
            return DocumentStore(folder, clock=self.clock, random_bytes=self._some_bytes, run_beside=lambda job: job())
        except DatabaseDamagedError as error:
            if not self._machine.are_documents_rotten:
                self._machine.wrongly_damaged = str(error)
            raise

    def make_server(
        self,
        options: Options,
        *,
        max_concurrent_calls: int | None = None,
        interceptors: Sequence[grpc.aio.ServerInterceptor[Any, Any]] = (),
    ) -> grpc.aio.Server:
        """Return a simulated server; it ignores options and interceptors."""
        del options, interceptors
        server = SimServer(self._machine.network, self._machine.name, max_concurrent_calls)
        return cast("grpc.aio.Server", server)

    def open_channel(
        self, endpoint: str, credentials: grpc.ChannelCredentials | None, options: Options
    ) -> grpc.aio.Channel:
        del credentials
        return cast("grpc.aio.Channel", SimChannel(self._machine.network, self._machine.name, endpoint, options))

    def end(self, *, power: bool) -> None:
        """End the process. `power` also loses unsynced data. Objects that are closed already are not affected."""
        for database in self._databases:
            database.kill(self._machine.rng if power else None)
        if self.worker is not None:
            self.worker.kill()
        for identity in self._identities:
            identity.close()
        self._machine.process_ended(power=power)
