"""Runs the real `Node` as a process on a simulated machine, which can be killed, paused and restarted."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tallystick_node.config.values import Member, NodeConfig
from tallystick_node.consensus.tuning import Tuning
from tallystick_node.contexts.documents.sql_schema import FOLDER_NAME
from tallystick_node.peers.identity import LogEnd
from tallystick_node.runtime.data_folder import root_cause
from tallystick_node.runtime.member_data import Replaced
from tallystick_node.runtime.node import Node, Removed, open_node
from tallystick_node.sim.host import SimHost, SimMachine
from tallystick_node.sim.loop import Process, SimLoop, State
from tallystick_node.sim.network import Network
from tallystick_node.sim.trace import Trace
from tallystick_node.sim.worker import SimWorker
from tallystick_node.storage.errors import JournalDamagedError, JournalFailedError, StorageError, UnknownFormatError
from tallystick_node.storage.journal.recovery import UNDECIDABLE
from tallystick_node.storage.state.install import STATE_NAME

CLIENT_PORT: Final = 7420
PEER_PORT: Final = 7421
FRAMES_PORT: Final = 7422
CLIENT_FRAMES_PORT: Final = 7423
_BEHIND_ALL: Final[LogEnd] = (1 << 62, 0)


class SimNode:
    """Simulated node.

    Attributes:
        failure: error with which its last process ended by itself, or None.
        is_ending: whether its process is shutting down.
        log_end: maximum end of its log when its last process ended.
        kept_end: the same for the copy of its disk, or None without a copy.
    """

    def __init__(
        self,
        name: str,
        config: NodeConfig,
        tuning: Tuning,
        loop: SimLoop,
        network: Network,
        rng: random.Random,
        trace: Trace,
    ) -> None:
        self.name = name
        self.config = config
        self.tuning = tuning
        self.machine = SimMachine(name, loop, network, rng)
        self.failure: BaseException | None = None
        self.is_ending = False
        self.log_end: LogEnd = (0, 0)
        self.kept_end: LogEnd | None = None
        self._loop = loop
        self._network = network
        self._trace = trace
        self._process: Process | None = None
        self._host: SimHost | None = None
        self._node: Node | None = None
        self._life: object = None
        self._past: list[object] = []  # ended processes: garbage collection of their tasks would run `finally` blocks
        self._stood_at_s = 0.0

    @property
    def is_up(self) -> bool:
        """Whether it has a process, running or paused."""
        return self._process is not None

    @property
    def is_paused(self) -> bool:
        """Whether its process is paused."""
        return self._process is not None and self._process.state is State.STANDS

    @property
    def is_leader(self) -> bool:
        """Whether it considers itself the leader."""
        return self._node is not None and self._node.is_leader

    @property
    def has_lost_writes(self) -> bool:
        """Whether it has committed entries that the other nodes lost."""
        return self._node is not None and self._node.has_lost_writes

    @property
    def running(self) -> tuple[Node, SimHost] | None:
        """The node and its host, or None while it is down, paused or opening its data."""
        return None if self._node is None or self._host is None or self.is_paused else (self._node, self._host)

    @property
    def worker(self) -> SimWorker | None:
        """Document worker of its process, or None."""
        return self._host.worker if self._host is not None else None

    @property
    def has_documents(self) -> bool:
        """Whether its documents are open, or it stores none."""
        return not self.config.contexts or (self.worker is not None and self.worker.is_open)

    @property
    def held_documents(self) -> frozenset[bytes]:
        """Guids of the documents on its disk."""
        return self.worker.held() if self.worker is not None else frozenset()

    @property
    def documents_folder(self) -> Path:
        """Folder of its documents."""
        return self.config.data_folder / FOLDER_NAME

    def start(self) -> None:
        """Start a process on the machine, unless there is one."""
        if self._process is not None:
            return
        self._trace.add(f"start {self.name}")
        self.failure = None
        self._network.wake(self.name)
        self._network.lose(self.name, notifies=True)  # notifies peers that are still connected to a former process
        self._process = self._loop.begin_process(self.name)
        self._host = SimHost(self.machine, random.Random(self.machine.rng.random()))
        self._life = self._loop.create_task(
            self._run_process(self._host), name=f"node {self.name}", context=self._process.context()
        )

    def may_fail(self, error: BaseException) -> bool:
        """Whether its removal, injected damage, or a torn write that looks like damage explains this error."""
        if isinstance(error, Removed):
            return True
        if isinstance(error, JournalDamagedError) and error.what.endswith(UNDECIDABLE):
            return True
        return self.machine.is_rotten and isinstance(
            error, JournalDamagedError | JournalFailedError | UnknownFormatError
        )

    def stop(self) -> None:
        """Shut down the process, as by SIGTERM."""
        self._trace.add(f"stop {self.name}")
        if self._node is not None:
            self.is_ending = True
            self._node.stop()

    def kill(self, *, power: bool = False) -> None:
        """Kill the process, as by SIGKILL. `power` cuts the power: unsynced data is lost, and peers get no notice."""
        if power:
            self._network.silence(self.name)
        if self._process is None or self._host is None:
            if power:
                self.machine.process_ended(power=True)
            return
        self._trace.add(f"{'power cut' if power else 'kill'} {self.name}")
        self._note_log_end()
        self._end(self._process, self._host, power=power)

    def pause(self) -> None:
        """Pause the process: connections stay open, but it does not answer."""
        if self._process is not None and self._process.state is State.RUNS:
            self._trace.add(f"pause {self.name}")
            self._process.state = State.STANDS
            self._stood_at_s = self._loop.now_s
            self._network.silence(self.name)

    def resume(self, *, clock_stood: bool = False) -> None:
        """Resume the process. With `clock_stood`, its monotonic clock stopped meanwhile, as on a suspended machine."""
        if self._process is not None and self._process.state is State.STANDS:
            self._trace.add(f"resume {self.name}")
            if clock_stood:
                self.machine.lag_s += self._loop.now_s - self._stood_at_s
            self._network.wake(self.name)
            self._loop.release(self._process)

    def rot_state(self) -> int:
        """Flip a bit in the database of the stopped node; return its position, or -1 if there is none."""
        path = self.config.data_folder / STATE_NAME
        if not path.exists():
            return -1
        data = bytearray(path.read_bytes())
        place = self.machine.rng.randrange(len(data))
        data[place] ^= 1 << self.machine.rng.randrange(8)
        path.write_bytes(data)
        self.machine.is_state_rotten = True
        return place

    async def _run_process(self, host: SimHost) -> None:
        process = self._process
        try:
            async with open_node(self.config, host, self.tuning) as node:
                self._node = node
                try:
                    await node.run()
                finally:
                    self._note_log_end()
        except Exception as error:  # noqa: BLE001 - the process ends with it, and whoever looks is told
            self.failure = root_cause(error)
            self._trace.add(f"failed {self.name} {type(self.failure).__name__}")
        if process is not None and process is self._process:
            self._trace.add(f"ended {self.name}")
            self._end(process, host, power=False)
            if isinstance(self.failure, Replaced):
                self.machine.has_lost_documents = True
                self.start()

    def _note_log_end(self) -> None:
        if self._node is not None:
            try:
                self.log_end = self._node.log_end
            except StorageError:  # the disk failed, so the end of the log is unknown
                self.log_end = _BEHIND_ALL

    def _end(self, process: Process, host: SimHost, *, power: bool) -> None:
        process.state = State.GONE
        self.is_ending = False
        self._network.lose(self.name, notifies=not power)
        host.end(power=power)
        self._past.append((process, host, self._node, self._life))
        self._process = self._host = self._node = self._life = None


def make_config(
    name: str, names: Sequence[str], folder: Path, *, contexts: bool = False, **settings: object
) -> NodeConfig:
    """Return the configuration of a node in a cluster that starts with these members."""
    members = tuple(Member(each, f"{each}:{PEER_PORT}", f"{each}:{CLIENT_PORT}") for each in names)
    data_folder = folder / name
    settings.setdefault("peer_frames_address", f"{name}:{FRAMES_PORT}")
    settings.setdefault("client_frames_address", f"{name}:{CLIENT_FRAMES_PORT}")
    with contextlib.suppress(FileExistsError):
        data_folder.mkdir()
    return NodeConfig(
        node_id=name,
        data_folder=data_folder,
        members=members,
        cluster_id="simulated",
        client_address=f"{name}:{CLIENT_PORT}",
        peer_address=f"{name}:{PEER_PORT}",
        advertise_client=f"{name}:{CLIENT_PORT}",
        advertise_peer=f"{name}:{PEER_PORT}",
        contexts=contexts,
        **settings,  # type: ignore[arg-type]  # by name, from a few callers of ours
    )
