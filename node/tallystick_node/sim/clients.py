"""The clients of a simulated cluster, and the status of its nodes as one of them sees it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Iterable, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING, Final, cast

import grpc

from tallystick import Client, Consistency, NodeStatus, TallystickError
from tallystick._connection.environment import Transport
from tallystick.schemas.known_schemas import SchemaKnowledge
from tallystick.testing.cluster_status import leader_of
from tallystick.testing.history import History
from tallystick.testing.timeline import Timeline
from tallystick.testing.wait import eventually
from tallystick_node.sim.channel import SimChannel
from tallystick_node.sim.faults import Faults
from tallystick_node.sim.host import UNIX_START_MS
from tallystick_node.sim.link_faults import OBSERVER
from tallystick_node.sim.network import CLIENTS, Network
from tallystick_node.sim.node import CLIENT_PORT, PEER_PORT
from tallystick_node.sim.trace import Trace

if TYPE_CHECKING:
    from tallystick.secrets.sources import SecretSource
    from tallystick.secrets.subject_keys import SubjectKeys


START_S: Final = 30.0
"""Time in which a started node must answer, and a healthy cluster must have a leader. All times are virtual."""
TIMEOUT_S: Final = 20.0
"""Default timeout of client calls."""
_STATUS_S: Final = 1.0

_NOWHERE: Final = "nowhere:1"
"""An address without a listener."""


class Clients(Faults):
    """Clients of one cluster.

    Args:
        source: gives each client its seed.
        identity: of the clients; empty: none.
    """

    node_ids: tuple[str, ...]

    def __init__(
        self, network: Network, trace: Trace, timeline: Timeline, source: random.Random, identity: str
    ) -> None:
        super().__init__(network, trace, timeline)
        self._source = source
        self._identity = identity
        self._observer: Client | None = None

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
        name: str = "",
        history: History | None = None,
        secrets: Iterable[SecretSource | SubjectKeys] = (),
        redact: bool = False,
        store_key: str | bytes | None = None,
        tracing: bool = False,
    ) -> Client:
        """Return a real client on the simulated network. It knows all nodes, or at first only the given ones.

        Example:
            booker = cluster.connect(name="booker")
            cluster.partition(["booker"])  # other clients still reach the nodes

        Args:
            place: "clients"; or a node, on whose side of every cut the client is; or other text, which no cut concerns.
            identity: in place of that of the cluster's other clients.
            name: makes the client an end of links, so that a fault can concern it alone. Clients may share a name.
            history: records the client's operations, for the checkers.
            secrets: as for `tallystick.connect`, like `redact`, `store_key` and `tracing`.

        Raises:
            ValueError: the name is that of a node, or of a client at another place.
        """
        client = Client(
            [self.endpoint(node_id) for node_id in nodes or self.node_ids],
            namespace=namespace,
            tls=None,
            consistency=consistency,
            timeout_s=timeout_s,
            actor=actor,
            schemas=schemas,
            secrets=secrets,
            tracing=tracing,
            redact=redact,
            store_key=store_key,
            observe=observe,
            outside=self._environment(name, place, identity),
        )
        return self._added(client, name, place, history)

    def connect_via(
        self,
        node_id: str,
        namespace: str = "demo",
        *,
        timeout_s: float = TIMEOUT_S,
        actor: str = "",
        name: str = "",
        history: History | None = None,
    ) -> Client:
        """Return a client that reaches only this node, and is on its side of every cut. See `connect`.

        Raises:
            ValueError: the node is unknown, or the name is that of a node or of a client at another place.
        """
        self._known([node_id])
        client = Client(
            [self.endpoint(node_id)],
            namespace=namespace,
            tls=None,
            consistency=Consistency.LINEARIZABLE,
            timeout_s=timeout_s,
            actor=actor,
            outside=self._environment(name, node_id, only=self.endpoint(node_id)),
        )
        return self._added(client, name, node_id, history)

    def _connect_observer(self) -> None:
        self._observer = Client(
            [self.endpoint(node_id) for node_id in self.node_ids],
            namespace="observer",
            tls=None,
            consistency=Consistency.LINEARIZABLE,
            timeout_s=_STATUS_S,
            actor="",
            outside=self._environment("", OBSERVER),
        )

    def _environment(self, name: str, place: str, identity: str | None = None, only: str = "") -> SimEnvironment:
        if name:
            self._add_end(name, place)
        identity = self._identity if identity is None else identity
        return SimEnvironment(self.network, name or place, random.Random(self._source.random()), identity, only)

    def _added(self, client: Client, name: str, place: str, history: History | None) -> Client:
        self._fail_next.add_client(client, name, place)
        self.timeline.add_client(client, name, history)
        return client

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
        return leader_of(await self.statuses(among))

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


class SimEnvironment:
    """Implements `tallystick._connection.environment.Environment`.

    Args:
        only: the one address that the client reaches; empty: all.
    """

    def __init__(self, network: Network, place: str, rng: random.Random, identity: str = "", only: str = "") -> None:
        self._network = network
        self._place = place
        self._identity = identity
        self._only = only
        self.rng = rng
        self.transport = Transport.TCP if place == CLIENTS else Transport.STREAM  # `SimTCP` serves no other place

    def clock(self) -> float:
        return self._network.loop.time()

    def unix_ms(self) -> int:
        return UNIX_START_MS + int(self._network.loop.time() * 1000)

    def process(self) -> tuple[str, int]:
        return "sim", 1  # The real ones would change the sizes of messages, and so the trace.

    def stored_path(self, path: str) -> str:
        return PurePath(path).name  # Otherwise the sizes of messages would depend on the folder of the code.

    def new_key(self) -> str:
        return self.rng.randbytes(16).hex()

    def open_channel(
        self, address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int]]
    ) -> grpc.aio.Channel:
        del credentials
        if self._only and address != self._only:
            address = _NOWHERE
        return cast("grpc.aio.Channel", SimChannel(self._network, self._place, address, options, self._identity))
