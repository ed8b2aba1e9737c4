"""`LocalCluster`: a cluster of real nodes on this machine, with faults of nodes and links.

    async with LocalCluster(nodes=3) as cluster:
        async with cluster.connect(namespace="demo") as client:
            await client.agent("x").append(ops.set("/n", 1))
            leader = await cluster.wait_for_leader()
            await cluster.partition([leader], cluster.others(leader))
            await client.agent("x").append(ops.set("/n", 2))       # the others have elected another
            await cluster.heal()

`LocalCluster(nodes=3).sync()` is the same for code without an event loop; `tallystick.testing.pytest_plugin` has
fixtures of both. Each node is a `tallystick serve` process with its own data folder and ports. All connections between
nodes, and from clients to nodes, pass through proxies that can be cut.

- The proxies run on a thread of their own, so the cluster can be used from any event loop, also one that is blocked.
- Faults are in effect when a method returns: a killed node has exited, a started one answers.
- If a name is unknown, no fault is applied at all.
- At the end all processes, ports and the folder are released, but not a folder that was passed as an argument. The
  process that starts the nodes (`tallystick._common.forking`) stays for the next cluster, and ends with this process.
  If this process is killed, the nodes are killed too, and only a temporary folder may remain.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import shutil
import tempfile
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

import grpc

from tallystick import Client, Consistency
from tallystick._connection.environment import SystemEnvironment
from tallystick.schemas.known_schemas import SchemaKnowledge
from tallystick.testing.cluster_status import wait_caught_up
from tallystick.testing.fail_next import FailNext
from tallystick.testing.link_rules import Partitioned
from tallystick.testing.local_certificates import LocalCertificates, LocalKeys
from tallystick.testing.local_processes import START_S, TIMEOUT_S, LocalProcesses
from tallystick.testing.network import CLIENTS
from tallystick.testing.node_machine import NodeMachine, check_clock
from tallystick.testing.node_process import LocalClusterError
from tallystick.testing.timeline import Timeline
from tallystick.testing.wait import eventually

if TYPE_CHECKING:
    from tallystick.secrets.sources import SecretSource
    from tallystick.secrets.subject_keys import SubjectKeys
    from tallystick.testing.history import History
    from tallystick.testing.sync_cluster import SyncLocalCluster

NODES_MAX: Final = 9

_NODE_NAMES: Final = "abcdefghi"
_PAUSE_S: Final = 5.0

_LOG_LINES_KEPT: Final = 15
"""A report has this many records of each node, the newest, and any text between them."""
_HIDDEN_LOG_FIELDS: Final = frozenset({"time", "level", "message", "logger", "event"})


class LocalCluster(LocalProcesses):
    """A cluster of real nodes on this machine. Used as `async with`, once.

    Args:
        nodes: number of nodes (named a, b, c, ...), or their names.
        folder: folder for data and logs, which is kept. None: a temporary folder, which is removed at the end.
        flags: further options of `tallystick serve` for all nodes.
        token_ports: use TLS, and give each node a `token_endpoint`. `connect` then returns an administrator's client.
        encrypted: use TLS, and encrypt the nodes' data with keys in `<folder>/keys`. Needs the extra [encryption].

    Raises:
        ValueError: no nodes, more than `NODES_MAX`, or a duplicate name.
        LocalClusterError: (when entered) the extra [node] is not installed, or a node does not start.
    """

    def __init__(
        self,
        nodes: int | Sequence[str] = 3,
        *,
        folder: Path | None = None,
        flags: Sequence[str] = (),
        token_ports: bool = False,
        encrypted: bool = False,
    ) -> None:
        count = nodes if isinstance(nodes, int) else len(nodes)
        if not 1 <= count <= NODES_MAX:
            raise ValueError(f"a local cluster has 1 to {NODES_MAX} nodes, not {count}")
        node_ids = tuple(_NODE_NAMES[:count] if isinstance(nodes, int) else nodes)
        if len({*node_ids, CLIENTS}) <= count:
            raise ValueError(f"names of nodes must be unique and not {CLIENTS!r}: {', '.join(node_ids)}")
        self._is_temporary = folder is None
        self._was_entered = False
        folder = folder or Path(tempfile.gettempdir()) / f"tallystick-{uuid.uuid4().hex}"
        certificates = self._certificates = LocalCertificates(folder / "certs") if token_ports or encrypted else None
        self._keys = LocalKeys(folder / "keys") if encrypted else None
        super().__init__(
            folder,
            node_ids=node_ids,
            flags=flags if self._keys is None else (*self._keys.flags, *flags),
            node_flags=None if certificates is None else {node_id: certificates.flags(node_id) for node_id in node_ids},
            tls=None if certificates is None else certificates.admin,
            token_ports=token_ports,
        )
        self._fail_next = FailNext()
        self.timeline = Timeline(f"LocalCluster(nodes={count})", time.monotonic, self._logs_for_report)

    def _logs_for_report(self) -> str:
        zero_unix_s = time.time() - self.timeline.elapsed_s
        return "\n".join(
            "\n".join((f"--- log of node {node.node_id}", *_report_lines(node.log_tail(), zero_unix_s)))
            for node in self.nodes.values()
        )

    async def __aenter__(self) -> Self:
        if self._was_entered:
            raise LocalClusterError("a cluster can be used only once: create another one")
        self._was_entered = True
        # An existing temporary folder belongs to another program.
        self.folder.mkdir(mode=0o700, parents=not self._is_temporary, exist_ok=not self._is_temporary)
        try:
            if self._certificates is not None:
                await self._certificates.make(self.node_ids)
            if self._keys is not None:
                await self._keys.make()
            await super().__aenter__()
        except BaseException:
            self._remove_folder()
            raise
        self.timeline.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.timeline.close(error)
        finally:
            try:
                await super().__aexit__(None, None, None)  # the timeline's note has the logs
            finally:
                self._remove_folder()

    def sync(self) -> SyncLocalCluster:
        """Return the same cluster for code without an event loop. Use it with `with`, instead of this one."""
        from tallystick.testing.sync_cluster import SyncLocalCluster

        return SyncLocalCluster(self)

    @property
    def ca_file(self) -> Path | None:
        """The CA of the nodes, for `TLS(ca=...)`; None without `token_ports` and `encrypted`."""
        return None if self._certificates is None else self._certificates.ca

    async def new_token(self, name: str) -> str:
        """Return a new token of this identity. Raises `LocalClusterError` without `token_ports`.

        As on any new cluster with TLS, the identity has no rights until you grant some with `client.access.set`.

        Example:
            token, tls = await cluster.new_token("planner"), TLS(ca=cluster.ca_file)
            client = tallystick.connect(cluster.token_endpoint("a"), tls=tls, token=token)
        """
        if self._certificates is None:
            raise LocalClusterError("the nodes have no ports for tokens: create the cluster with token_ports=True")
        return await self._certificates.new_token(self.endpoints, name)

    @property
    def now(self) -> float:
        """Seconds since 1970: the time for the agent under test."""
        return time.time()

    @property
    def now_s(self) -> float:
        """Monotonic time in seconds."""
        return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        """Let time pass."""
        await asyncio.sleep(seconds)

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
        tracing: bool = False,
    ) -> Client:
        """Return a client. It starts with these nodes, or with all, and learns the leader from any of them.

        Args:
            name: makes the client an end of links, so that a fault can concern it alone. Clients may share a name; a
                cluster has at most 100 names.
            place: "clients"; or a node, on whose side of every cut the client is.
            history: records the client's operations, for the checkers.
            secrets: as for `tallystick.connect`, like `redact`, `store_key` and `tracing`.

        Raises:
            ValueError: an unknown node or place; or the name is that of a node, or of a client at another place.

        Example:
            booker = cluster.connect(name="booker")
            await cluster.partition(["booker"])  # other clients still reach the nodes
        """
        client = Client(
            [self.endpoint(node_id) for node_id in self._known(nodes or self.node_ids)],
            namespace=namespace,
            tls=self._tls,
            consistency=consistency,
            timeout_s=timeout_s,
            actor=actor,
            schemas=schemas,
            secrets=secrets,
            redact=redact,
            store_key=store_key,
            tracing=tracing,
            outside=self._client_environment(name, place),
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
            tls=self._tls,
            consistency=Consistency.LINEARIZABLE,
            timeout_s=timeout_s,
            actor=actor,
            outside=self._client_environment(name, node_id, only=node_id),
        )
        return self._added(client, name, node_id, history)

    def _client_environment(self, name: str, place: str, only: str | None = None) -> _RoutedEnvironment:
        with self.links.changing() as rules:
            end = rules.add_client(name, place)
        return _RoutedEnvironment(lambda address: self.links.route(end, address, only))

    def _added(self, client: Client, name: str, place: str, history: History | None) -> Client:
        self._fail_next.add_client(client, name, place)
        self.timeline.add_client(client, name, history)
        return client

    # Faults of nodes.

    async def kill(self, *node_ids: str) -> None:
        """Kill nodes (SIGKILL), all at once. Their data stays."""
        nodes = [self.nodes[node_id] for node_id in self._known(node_ids)]
        self.timeline.add_fault(f"kill {', '.join(node_ids)}")
        for node in nodes:
            node.pause()  # so that no node runs while another one is killed
        for node in nodes:
            node.kill()

    async def pause(self, *node_ids: str) -> None:
        """Pause nodes (SIGSTOP), like a long pause of a virtual machine: connections stay open without responses.

        Raises:
            LocalClusterError: a node is not running.
        """
        nodes = [self.nodes[node_id] for node_id in self._known(node_ids)]
        for node in nodes:
            self._check_runs(node)
        self.timeline.add_fault(f"pause {', '.join(node_ids)}")
        for node in nodes:
            node.pause()

        async def all_stand() -> bool:
            return all(node.is_paused for node in nodes)

        await eventually(all_stand, within_s=_PAUSE_S, what=f"{', '.join(node_ids)} being paused")

    async def resume(self, *node_ids: str) -> None:
        """Resume nodes (SIGCONT). Does nothing to nodes that are not paused."""
        nodes = [self.nodes[node_id] for node_id in self._known(node_ids)]
        self.timeline.add_fault(f"resume {', '.join(node_ids)}")
        for node in nodes:
            node.resume()

        async def all_run() -> bool:
            return not any(node.is_paused for node in nodes)

        await eventually(all_run, within_s=_PAUSE_S, what=f"{', '.join(node_ids)} being resumed")

    async def stop(self, node_id: str) -> int:
        """Stop a node (SIGTERM), even if it is paused. Return its exit code, which is 0 after a clean stop.

        Raises:
            subprocess.TimeoutExpired: it did not exit in time.
        """
        self._known([node_id])
        self.timeline.add_fault(f"stop {node_id}")
        self.nodes[node_id].resume()
        return await super().stop(node_id)

    async def start(self, *node_ids: str) -> None:
        """Start nodes that were killed or stopped, with their data, and wait until they answer.

        Without names, it starts all nodes that are not running.

        Raises:
            LocalClusterError: a node is already running, or it exited.
            AssertionError: they did not answer within `START_S`.
        """
        node_ids = tuple(self._known(node_ids)) or tuple(
            name for name, node in self.nodes.items() if not node.is_running
        )
        if not node_ids:
            return
        self.timeline.add_fault(f"start {', '.join(node_ids)}")
        await super().start(*node_ids)

    async def restart(self, *node_ids: str) -> None:
        """Stop these nodes one after the other if they run, then start all, and wait until they answer.

        Without names, it restarts all nodes.

        Raises:
            LocalClusterError: a node exited.
            AssertionError: they did not answer within `START_S`.
        """
        node_ids = tuple(self._known(node_ids)) or tuple(self.node_ids)
        for node_id in node_ids:
            if self.nodes[node_id].is_running:
                await self.stop(node_id)
        await self.start(*node_ids)

    async def rolling_restart(self) -> None:
        """Restart the running nodes one by one, the leader last, each after the one before has caught up.

        Raises:
            LocalClusterError: a node exited.
            AssertionError: there was no leader, or a node did not answer or catch up, within `START_S`.
        """
        leader = await self.wait_for_leader()
        self.timeline.add_fault("rolling restart")
        for node_id in (*self.others(leader), leader):
            if self.nodes[node_id].is_running:
                await self.restart(node_id)
                await wait_caught_up(self, node_id, START_S)

    async def add_node(self, node_id: str, *, flags: Sequence[str] = ()) -> None:
        """Start a new node with an empty folder (`tallystick serve --join`), and wait until it answers.

        It becomes a member by `client.members.add(node_id, client_endpoint=cluster.endpoint(node_id),
        peer_endpoint=cluster.peer_endpoint(node_id))`. None of its links is cut.

        Raises:
            ValueError: an invalid or duplicate name, or there are `NODES_MAX` nodes already.
            LocalClusterError: it exited.
            AssertionError: it did not answer within `START_S`.
        """
        if node_id == CLIENTS or len(self.nodes) >= NODES_MAX:
            raise ValueError(f"the maximum is {NODES_MAX} nodes, and none may be named {CLIENTS!r}")
        if self._certificates is not None:
            await self._certificates.make([node_id])
            flags = (*self._certificates.flags(node_id), *flags)
        await super().add_node(node_id, flags=flags)

    async def remove_node(self, node_id: str) -> None:
        """Kill a node, and remove its folder and its links. Call `client.members.remove` first.

        Raises:
            ValueError: there is no node of this name.
        """
        await super().remove_node(node_id)
        self.timeline.add_fault(f"remove node {node_id}")

    # Faults of a node's machine, which need no root.

    async def jump_clock(self, node_id: str, offset_s: float) -> None:
        """Set the offset of a node's wall clock, positive or negative; 0 ends it. It outlasts restarts.

        The times in the node's log and audit log, and the checks of TLS handshakes, keep the true time.

        Raises:
            ValueError: an unknown name, or an offset that moves the clock out of the years 1970 to 9998.

        Example:
            await cluster.jump_clock("a", 3600)  # a is an hour ahead, and raises the alarm CLOCK_SKEW
        """
        machine = self._machine(node_id)
        check_clock(time.time(), offset_s)
        machine.set_clock(offset_s)
        self.timeline.add_fault(f"jump_clock {node_id} {offset_s:+g} s")

    async def fill_disk(self, node_id: str, room_bytes: int = 0) -> None:
        """Limit the free space of a node's disk until `heal_disk`. It outlasts restarts.

        The node reports this space, its journal uses it up, and a write to the journal that does not fit fails with
        ENOSPC. As in the simulation, the node's other files are not limited. Below `disk_reserve_bytes` the node
        refuses writes, which it notices within half a second.

        Raises:
            ValueError: an unknown name, or negative `room_bytes`.

        Example:
            await cluster.fill_disk("a")
        """
        machine = self._machine(node_id)
        if not 0 <= room_bytes < math.inf:
            raise ValueError(f"room_bytes must be a number of bytes, 0 or more, not {room_bytes}")
        machine.set_room(int(room_bytes))
        self.timeline.add_fault(f"fill_disk {node_id}, {room_bytes} bytes free")

    async def heal_disk(self, node_id: str) -> None:
        """End `fill_disk`. The node accepts writes again within a second, without a restart.

        Raises:
            ValueError: an unknown name.
        """
        self._machine(node_id).set_room(None)
        self.timeline.add_fault(f"heal_disk {node_id}")

    async def power_cut(self, *node_ids: str) -> None:
        """Cut the power of nodes, all at once: they are killed, and their connections go silent until `start`.

        The journal is cut back to its last sync, and the state database to its last checkpoint. Other files, and the
        names in folders, stay as the process left them. A node that is not running loses nothing.

        Raises:
            ValueError: an unknown name.

        Example:
            await cluster.power_cut(*cluster.node_ids)
            await cluster.start(*cluster.node_ids)  # every acknowledged write is there
        """
        nodes = [self.nodes[node_id] for node_id in self._known(node_ids)]
        running = [node for node in nodes if node.is_running]
        self.timeline.add_fault(f"power_cut {', '.join(node_ids)}")
        for node in running:
            node.pause()  # so that no node runs while another one is killed
        for node in nodes:
            self.links.silence(node.node_id)
        for node in running:
            node.kill()
            self._machine(node.node_id).lose_unsynced()

    # Faults of links. An end of a link is a node, "clients", or a client's name.

    async def partition(self, *groups: Collection[str]) -> None:
        """Cut all links between the groups, in both directions. Links that were cut before stay cut.

        Nodes without a group form another one: `partition(["a"])` separates a from all others. Clients reach every
        node, unless "clients" is in a group too: then they reach only the nodes of that group. A named client in no
        group is on the side of its place.

        Raises:
            ValueError: an unknown name, or one in two groups.
        """
        self.links.partition(groups)
        self.timeline.add_fault(f"partition {_partition_text(groups)}")

    def partitioned(self, *groups: Collection[str]) -> Partitioned:
        """Return a `partition` for the time of a `with` or `async with` block. Its end mends only its own cuts.

        Raises:
            ValueError: (when entered) an unknown name, or one in two groups.

        Example:
            with cluster.partitioned([leader]):
                await agent.append(ops.set("/n", 2))
        """
        return Partitioned(lambda: self._partition_for_a_block(groups))

    @contextlib.contextmanager
    def _partition_for_a_block(self, groups: Sequence[Collection[str]]) -> Iterator[None]:
        owner = object()
        with self.links.changing() as rules:
            rules.partition(groups, owner)
        self.timeline.add_fault(f"partition {_partition_text(groups)}")
        try:
            yield
        finally:
            with self.links.changing() as rules:
                rules.end_partition(owner)
            self.timeline.add_fault(f"end of partition {_partition_text(groups)}")

    async def cut(self, source: str, target: str) -> None:
        """Hold back everything on the connections that `source` opens to `target`. The opposite link stays.

        "clients" stands for all clients without a place. If a client's link to a node is cut, requests do not arrive.
        If the link from a node is cut, requests are applied, but responses do not arrive.

        Raises:
            ValueError: an unknown name, or the same name twice. This also applies to the methods below.
        """
        self.links.cut(source, target)
        self.timeline.add_fault(f"cut {source} -> {target}")

    async def mend(self, source: str, target: str) -> None:
        """End a cut in one direction, also that of a partition. Data that was held back arrives."""
        with self.links.changing() as rules:
            rules.mend(source, target)
        self.timeline.add_fault(f"mend {source} -> {target}")

    async def drop(self, one: str, other: str) -> None:
        """Break the connections between two ends. They reconnect, but messages in transit are lost."""
        await self.links.drop(one, other)
        self.timeline.add_fault(f"drop {one} - {other}")

    async def delay(self, source: str, target: str, most_s: float, least_s: float = 0.0) -> None:
        """Delay each message in one direction by a random time in this range; 0 ends it. Connections keep their order.

        Raises:
            ValueError: an unknown name, or the range is not `0 <= least_s <= most_s`.

        Example:
            await cluster.delay("clients", "a", most_s=0.2, least_s=0.1)
        """
        with self.links.changing() as rules:
            rules.delay(source, target, most_s, least_s)
        self.timeline.add_fault(f"delay {source} -> {target} by {least_s:g} to {most_s:g} s")

    async def lose(self, source: str, target: str, share: float) -> None:
        """Lose each message in one direction with this probability; 0 ends it. A loss breaks its connection.

        A message is the data that the proxy reads at once, so one call may consist of several.

        Raises:
            ValueError: an unknown name, or the share is not between 0 and 1.

        Example:
            await cluster.lose("clients", "a", 0.1)
        """
        with self.links.changing() as rules:
            rules.lose(source, target, share)
        self.timeline.add_fault(f"lose {share:g} of {source} -> {target}")

    async def fail_next(self, count: int = 1, *, client: str = CLIENTS, after_effect: bool = False) -> None:
        """Make the next requests of these clients fail. They retry as they would in production.

        It concerns only clients from `connect` and `connect_via`, and not their status requests and lease renewals.

        Args:
            count: number of requests; it replaces what is left of an earlier call for this name.
            client: a client's name, or "clients" for all without a place.
            after_effect: a node applies each request, and its answer is lost. False: they reach no node.

        Raises:
            ValueError: a negative count, or no client has this name.

        Example:
            await cluster.fail_next(after_effect=True)
            await agent.append(ops.increment("/n"))  # sent twice, applied once
        """
        self.timeline.add_fault(self._fail_next.set(count, client=client, after_effect=after_effect))

    async def heal(self) -> None:
        """End all cuts, delays and losses, and `fail_next`. Held data arrives late, as if TCP had sent it again."""
        self.links.heal()
        self._fail_next.clear()
        self.timeline.add_fault("heal")

    def _plan(
        self,
        node_id: str,
        addresses: tuple[str, str],
        flags: Sequence[str],
        *,
        among: Collection[str],
        data_folder: Path | None = None,
    ) -> None:
        super()._plan(node_id, addresses, flags, among=among, data_folder=data_folder)
        node = self.nodes[node_id]
        node.machine = NodeMachine(self.folder.absolute() / f"{node_id}.machine", node.plan.data_folder)

    def _machine(self, node_id: str) -> NodeMachine:
        self._known([node_id])
        machine = self.nodes[node_id].machine
        if machine is None:
            raise ValueError(f"node {node_id!r} was not prepared by this cluster")
        return machine

    def _known(self, node_ids: Collection[str]) -> Collection[str]:
        for node_id in node_ids:
            if node_id not in self.nodes:
                raise ValueError(f"{node_id!r} is not one of {', '.join(self.node_ids)}")
        return node_ids

    def _remove_folder(self) -> None:
        if self._is_temporary:
            shutil.rmtree(self.folder, ignore_errors=True)  # an error here would hide that of the test


def _partition_text(groups: Sequence[Collection[str]]) -> str:
    return " | ".join(", ".join(group) for group in groups)


class _RoutedEnvironment(SystemEnvironment):
    """An environment whose connections go to other addresses than those that the nodes report.

    Args:
        route: returns where to connect in place of an address, for gRPC and for TCP.
    """

    def __init__(self, route: Callable[[str], str]) -> None:
        super().__init__()
        self._route = route

    def route(self, address: str) -> str:
        """Return where to connect in place of this address."""
        return self._route(address)

    def open_channel(
        self, address: str, credentials: grpc.ChannelCredentials | None, options: Sequence[tuple[str, int]]
    ) -> grpc.aio.Channel:
        """Open a channel to the replacement of the address."""
        return super().open_channel(self.route(address), credentials, options)


def _report_lines(log: str, zero_unix_s: float) -> list[str]:
    """Return the end of a log, with times counted from `zero_unix_s`. Other text, such as a traceback, is unchanged."""
    lines: list[str] = []
    records = 0
    for line in reversed(log.splitlines()):
        if records == _LOG_LINES_KEPT:
            break
        try:
            record = json.loads(line)
            at_s = datetime.fromisoformat(record["time"]).timestamp() - zero_unix_s
            fields = "".join(f" {name}={value}" for name, value in record.items() if name not in _HIDDEN_LOG_FIELDS)
            lines.append(f"{at_s:9.3f} s  {record['level']:7} {record['message']}{fields}")
            records += 1
        except ValueError, KeyError, TypeError:
            lines.append(line)
    return lines[::-1]
