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
because its timing does not depend on the seed.

No process or thread is started, and the temporary folder is removed at the end.
"""

from __future__ import annotations

import asyncio
import gc
import random
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Final, Self, TypeVar

from tallystick import Client, Consistency, NodeStatus, Role, TallystickError
from tallystick.schemas.known_schemas import SchemaKnowledge
from tallystick.testing.wait import eventually
from tallystick_node.consensus.cluster_time import JUMP_WAIT_S
from tallystick_node.node import tuning_of
from tallystick_node.sim.client_environment import SimEnvironment
from tallystick_node.sim.faults import Faults
from tallystick_node.sim.loop import SimLoop, current_process
from tallystick_node.sim.network import CLIENTS, Network
from tallystick_node.sim.node import CLIENT_PORT, PEER_PORT, SimNode, make_config
from tallystick_node.sim.tcp import SimTCP
from tallystick_node.sim.trace import Trace

T = TypeVar("T")

NODES_MAX: Final = 9
START_S: Final = 30.0
"""Time in which a started node must answer, and a healthy cluster must have a leader. All times are virtual."""
TIMEOUT_S: Final = 20.0
"""Default timeout of client calls."""
WITHIN_S: Final = 3600.0
"""Default time limit of a scenario."""

_SMALL_SETTINGS: Final = {"journal_segment_bytes": 2048}
_SMALL_ENTRIES: Final = 5
_SMALL_BYTES: Final = 2048
_GRPC_EVERY: Final = 4
"""One node in this many uses only gRPC for messages and calls, as in older versions. The seed selects it."""
_OVER_GRPC: Final = {"peer_frames_address": None, "client_frames_address": None}
_NAMES: Final = "abcdefghi"
_OBSERVER: Final = "observer"
_STATUS_S: Final = 1.0


class SimulationFailed(AssertionError):
    """The simulated code failed: a node ended with an error, or a callback raised an exception."""


class SimCluster(Faults):
    """Simulated cluster. Use it once, in a `with` statement outside a running event loop.

    Args:
        nodes: number of nodes (named a, b, c, ...), or their names.
        seed: source of all randomness.
        small_journals: keep little of each journal, so that nodes which were briefly down need a snapshot.
        contexts: whether the nodes store shared documents.
        clock_jump_wait_s: how long removal by age waits after the clocks of a majority jumped.
        identity: of its clients, as if their certificates had this name; empty: none. Access rules need one.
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
        **settings: object,
    ) -> None:
        names = list(_NAMES[:nodes] if isinstance(nodes, int) else nodes)
        if not 1 <= len(names) <= NODES_MAX or (isinstance(nodes, int) and nodes != len(names)):
            raise ValueError(f"a simulated cluster has 1 to {NODES_MAX} nodes")
        if len({*names, CLIENTS, _OBSERVER}) < len(names) + 2:
            raise ValueError(f"names of nodes differ, and none is {CLIENTS!r} or {_OBSERVER!r}: {', '.join(names)}")
        self.seed = seed
        self.node_ids = tuple(names)
        self.loop = SimLoop()
        self.trace = Trace(lambda: self.loop.now_s)
        source = random.Random(seed)
        self.rng = random.Random(source.random())
        self._source = source
        self.network = Network(self.loop, random.Random(source.random()), self.trace)
        self.loop.tcp = SimTCP(self.network)
        self._small_journals = small_journals
        self._clock_jump_wait_s = clock_jump_wait_s
        self._identity = identity
        self.has_contexts = contexts
        self._settings = {**(_SMALL_SETTINGS if small_journals else {}), **settings}
        self.folder: Path | None = None
        self._collected_garbage = False
        self.nodes: dict[str, SimNode] = {}
        self._observer: Client | None = None
        self.loop.thread_s = self._thread_s

    # Life cycle.

    def __enter__(self) -> Self:
        if self.folder is not None:
            raise RuntimeError("this cluster was used before: make another")
        self._collected_garbage = gc.isenabled()
        gc.disable()
        memory = Path("/dev/shm")  # noqa: S108 - a folder of ours is made in it, by mkdtemp
        self.folder = Path(tempfile.mkdtemp(prefix="tallystick-sim-", dir=memory if memory.is_dir() else None))
        for name in self.node_ids:
            self.nodes[name] = self._make_node(name, random.Random(self._source.random()), self.node_ids)
        return self

    def _make_node(self, name: str, rng: random.Random, members: Sequence[str], *, join: bool = False) -> SimNode:
        assert self.folder is not None  # noqa: S101 - for the type
        over_grpc = {} if (self.seed + len(self.nodes)) % _GRPC_EVERY else _OVER_GRPC
        settings = {**over_grpc, **self._settings}
        config = make_config(name, members, self.folder, contexts=self.has_contexts, join=join, **settings)
        tuning = replace(tuning_of(config), clock_jump_wait_s=self._clock_jump_wait_s)
        if self._small_journals:
            tuning = replace(tuning, journal_tail_entries=_SMALL_ENTRIES, journal_kept_bytes=_SMALL_BYTES)
        return SimNode(name, config, tuning, self.loop, self.network, rng, self.trace)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            for node in self.nodes.values():
                node.kill()
            self.loop.end()
        finally:
            if self._collected_garbage:
                gc.enable()
            if self.folder is not None:
                shutil.rmtree(self.folder, ignore_errors=True)

    def run(self, scenario: Callable[[SimCluster], Awaitable[T]], *, within_s: float = WITHIN_S) -> T:
        """Run a scenario to its end. The first call starts the nodes and waits for a leader.

        Raises:
            TimeoutError: the scenario exceeded this virtual time.
            SimulationFailed: a node ended with an error that no injected fault explains.
            Deadlock: everything waits, and no event is left.
        """

        async def within() -> T:
            async with asyncio.timeout(within_s):
                if self._observer is None:
                    await self._begin()
                return await scenario(self)

        try:
            result = self.loop.run_until_complete(within())
        except BaseException as error:
            error.add_note(f"seed {self.seed}; the simulation's last steps:\n" + "\n".join(self.trace.tail(20)))
            raise
        self.check()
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
        self._observer = self._connect(self.node_ids, _OBSERVER, namespace="observer", timeout_s=_STATUS_S)
        await self.wait_for_leader()

    @property
    def trace_hash(self) -> str:
        """Hash of everything that has happened so far."""
        return self.trace.hash

    @property
    def now_s(self) -> float:
        """Virtual time in seconds."""
        return self.loop.now_s

    async def sleep(self, seconds: float) -> None:
        """Let virtual time pass."""
        await asyncio.sleep(seconds)

    def _thread_s(self) -> float:
        process = current_process()
        node = self.nodes.get(process.name) if process is not None else None
        return node.machine.thread_s() if node is not None else 0.001

    # Clients.

    def endpoint(self, node_id: str) -> str:
        """Return the client address of a node."""
        return f"{node_id}:{CLIENT_PORT}"

    def peer_endpoint(self, node_id: str) -> str:
        """Return the address of a node for the other nodes."""
        return f"{node_id}:{PEER_PORT}"

    def connect(
        self,
        namespace: str = "demo",
        *,
        nodes: Collection[str] | None = None,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout_s: float = TIMEOUT_S,
        actor: str = "",
        place: str = CLIENTS,
        schemas: Iterable[SchemaKnowledge] = (),
        observe: bool = True,
        identity: str | None = None,
    ) -> Client:
        """Return a real client on the simulated network. It knows all nodes, or at first only the given ones.

        Args:
            place: position in the network; partitions affect only clients at "clients".
            identity: in place of that of the cluster's other clients.
        """
        return self._connect(
            nodes or self.node_ids,
            place,
            namespace=namespace,
            consistency=consistency,
            timeout_s=timeout_s,
            actor=actor,
            schemas=schemas,
            observe=observe,
            identity=identity,
        )

    def _connect(
        self,
        nodes: Collection[str],
        place: str,
        *,
        namespace: str,
        timeout_s: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
        actor: str = "",
        schemas: Iterable[SchemaKnowledge] = (),
        observe: bool = True,
        identity: str | None = None,
    ) -> Client:
        identity = self._identity if identity is None else identity
        outside = SimEnvironment(self.network, place, random.Random(self._source.random()), identity)
        return Client(
            [self.endpoint(node_id) for node_id in nodes],
            namespace=namespace,
            tls=None,
            consistency=consistency,
            timeout_s=timeout_s,
            actor=actor,
            schemas=schemas,
            observe=observe,
            outside=outside,
        )

    # Status of the cluster.

    def others(self, *node_ids: str) -> tuple[str, ...]:
        """Return all nodes except these."""
        return tuple(node_id for node_id in self.node_ids if node_id not in node_ids)

    async def status(self, node_id: str) -> NodeStatus | None:
        """Return the status of a node, ignoring partitions; None if it does not answer."""
        if self._observer is None:
            raise RuntimeError("the cluster does not run")
        try:
            return await self._observer.status(self.endpoint(node_id), timeout_s=_STATUS_S)
        except TallystickError:
            return None

    async def statuses(self, among: Collection[str] | None = None) -> list[NodeStatus]:
        """Return the status of each node that answers, optionally only of some nodes."""
        answers = await asyncio.gather(*(self.status(node_id) for node_id in among or self.node_ids))
        return [answer for answer in answers if answer is not None]

    async def leader(self, *, among: Collection[str] | None = None) -> str | None:
        """Return the leader that a majority of the voters follows, or None. `among` limits the nodes that are asked."""
        answers = await self.statuses(among)
        leaders = [answer for answer in answers if answer.role is Role.LEADER]
        for leader in sorted(leaders, key=lambda answer: answer.term, reverse=True)[:1]:
            following = {a.node_id for a in answers if a.leader_id == leader.node_id and a.term == leader.term}
            voters = {member.node_id for member in leader.members if not member.is_learner}
            if 2 * len(following & voters) > len(voters):
                return leader.node_id
        return None

    async def wait_for_leader(self, *, among: Collection[str] | None = None, within_s: float = START_S) -> str:
        """Wait until `leader` returns a node.

        Raises:
            AssertionError: there was none within the time.
        """
        return await eventually(
            lambda: self.leader(among=among), within_s=within_s, what="a leader that a majority follows"
        )

    async def wait_equal(self, *, among: Collection[str] | None = None, within_s: float = START_S) -> NodeStatus:
        """Wait until the nodes have applied the same entries, and check that their states are identical.

        Raises:
            AssertionError: they did not within the time, or their states differ.
        """
        expected = len(among or self.node_ids)

        async def look() -> list[NodeStatus] | None:
            answers = await self.statuses(among)
            places = {(answer.applied_index, answer.commit_index) for answer in answers}
            is_equal = len(answers) == expected and len(places) == 1
            return answers if is_equal and answers[0].applied_index == answers[0].commit_index else None

        answers = await eventually(look, within_s=within_s, what="all nodes at one applied index")
        digests = {answer.state_digest for answer in answers}
        if len(digests) != 1:
            raise AssertionError(f"nodes differ at index {answers[0].applied_index}: {sorted(digests)}")
        return answers[0]

    # Add, start and stop nodes.

    async def add_node(self, node_id: str) -> None:
        """Start a new node with an empty disk, and wait until it answers.

        It becomes a member by `client.members.add(node_id, client_endpoint=cluster.endpoint(node_id),
        peer_endpoint=cluster.peer_endpoint(node_id))`.

        Raises:
            ValueError: an invalid or duplicate name, or there are `NODES_MAX` nodes already.
            AssertionError: it did not answer within `START_S`.
        """
        if node_id in {*self.nodes, CLIENTS, _OBSERVER} or len(self.nodes) >= NODES_MAX:
            raise ValueError(f"the maximum is {NODES_MAX} nodes, and {node_id!r} must be a new name")
        rng = random.Random(f"{self.seed} {node_id}")
        self.nodes[node_id] = self._make_node(node_id, rng, self.node_ids, join=True)
        self.node_ids = (*self.node_ids, node_id)
        await self.start(node_id)

    async def start(self, *node_ids: str) -> None:
        """Start nodes that are down, with their existing data, and wait until they answer.

        Raises:
            AssertionError: they did not answer within `START_S`.
        """
        for node in self._known(node_ids):
            node.start()

        async def all_answer() -> bool:
            return len(await self.statuses(node_ids)) == len(node_ids)

        await eventually(all_answer, within_s=START_S, what=f"{', '.join(node_ids)} answer")

    async def stop(self, node_id: str) -> None:
        """Shut down a node, even if it is paused, and wait until it has ended."""
        (node,) = self._known([node_id])
        node.resume()
        node.stop()

        async def is_down() -> bool:
            return not node.is_up

        await eventually(is_down, within_s=START_S, what=f"{node_id} ends")

    async def restart(self, *node_ids: str) -> None:
        """Stop the running ones of these nodes one after another, start all, and wait until they answer."""
        for node in self._known(node_ids):
            if node.is_up:
                await self.stop(node.name)
        await self.start(*node_ids)
