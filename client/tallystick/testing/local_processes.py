"""Runs the nodes of one cluster as processes on this machine. `LocalCluster` adds faults.

- All processes and proxies end with the `async with` block. Data folders and logs stay in `folder`.
- An exception in the `async with` block gets the ends of the nodes' logs as a note.
- Status requests bypass the proxies, so that they reach disconnected nodes too.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import tallystick
from tallystick import TLS, Client, Consistency, NodeStatus, TallystickError
from tallystick._common.forking import prepare
from tallystick.schemas.known_schemas import SchemaKnowledge
from tallystick.testing.cluster_status import leader_of
from tallystick.testing.loop_thread import LoopThread
from tallystick.testing.network import LocalNetwork
from tallystick.testing.node_process import LocalClusterError, NodePlan, NodeProcess, stored_cluster_id
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually

START_S: Final = 60.0
"""Timeout for starting nodes and electing a leader, long enough for a busy machine."""
TIMEOUT_S: Final = 20.0
"""Default timeout of a client's calls, long enough for an election on a busy machine."""

_STATUS_S: Final = 1.0


class LocalProcesses:
    """The nodes of one cluster as processes.

    Args:
        folder: folder for logs, and for data folders (`<folder>/<node id>`) unless `data_folders` names others.
        cluster_id: name of the cluster. None: that of the data in the folders, or a random one for a new cluster, so
            that nodes of two clusters never connect to each other.
        flags: further options of `tallystick serve` for all nodes.
        node_flags: further options by node.
        proxied: use proxies for all links, so that they can be cut.
        record: record the data between nodes in the proxies.
        tls: TLS settings of clients.
        environment: further environment variables of the nodes.
        token_ports: give each node a `token_address`, without a proxy. The nodes need TLS.
    """

    def __init__(
        self,
        folder: Path,
        *,
        node_ids: Sequence[str],
        cluster_id: str | None = None,
        flags: Sequence[str] = (),
        node_flags: Mapping[str, Sequence[str]] | None = None,
        proxied: bool = True,
        record: bool = False,
        tls: TLS | None = None,
        data_folders: Mapping[str, Path] | None = None,
        environment: Mapping[str, str] | None = None,
        token_ports: bool = False,
    ) -> None:
        self._token_addresses: dict[str, str] | None = {} if token_ports else None
        self.folder = folder
        self._tls = tls
        self._flags = tuple(flags)
        self._environment = environment or {}
        self._ports = FreeAddresses()
        client_addresses = {node_id: next(self._ports) for node_id in node_ids}
        peer_addresses = {node_id: next(self._ports) for node_id in node_ids}
        self.links = LocalNetwork(client_addresses, peer_addresses, self._ports, proxied=proxied, record=record)
        folders = {node_id: (data_folders or {}).get(node_id, folder / node_id) for node_id in node_ids}
        self._cluster_id = cluster_id or stored_cluster_id(folders.values()) or f"local-{secrets.token_hex(8)}"
        self.nodes: dict[str, NodeProcess] = {}
        for node_id in node_ids:
            self._plan(
                node_id,
                (client_addresses[node_id], peer_addresses[node_id]),
                (*flags, *(node_flags or {}).get(node_id, ())),
                among=node_ids,
                data_folder=folders[node_id],
            )
        self._observer: _StatusClient | None = None

    def _plan(
        self,
        node_id: str,
        addresses: tuple[str, str],
        flags: Sequence[str],
        *,
        among: Collection[str],
        data_folder: Path | None = None,
    ) -> None:
        """Prepare a node and its command line. `addresses`: where it listens for clients and for nodes."""
        members = tuple(f"{name}={self.links.peer_endpoint(name)},{self.links.endpoint(name)}" for name in among)
        if self._token_addresses is not None:
            self._token_addresses[node_id] = next(self._ports)
            flags = (*flags, f"--token-address={self._token_addresses[node_id]}")
        plan = NodePlan(
            node_id=node_id,
            cluster_id=self._cluster_id,
            data_folder=data_folder or self.folder / node_id,
            log_file=self.folder / f"{node_id}.log",
            client_address=addresses[0],
            peer_address=addresses[1],
            members=members,
            flags=tuple(flags),
            environment={**self.links.environment(node_id), **self._environment},
        )
        self.nodes[node_id] = NodeProcess(plan)

    @property
    def node_ids(self) -> tuple[str, ...]:
        """Names of the nodes, running or not."""
        return tuple(self.nodes)

    async def __aenter__(self) -> Self:
        try:
            await asyncio.to_thread(prepare)
            await self.links.start()
            for node in self.nodes.values():
                node.start()
            self._observer = _StatusClient([node.plan.client_address for node in self.nodes.values()], self._tls)
            await self._until_started()
        except BaseException as error:
            await self._close(error)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._close(error)

    async def _until_started(self) -> None:
        async def look() -> str | None:
            for node in self.nodes.values():
                self._check_runs(node)
            return await self.leader()

        await eventually(look, within_s=START_S, what="the nodes have started and elected a leader")
        if not self.links.are_used:
            raise LocalClusterError(
                "the nodes do not connect through the cluster's proxies, so links cannot be cut: this version of grpcio"
                " ignores GRPC_ADDRESS_HTTP_PROXY, or the environment given for the nodes overrides it"
            )

    async def _close(self, error: BaseException | None) -> None:
        if error is not None:
            error.add_note(self.log_tails())
        try:
            for node in self.nodes.values():
                node.kill()
        finally:
            if self._observer is not None:
                await self._observer.close()
            await self.links.stop()
            self._ports.close()

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Addresses for clients, in the order of `node_ids`, as `tallystick.connect` takes them."""
        return tuple(self.links.endpoint(node_id) for node_id in self.node_ids)

    def endpoint(self, node_id: str) -> str:
        """Return the address of a node for clients."""
        return self.links.endpoint(node_id)

    def token_endpoint(self, node_id: str) -> str:
        """Return the address of a node for clients with a token. Raises `LocalClusterError` without `token_ports`."""
        if self._token_addresses is None:
            raise LocalClusterError("the nodes have no ports for tokens: create the cluster with token_ports=True")
        return self._token_addresses[node_id]

    def peer_endpoint(self, node_id: str) -> str:
        """Return the address of a node for other nodes. `client.members.add` needs it together with `endpoint`."""
        return self.links.peer_endpoint(node_id)

    def connect(
        self,
        namespace: str = "demo",
        *,
        nodes: Collection[str] | None = None,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout_s: float = TIMEOUT_S,
        actor: str = "",
        schemas: Iterable[SchemaKnowledge] = (),
    ) -> Client:
        """Return a client. It starts with these nodes, or with all, and learns the leader from any of them."""
        return tallystick.connect(
            [self.endpoint(node_id) for node_id in nodes or self.node_ids],
            namespace=namespace,
            tls=self._tls,
            consistency=consistency,
            timeout_s=timeout_s,
            actor=actor,
            schemas=schemas,
        )

    async def status(self, node_id: str) -> NodeStatus | None:
        """Return the status of a node, or None if it does not answer."""
        if self._observer is None:
            raise LocalClusterError("the cluster is not running: use it in `async with`")
        return await self._observer.status(self.nodes[node_id].plan.client_address)

    async def statuses(self, among: Collection[str] | None = None) -> list[NodeStatus]:
        """Return the status of all nodes that answer; only of these, if given."""
        answers = await asyncio.gather(*(self.status(node_id) for node_id in among or self.node_ids))
        return [answer for answer in answers if answer is not None]

    async def leader(self, *, among: Collection[str] | None = None) -> str | None:
        """Return the leader that a majority of voters follows, or None. Only nodes in `among` are asked, if given."""
        return leader_of(await self.statuses(among))

    async def wait_for_leader(self, *, among: Collection[str] | None = None, within_s: float = START_S) -> str:
        """Wait for a leader, and return it.

        Raises:
            AssertionError: there was none within the time.
        """
        return await eventually(
            lambda: self.leader(among=among), within_s=within_s, what="a leader followed by a majority"
        )

    async def wait_equal(self, *, among: Collection[str] | None = None, within_s: float = START_S) -> NodeStatus:
        """Wait until all nodes, or these, have applied the same commits, and compare their digests. Return a status.

        Raises:
            AssertionError: they did not within the time, or their states differ.
        """

        async def look() -> NodeStatus | None:
            answers = await self.statuses(among)
            places = {(answer.applied_index, answer.commit_index) for answer in answers}
            if (
                len(answers) < len(among or self.node_ids)
                or len(places) > 1
                or answers[0].applied_index < answers[0].commit_index
            ):
                return None
            digests = {answer.state_digest for answer in answers}
            if len(digests) != 1:
                raise AssertionError(f"nodes have different digests at index {answers[0].applied_index}: {digests}")
            return answers[0]

        return await eventually(look, within_s=within_s, what="all nodes having the same applied index")

    def others(self, *node_ids: str) -> tuple[str, ...]:
        """Return all other nodes."""
        return tuple(node_id for node_id in self.node_ids if node_id not in node_ids)

    def log_tails(self) -> str:
        """Return the ends of all nodes' logs."""
        return "\n".join(f"--- log of node {node.node_id}\n{node.log_tail()}" for node in self.nodes.values())

    async def start(self, *node_ids: str) -> None:
        """Start nodes, and wait until they answer.

        Raises:
            LocalClusterError: a node is already running, or it exited.
            AssertionError: they did not answer within `START_S`.
        """
        for node_id in node_ids:
            await self.links.wake(node_id)
            self.nodes[node_id].start()

        async def all_answer() -> bool:
            for node_id in node_ids:
                self._check_runs(self.nodes[node_id])
            return len(await self.statuses(node_ids)) == len(node_ids)

        await eventually(all_answer, within_s=START_S, what=f"answers from {', '.join(node_ids)}")

    async def stop(self, node_id: str) -> int:
        """Stop a node (SIGTERM), and return its exit code.

        Raises:
            subprocess.TimeoutExpired: it did not exit in time.
        """
        return await self.nodes[node_id].stop()

    async def add_node(self, node_id: str, *, flags: Sequence[str] = ()) -> None:
        """Start a new node with an empty folder (`tallystick serve --join`), and wait until it answers.

        It becomes a member by `client.members.add(node_id, client_endpoint=cluster.endpoint(node_id),
        peer_endpoint=cluster.peer_endpoint(node_id))`.

        Raises:
            ValueError: there is a node of this name.
            LocalClusterError: it exited.
            AssertionError: it did not answer within `START_S`.
        """
        if node_id in self.nodes:
            raise ValueError(f"node {node_id!r} already exists")
        addresses = (next(self._ports), next(self._ports))
        await self.links.add(node_id, *addresses)
        self._plan(node_id, addresses, (*self._flags, *flags, "--join"), among=(*self.nodes, node_id))
        await self.start(node_id)

    async def remove_node(self, node_id: str) -> None:
        """Kill a node, and remove its folder and its links. Call `client.members.remove` first.

        Raises:
            ValueError: there is no node of this name.
        """
        if node_id not in self.nodes:
            raise ValueError(f"{node_id!r} is not one of {', '.join(self.node_ids)}")
        node = self.nodes.pop(node_id)
        node.kill()
        await self.links.remove(node_id)
        await asyncio.to_thread(shutil.rmtree, node.plan.data_folder, ignore_errors=True)

    @staticmethod
    def _check_runs(node: NodeProcess) -> None:
        if not node.is_running:
            raise LocalClusterError(f"node {node.node_id} exited with code {node.exit_code}:\n{node.log_tail()}")


class _StatusClient:
    """A client for the event loop that creates it, and one on a thread of its own for all other loops.

    The thread starts only when it is needed: each gRPC event wakes every loop that has used gRPC, and some versions of
    grpcio log an error for each loop that comes too late.
    """

    def __init__(self, addresses: Sequence[str], tls: TLS | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._here = tallystick.connect(addresses, namespace="observer", tls=tls)
        self._elsewhere = tallystick.connect(addresses, namespace="observer", tls=tls)
        self._thread = LoopThread()

    async def status(self, address: str) -> NodeStatus | None:
        """Return the status of a node, or None if it does not answer."""
        try:
            if asyncio.get_running_loop() is self._loop:
                return await self._here.status(address, timeout_s=_STATUS_S)
            return await self._thread.run(self._elsewhere.status(address, timeout_s=_STATUS_S))
        except TallystickError:
            return None

    async def close(self) -> None:
        """Close the connections, and end the thread."""
        await self._thread.close(self._elsewhere.close)
        await self._here.close()
