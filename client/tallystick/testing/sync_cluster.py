"""`LocalCluster` for code without an event loop.

    with LocalCluster(nodes=3).sync() as cluster, cluster.connect(namespace="demo") as client:
        client.agent("x").append(ops.set("/n", 1))
        cluster.kill("a")
        cluster.wait_for_leader()

Every method runs the `LocalCluster` method of the same name on a thread of its own, and raises the same errors. The
cluster can be used from several threads. Its clients are blocking, with threads of their own.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Coroutine, Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar

import tallystick
from tallystick import Consistency, NodeStatus
from tallystick._blocking.portal import Portal
from tallystick.schemas.known_schemas import SchemaKnowledge
from tallystick.testing.local_processes import START_S, TIMEOUT_S
from tallystick.testing.network import CLIENTS
from tallystick.testing.node_process import LocalClusterError

if TYPE_CHECKING:
    from tallystick.secrets.sources import SecretSource
    from tallystick.secrets.subject_keys import SubjectKeys
    from tallystick.testing.history import History
    from tallystick.testing.link_faults import Partitioned
    from tallystick.testing.local_cluster import LocalCluster
    from tallystick.testing.timeline import Timeline

T = TypeVar("T")


class SyncLocalCluster:
    """A blocking `LocalCluster`. Created by `LocalCluster.sync`; used as `with`, once."""

    def __init__(self, inner: LocalCluster) -> None:
        self._inner = inner
        self._portal: Portal | None = None

    def __enter__(self) -> Self:
        if self._portal is not None:
            raise LocalClusterError("a cluster can be used only once: create another one")
        self._portal = Portal()
        try:
            self._run(self._inner.__aenter__())
        except BaseException:
            self._portal.close(_nothing)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._portal is None:
            return
        try:
            self._run(self._inner.__aexit__(kind, error, trace))
        finally:
            self._portal.close(_nothing)

    @property
    def timeline(self) -> Timeline:
        """The faults and the clients' calls so far."""
        return self._inner.timeline

    @property
    def now(self) -> float:
        """Seconds since 1970: the time for the agent under test."""
        return self._inner.now

    @property
    def now_s(self) -> float:
        """Monotonic time in seconds."""
        return self._inner.now_s

    def sleep(self, seconds: float) -> None:
        """Let time pass."""
        time.sleep(seconds)

    @property
    def folder(self) -> Path:
        """Folder for data and logs."""
        return self._inner.folder

    @property
    def node_ids(self) -> tuple[str, ...]:
        """Names of the nodes."""
        return self._inner.node_ids

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Addresses for clients, in the order of `node_ids`, as `tallystick.sync.connect` takes them."""
        return self._inner.endpoints

    def endpoint(self, node_id: str) -> str:
        """Return the address of a node for clients."""
        return self._inner.endpoint(node_id)

    def token_endpoint(self, node_id: str) -> str:
        """Return the address of a node for clients with a token. Raises `LocalClusterError` without `token_ports`."""
        return self._inner.token_endpoint(node_id)

    @property
    def ca_file(self) -> Path | None:
        """The CA of the nodes, for `TLS(ca=...)`; None without `token_ports`."""
        return self._inner.ca_file

    def new_token(self, name: str) -> str:
        """Return a new token of this identity. Raises `LocalClusterError` without `token_ports`."""
        return self._run(self._inner.new_token(name))

    def peer_endpoint(self, node_id: str) -> str:
        """Return the address of a node for other nodes."""
        return self._inner.peer_endpoint(node_id)

    def connect(
        self,
        namespace: str = "demo",
        *,
        nodes: Collection[str] | None = None,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout_s: float = TIMEOUT_S,
        actor: str = "",
        schemas: Iterable[SchemaKnowledge] = (),
        name: str = "",
        place: str = CLIENTS,
        history: History | None = None,
        secrets: Iterable[SecretSource | SubjectKeys] = (),
        redact: bool = False,
        store_key: str | bytes | None = None,
    ) -> tallystick.sync.SyncClient:
        """Return a blocking client. It starts with these nodes, or with all; see `LocalCluster.connect`."""
        inner = self._inner.connect(
            namespace,
            nodes=nodes,
            consistency=consistency,
            timeout_s=timeout_s,
            actor=actor,
            schemas=schemas,
            secrets=secrets,
            redact=redact,
            store_key=store_key,
            name=name,
            place=place,
            history=history,
        )
        return tallystick.sync.SyncClient(Portal(), inner)

    def connect_beside(
        self,
        node_id: str,
        namespace: str = "demo",
        *,
        timeout_s: float = TIMEOUT_S,
        actor: str = "",
        name: str = "",
        history: History | None = None,
    ) -> tallystick.sync.SyncClient:
        """Return a blocking client that reaches only this node, and is on its side of every cut.

        Raises:
            ValueError: an unknown name.
        """
        inner = self._inner.connect_beside(
            node_id, namespace, timeout_s=timeout_s, actor=actor, name=name, history=history
        )
        return tallystick.sync.SyncClient(Portal(), inner)

    connect_via = connect_beside
    """Plain name of `connect_beside`."""

    def status(self, node_id: str) -> NodeStatus | None:
        """Return the status of a node, or None if it does not answer."""
        return self._run(self._inner.status(node_id))

    def statuses(self, among: Collection[str] | None = None) -> list[NodeStatus]:
        """Return the status of all nodes that answer; only of these, if given."""
        return self._run(self._inner.statuses(among))

    def leader(self, *, among: Collection[str] | None = None) -> str | None:
        """Return the leader that a majority of voters follows, or None. Only nodes in `among` are asked, if given."""
        return self._run(self._inner.leader(among=among))

    def wait_for_leader(self, *, among: Collection[str] | None = None, within_s: float = START_S) -> str:
        """Wait for a leader, and return it. Raises AssertionError if there is none within the time."""
        return self._run(self._inner.wait_for_leader(among=among, within_s=within_s))

    def wait_equal(self, *, among: Collection[str] | None = None, within_s: float = START_S) -> NodeStatus:
        """Wait until all nodes, or these, have applied the same commits, and compare their digests. Return a status."""
        return self._run(self._inner.wait_equal(among=among, within_s=within_s))

    def others(self, *node_ids: str) -> tuple[str, ...]:
        """Return all other nodes."""
        return self._inner.others(*node_ids)

    def log_tails(self) -> str:
        """Return the ends of all nodes' logs."""
        return self._inner.log_tails()

    # Faults.

    def kill(self, *node_ids: str) -> None:
        """Kill nodes (SIGKILL), all at once. Their data stays."""
        self._run(self._inner.kill(*node_ids))

    def pause(self, *node_ids: str) -> None:
        """Pause nodes (SIGSTOP)."""
        self._run(self._inner.pause(*node_ids))

    def resume(self, *node_ids: str) -> None:
        """Resume nodes (SIGCONT)."""
        self._run(self._inner.resume(*node_ids))

    def stop(self, node_id: str) -> int:
        """Stop a node (SIGTERM), and return its exit code."""
        return self._run(self._inner.stop(node_id))

    def start(self, *node_ids: str) -> None:
        """Start nodes that were killed or stopped, and wait until they answer. Without names, it starts all."""
        self._run(self._inner.start(*node_ids))

    def restart(self, *node_ids: str) -> None:
        """Stop these nodes if they run, then start all, and wait until they answer. Without names, it restarts all."""
        self._run(self._inner.restart(*node_ids))

    def rolling_restart(self) -> None:
        """Restart the running nodes one by one, the leader last, each after the one before has caught up."""
        self._run(self._inner.rolling_restart())

    def power_cut(self, *node_ids: str) -> None:
        """Kill nodes without telling their peers, and lose unsynced data; see `LocalCluster.power_cut`."""
        self._run(self._inner.power_cut(*node_ids))

    def jump_clock(self, node_id: str, offset_s: float) -> None:
        """Set the offset of a node's wall clock; 0 ends it. See `LocalCluster.jump_clock`."""
        self._run(self._inner.jump_clock(node_id, offset_s))

    def fill_disk(self, node_id: str, room_bytes: int = 0) -> None:
        """Limit the free space of a node's disk until `heal_disk`; see `LocalCluster.fill_disk`."""
        self._run(self._inner.fill_disk(node_id, room_bytes))

    def heal_disk(self, node_id: str) -> None:
        """End `fill_disk`."""
        self._run(self._inner.heal_disk(node_id))

    def add_node(self, node_id: str, *, flags: Sequence[str] = ()) -> None:
        """Start a new node, which can then be added; see `LocalCluster.add_node`."""
        self._run(self._inner.add_node(node_id, flags=flags))

    def remove_node(self, node_id: str) -> None:
        """Kill a node, and remove its folder and its links."""
        self._run(self._inner.remove_node(node_id))

    def partition(self, *groups: Collection[str]) -> None:
        """Cut all links between the groups, in both directions; see `LocalCluster.partition`."""
        self._run(self._inner.partition(*groups))

    def partitioned(self, *groups: Collection[str]) -> Partitioned:
        """Return a `partition` for the time of a `with` block. Its end mends only its own cuts."""
        return self._inner.partitioned(*groups)

    def cut(self, source: str, target: str) -> None:
        """Hold back what `source` sends to `target`; see `LocalCluster.cut`."""
        self._run(self._inner.cut(source, target))

    def mend(self, source: str, target: str) -> None:
        """End a cut in one direction. Data that was held back arrives."""
        self._run(self._inner.mend(source, target))

    def drop(self, one: str, other: str) -> None:
        """Break the connections between two ends. They reconnect."""
        self._run(self._inner.drop(one, other))

    def delay(self, source: str, target: str, most_s: float, least_s: float = 0.0) -> None:
        """Delay each message in one direction by a random time in this range; see `LocalCluster.delay`."""
        self._run(self._inner.delay(source, target, most_s, least_s))

    def lose(self, source: str, target: str, share: float) -> None:
        """Lose each message in one direction with this probability; see `LocalCluster.lose`."""
        self._run(self._inner.lose(source, target, share))

    def fail_next(self, count: int = 1, *, client: str = CLIENTS, after_effect: bool = False) -> None:
        """Make the next requests of these clients fail, before or after their effect; see `LocalCluster.fail_next`."""
        self._run(self._inner.fail_next(count, client=client, after_effect=after_effect))

    def heal(self) -> None:
        """End all cuts, delays and losses, and `fail_next`. Data that was held back arrives."""
        self._run(self._inner.heal())

    def _run(self, coroutine: Coroutine[object, None, T]) -> T:
        if self._portal is None:
            coroutine.close()
            raise LocalClusterError("the cluster is not running: use it in `with`")
        return self._portal.run(coroutine)


async def _nothing() -> None:
    """Do nothing: the cluster is already closed."""
