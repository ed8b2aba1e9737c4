"""Runs a cluster of real node code in one process, with virtual time and faults, all derived from one seed.

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(namespace="demo") as client:
            await client.agent("x").append(ops.set("/n", 1))
            leader = await cluster.wait_for_leader()
            cluster.partition([leader], cluster.others(leader))
            await client.agent("x").append(ops.set("/n", 2))       # the others have elected another leader
            cluster.heal()

    with SimCluster(nodes=3, seed=7) as cluster:
        cluster.run(scenario)

A seed always produces the same run: `trace_hash` is equal across processes and machines, provided that the test reads
time only from the event loop and randomness only from `cluster.rng`. Python's garbage collector is disabled meanwhile,
because its timing does not depend on the seed. Errors that workflows store name their files without the folder, because
the sizes of messages would otherwise depend on where the code is. The promise has these limits:

- The versions of Python, SQLite and the libraries must be the same. Stored calls have a checksum of their bytecode, and
  SQLite's pages decide what a power cut leaves and what a flipped bit hits.
- The times and sizes of messages repeat, but not all of their bytes. The ids of data folders and the salts of journals
  are random, and so is the order in which protobuf and pycrdt encode maps. A bit that is flipped in such bytes may have
  another effect in each run.
- Keys and nonces of encryption, and new access tokens, never come from the seed. If they end up in a node's database,
  a power cut or a flipped bit may have another effect in each run.

No process or thread is started, and the temporary folder is removed at the end.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import random
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from copy import replace
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from tallystick.testing.cluster_status import wait_caught_up
from tallystick.testing.timeline import Timeline
from tallystick.testing.wait import eventually
from tallystick_node.consensus.limits import JUMP_WAIT_S
from tallystick_node.runtime.node import tuning_of
from tallystick_node.sim.clients import START_S, Clients
from tallystick_node.sim.host import UNIX_START_MS
from tallystick_node.sim.idle_skip import IdleSkipper
from tallystick_node.sim.link_faults import OBSERVER
from tallystick_node.sim.loop import SimLoop, current_process
from tallystick_node.sim.network import CLIENTS, Network
from tallystick_node.sim.node import SimNode, make_config
from tallystick_node.sim.node_logs import NodeLogs
from tallystick_node.sim.tcp import SimTCP
from tallystick_node.sim.time_limit import DefaultSeconds, TimeLimit
from tallystick_node.sim.trace import Trace

NODES_MAX: Final = 9
WITHIN_S: Final[float] = DefaultSeconds(3600.0)
"""Default time limit of a scenario."""

_SMALL_SETTINGS: Final = {"journal_segment_bytes": 2048}
_SMALL_ENTRIES: Final = 5
_SMALL_BYTES: Final = 2048
_COLLECT_EVERY: Final = 8
"""Garbage is collected after this many clusters. Python would keep over a hundred, since its collector is off in each,
and `asyncio.all_tasks` would pass all of their tasks."""
_entered: Final = itertools.count(1)
_GRPC_EVERY: Final = 4
"""One node in this many uses only gRPC for messages and calls. The seed selects it."""
_OVER_GRPC: Final = {"peer_frames_address": None, "client_frames_address": None}
_NAMES: Final = "abcdefghi"


class SimulationFailed(AssertionError):
    """The simulated code failed: a node ended with an error, or a callback raised an exception."""


class SimCluster(Clients):
    """Simulated cluster. Use it once, in a `with` statement outside a running event loop.

    Args:
        nodes: number of nodes (named a, b, c, ...), or their names.
        seed: source of all randomness.
        small_journals: keep little of each journal, so that nodes which were briefly down need a snapshot.
        contexts: whether the nodes store shared documents.
        clock_jump_wait_s: how long removal by age waits after the clocks of a majority jumped.
        identity: of its clients, as if their certificates had this name; empty: none. Access rules need one.
        skip_idle: skip long stretches of time in which the nodes only exchange heartbeats.
        settings: settings of all nodes by name, for example `heartbeat_s=0.05`.

    Attributes:
        rng: randomness from the seed, for the scenario.
        has_contexts: whether the nodes store shared documents.
        folder: temporary folder for the SQLite files; exists only inside the `with` statement.
    """

    def __init__(
        self,
        nodes: int | Sequence[str] = 3,
        *,
        seed: int = 0,
        small_journals: bool = False,
        contexts: bool = False,
        clock_jump_wait_s: float = JUMP_WAIT_S,
        identity: str = "",
        skip_idle: bool = True,
        **settings: object,
    ) -> None:
        names = list(_NAMES[:nodes] if isinstance(nodes, int) else nodes)
        if not 1 <= len(names) <= NODES_MAX or (isinstance(nodes, int) and nodes != len(names)):
            raise ValueError(f"a simulated cluster has 1 to {NODES_MAX} nodes")
        if len({*names, CLIENTS, OBSERVER}) < len(names) + 2:
            raise ValueError(f"names of nodes differ, and none is {CLIENTS!r} or {OBSERVER!r}: {', '.join(names)}")
        self.seed = seed
        self.loop = SimLoop()
        trace = Trace(lambda: self.loop.now_s)
        source = random.Random(seed)
        self.rng = random.Random(source.random())
        network = Network(self.loop, random.Random(source.random()), trace)
        self._logs = NodeLogs(self.loop)
        timeline = Timeline(f"SimCluster(nodes={len(names)}, seed={seed})", lambda: self.loop.now_s, self._logs.text)
        super().__init__(network, trace, timeline, source, identity)
        self.node_ids = tuple(names)
        self.loop.tcp = SimTCP(self.network)
        self._small_journals = small_journals
        self._clock_jump_wait_s = clock_jump_wait_s
        self.has_contexts = contexts
        self._settings = {**(_SMALL_SETTINGS if small_journals else {}), **settings}
        self.folder: Path | None = None
        self._collected_garbage = False
        self.loop.thread_s = self._thread_s
        self._limit = TimeLimit(self.loop)
        if skip_idle:
            self.loop.on_idle = IdleSkipper(self.network, self.nodes, self._limit)

    # Life cycle.

    def __enter__(self) -> Self:
        if self.folder is not None:
            raise RuntimeError("this cluster was used before: make another")
        self._collected_garbage = gc.isenabled()
        if self._collected_garbage and next(_entered) % _COLLECT_EVERY == 0:
            gc.collect()
        gc.disable()
        memory = Path("/dev/shm")  # noqa: S108 - a folder of ours is made in it, by mkdtemp
        self.folder = Path(tempfile.mkdtemp(prefix="tallystick-sim-", dir=memory if memory.is_dir() else None))
        for name in self.node_ids:
            self.nodes[name] = self._make_node(name, random.Random(self._source.random()), self.node_ids)
        self._logs.open()
        self.timeline.open()
        return self

    def _make_node(self, name: str, rng: random.Random, members: Sequence[str], *, join: bool = False) -> SimNode:
        assert self.folder is not None  # noqa: S101 - for the type
        over_grpc = {} if (self.seed + len(self.nodes)) % _GRPC_EVERY else _OVER_GRPC
        settings = {**over_grpc, **self._settings}
        config = make_config(name, members, self.folder, contexts=self.has_contexts, join=join, **settings)
        tuning = replace(tuning_of(config), clock_jump_wait_s=self._clock_jump_wait_s)
        if self._small_journals:
            tuning = replace(tuning, journal_tail_entries=_SMALL_ENTRIES, journal_kept_bytes=_SMALL_BYTES)
        self.network.node_places.add(name)
        return SimNode(name, config, tuning, self.loop, self.network, rng, self.trace)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.timeline.close(error)
            for node in self.nodes.values():
                node.kill()
            self.loop.end()
        finally:
            self._logs.close()
            if self._collected_garbage:
                gc.enable()
            if self.folder is not None:
                shutil.rmtree(self.folder, ignore_errors=True)

    def run[T](self, scenario: Callable[[SimCluster], Awaitable[T]], *, within_s: float = WITHIN_S) -> T:
        """Run a scenario to its end. The first call starts the nodes and waits for a leader.

        An error has the timeline's report as a note: the seed, the faults, the clients' calls and the nodes' logs.

        Idle time isn't skipped during `delay` or `lose`, or while a clock is wrong or a disk is slow or stuck, so such
        a scenario takes longer.

        Args:
            within_s: limit of its virtual time. By default it is an hour, not counting time that is skipped while the
                end of a lease, or a timer more than a minute away, is still to come.

        Raises:
            TimeoutError: the scenario exceeded the limit. The message shows where each of its tasks waits.
            SimulationFailed: a node ended with an error that no injected fault explains.
            Deadlock: everything waits, and no event is left.
        """

        async def begin_and_run() -> T:
            self.timeline.watch_loop()
            if self._observer is None:
                await self._begin()
            return await scenario(self)

        try:
            result = self._limit.run(begin_and_run, within_s)
            self.check()
        except BaseException as error:
            self.timeline.add_note(error)
            raise
        return result

    def check(self) -> None:
        """Raise `SimulationFailed` if a node ended unexpectedly or a callback raised an exception."""
        for failure in self.loop.failures:
            raise SimulationFailed(f"seed {self.seed}: {failure}")
        for node in self.nodes.values():
            if node.has_lost_writes:
                raise SimulationFailed(f"seed {self.seed}: the cluster lost writes that node {node.name} has")
            if node.machine.wrongly_damaged:
                raise SimulationFailed(f"seed {self.seed}: node {node.name}: {node.machine.wrongly_damaged}")
            if node.failure is not None and not node.may_fail(node.failure):
                raise SimulationFailed(f"seed {self.seed}: node {node.name} ended: {node.failure!r}") from node.failure

    async def _begin(self) -> None:
        for node in self.nodes.values():
            node.start()
        self._connect_observer()
        await self.wait_for_leader()
        self._logs.open()  # a node imports some modules when it starts

    @property
    def trace_hash(self) -> str:
        """Hash of everything that has happened so far."""
        return self.trace.hash

    @property
    def now_s(self) -> float:
        """Virtual time in seconds."""
        return self.loop.now_s

    @property
    def now(self) -> float:
        """Virtual time in seconds since 1970, for an agent in place of `time.time()`. No `jump_clock` changes it."""
        return UNIX_START_MS / 1000 + self.loop.now_s

    async def sleep(self, seconds: float) -> None:
        """Let virtual time pass."""
        await asyncio.sleep(seconds)

    def _thread_s(self) -> float:
        process = current_process()
        node = self.nodes.get(process.name) if process is not None else None
        return node.machine.thread_s() if node is not None else 0.001

    # Add, start and stop nodes.

    async def add_node(self, node_id: str) -> None:
        """Start a new node with an empty disk, and wait until it answers.

        It becomes a member by `client.members.add(node_id, client_endpoint=cluster.endpoint(node_id),
        peer_endpoint=cluster.peer_endpoint(node_id))`.

        Raises:
            ValueError: an invalid or duplicate name, or there are `NODES_MAX` nodes already.
            AssertionError: it did not answer within `START_S`.
        """
        if node_id in {*self._ends(), OBSERVER} or len(self.nodes) >= NODES_MAX:
            raise ValueError(f"the maximum is {NODES_MAX} nodes, and {node_id!r} must be a new name")
        rng = random.Random(f"{self.seed} {node_id}")
        self.nodes[node_id] = self._make_node(node_id, rng, self.node_ids, join=True)
        self.node_ids = (*self.node_ids, node_id)
        await self.start(node_id)

    async def start(self, *node_ids: str) -> None:
        """Start nodes that are down, with their existing data, and wait until they answer.

        Without names, it starts all nodes that are down.

        Raises:
            AssertionError: they did not answer within `START_S`.
        """
        node_ids = node_ids or tuple(name for name, node in self.nodes.items() if not node.is_up)
        if not node_ids:
            return
        for node in self._record_node_fault("start", node_ids):
            node.start()

        async def all_answer() -> bool:
            return len(await self.statuses(node_ids)) == len(node_ids)

        await eventually(all_answer, within_s=START_S, what=f"{', '.join(node_ids)} answer")

    async def stop(self, node_id: str) -> None:
        """Shut down a node, even if it is paused, and wait until it has ended."""
        (node,) = self._record_node_fault("stop", [node_id])
        node.resume()
        node.stop()

        async def is_down() -> bool:
            return not node.is_up

        await eventually(is_down, within_s=START_S, what=f"{node_id} ends")

    async def restart(self, *node_ids: str) -> None:
        """Stop the running ones of these nodes one after another, start all, and wait until they answer.

        Without names, it restarts all nodes.
        """
        node_ids = node_ids or tuple(self.node_ids)
        for node in self._known(node_ids):
            if node.is_up:
                await self.stop(node.name)
        await self.start(*node_ids)

    async def rolling_restart(self) -> None:
        """Restart the running nodes one by one, the leader last, each after the one before has caught up.

        Raises:
            AssertionError: there was no leader, or a node did not answer or catch up, within `START_S`.
        """
        leader = await self.wait_for_leader()
        self.timeline.add_fault("rolling restart")
        for node_id in (*self.others(leader), leader):
            if self.nodes[node_id].is_up:
                await self.restart(node_id)
                await wait_caught_up(self, node_id, START_S)
