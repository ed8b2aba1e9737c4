"""Runs the shared contexts of a node: documents, hub, services and replication."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final, NoReturn

from msgspec import Struct

from tallystick._common.long_lived import LongLivedTasks
from tallystick._generated import worker_pb2
from tallystick._generated.worker_pb2 import Request
from tallystick.errors import Reason, Unavailable
from tallystick.v1 import cluster_pb2
from tallystick_node.config.values import NodeConfig
from tallystick_node.contexts.documents.sql_schema import FOLDER_NAME
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.interfaces import Documents, OnEarly, WorkerStatus
from tallystick_node.contexts.replication.backup_holds import holding
from tallystick_node.contexts.replication.exchange import ContextExchange, fetch_edits
from tallystick_node.contexts.replication.outgoing_stream import LinkDependencies
from tallystick_node.contexts.services.awaited_values import AwaitedValues
from tallystick_node.contexts.services.cursor_changes import CursorChanges
from tallystick_node.contexts.services.documents import DocumentService
from tallystick_node.contexts.services.epoch_compaction import EpochCompaction, StaleSealTask
from tallystick_node.contexts.services.maintenance import ContextMaintenance
from tallystick_node.contexts.services.queries import DocumentQueries
from tallystick_node.contexts.services.reconciler import ContextReconciler
from tallystick_node.contexts.services.registry import ContextRegistry
from tallystick_node.contexts.services.run_edits import RunEditService
from tallystick_node.contexts.services.verification import ReplicaVerification
from tallystick_node.contexts.worker.limits import START_S
from tallystick_node.core.contexts import ContextChange, ContextEvent
from tallystick_node.host.interface import Host
from tallystick_node.peers.grpc_setup import PeerCredentials
from tallystick_node.peers.identity import LocalNode
from tallystick_node.peers.servicer import PeerServicer

_POLL_S: Final = 0.01


class NoDocuments:
    """Documents of a node that stores none (`NodeConfig.contexts` is false)."""

    @property
    def is_up(self) -> bool:
        """Return False."""
        return False

    @property
    def status(self) -> WorkerStatus:
        """Return an empty status."""
        return WorkerStatus()

    async def ask(self, request: Request, on_early: OnEarly | None = None) -> NoReturn:
        """Raise Unavailable with WORKER_DOWN."""
        del request, on_early
        raise Unavailable("this node was started without contexts", reason=Reason.WORKER_DOWN)

    async def run(self) -> None:
        """Wait until cancelled."""
        await asyncio.Event().wait()


class ClusterView(Struct, frozen=True):
    """The cluster as shared contexts see it.

    Attributes:
        peers: incoming side of the links between nodes.
        credentials: None without TLS.
        unix_ms: cluster time.
        voters: returns the node ids of the current voters.
        leads: returns whether this node is the leader.
        version: returns the newest peer version that every member reads.
        leader: returns the node id of the leader, if one is known.
        term: returns the current term.
    """

    local: LocalNode
    peers: PeerServicer
    credentials: PeerCredentials | None
    unix_ms: Callable[[], int]
    voters: Callable[[], frozenset[str]]
    leads: Callable[[], bool]
    version: Callable[[], int]
    leader: Callable[[], str | None]
    term: Callable[[], int]


class ContextRuntime:
    """Assembles the parts of shared contexts and runs their background tasks."""

    def __init__(self, config: NodeConfig, host: Host, registry: ContextRegistry, cluster: ClusterView) -> None:
        self.registry = registry
        self._is_held = config.contexts
        self.documents: Documents = NoDocuments()
        if self._is_held:
            folder = config.data_folder / FOLDER_NAME
            self.documents = host.open_documents(folder, has_peers=cluster.voters() != {config.node_id})
            if config.peer_address is None:
                self.documents = StartedOnDemand(self.documents)
        node_id, voters = config.node_id, cluster.voters
        self._voters = voters
        self.hub = DocumentHub(
            self.documents, node_id=node_id, clock=host.clock, unix_ms=cluster.unix_ms, voters=voters
        )
        self.merged = DocumentService(registry, self.hub, cluster.version)
        self.observed = CursorChanges(registry, self.merged, self.hub)
        self.exchange = _make_exchange(self.hub, self.merged.following, self.documents, host, cluster)
        self.hub.coverage = self.exchange.coverage
        self.merged.fetch_from_members = self.exchange.fetch_document
        self.exchange.restoring = self.merged.restoring
        self.hub.on_local(self.exchange.push)
        self.hub.presence.on_local(self.exchange.push_presence)
        registry.listen(_ReplicationListener(self.exchange))
        self.verifying = ReplicaVerification(registry, self.exchange.compare, node_id=node_id, voters=voters)
        self.compacting = EpochCompaction(registry, DocumentQueries(self.hub), self.exchange.compare, voters)
        self.maintenance = ContextMaintenance(self.exchange)
        self.run_edits = RunEditService(
            registry, self.merged, self.hub, self.exchange, voters, cluster.leader, cluster.version
        )
        self.awaited = AwaitedValues(registry, self.merged, self.hub, self.run_edits)
        self._seals = StaleSealTask(registry, node_id=node_id, leads=cluster.leads, clock=host.clock)
        if self._is_held:
            registry.listen(self.merged.following)

    def report(self) -> cluster_pb2.ContextsStatus | None:
        """Return the status of the documents; None if this node stores none."""
        if not self._is_held:
            return None
        status, counts = self.documents.status, self.hub.counts
        return cluster_pb2.ContextsStatus(
            is_up=self.documents.is_up or status.is_idle,
            documents=counts.documents,
            loaded=counts.loaded,
            subscribers=len(self.hub.audience),
            worker_restarts=status.restarts,
            set_aside=status.set_aside,
        )

    async def run(self) -> None:
        """Run until cancelled, then answer the requests that were already accepted.

        Raises:
            ExceptionGroup: with a `StorageError` if the documents cannot be opened. The node must stop.
        """
        users = LongLivedTasks()
        if self._is_held:
            users.start("merged contexts", self.merged.run)
            users.start("exchange", self.exchange.run, restarts=True)
            users.start("seals", self._seals.run)
        async with LongLivedTasks() as tasks:
            tasks.start("documents", self.documents.run)  # it ends last, since it answers the accepted requests
            try:
                await users.run()
            finally:
                await self.hub.close()

    def hold_run_edits(self, is_needed: Callable[[], bool]) -> AbstractAsyncContextManager[None]:
        """Within the block, no workflow finishes a read or an edit of a context. Raises as `holding`."""
        return holding(self.exchange.compare, self.hub.node_id, self._voters, is_needed)

    async def fetch_edits(self, within_s: float) -> None:
        """Fetch the edits that other voters have and this node lacks. Raises as `replication.fetching.fetch_edits`."""
        following = self.merged.following

        def epoch_of(guid: bytes) -> int:
            record = following.record(guid)
            return record.epoch if record is not None else 0

        await fetch_edits(self.exchange, self.hub.node_id, self._voters(), epoch_of, within_s)


class _ReplicationListener:
    """Informs the replication about created and deleted documents and new epochs."""

    def __init__(self, exchange: ContextExchange) -> None:
        self._exchange = exchange

    def context_decided(self, event: ContextEvent) -> None:
        """Handle a committed change of a context."""
        match event.change:
            case ContextChange.DELETED:
                self._exchange.remove(event.guid)
            case ContextChange.EPOCH_STARTED:
                self._exchange.remove(event.guid)
                self._exchange.on_epoch_applied(ContextId(event.guid, event.epoch))
            case ContextChange.CREATED:
                self._exchange.on_epoch_applied(ContextId(event.guid, event.epoch))
            case (
                ContextChange.SEALED
                | ContextChange.UNSEALED
                | ContextChange.VERSION_SAVED
                | ContextChange.SCHEMA_EXTENDED
            ):
                pass

    def contexts_replaced(self) -> None:
        """Request missing edits now: a snapshot brings epochs without their events."""
        self._exchange.on_epoch_applied(None)


def _make_exchange(
    hub: DocumentHub, following: ContextReconciler, documents: Documents, host: Host, cluster: ClusterView
) -> ContextExchange:
    def epoch_of(guid: bytes) -> int:
        record = following.record(guid)
        return record.epoch if record is not None else 0

    def seal_of(guid: bytes) -> int:
        record = following.record(guid)
        return record.seal if record is not None else 0

    def worker_of() -> int:
        return documents.status.restarts

    dependencies = LinkDependencies(
        cluster.local, hub, hub.presence, epoch_of, seal_of, worker_of, following.create_if_missing, host
    )
    return ContextExchange(
        dependencies, cluster.peers, cluster.credentials, lambda: cluster.term() if cluster.leads() else 0
    )


class StartedOnDemand:
    """`Documents` whose worker starts with the first request, which waits for it."""

    def __init__(self, documents: Documents) -> None:
        self._documents = documents
        self._is_needed = asyncio.Event()
        self._has_started = False
        self._order = asyncio.Lock()

    @property
    def is_up(self) -> bool:
        """Whether the worker is running."""
        return self._documents.is_up

    @property
    def status(self) -> WorkerStatus:
        """Return the state of the worker."""
        return self._documents.status if self._is_needed.is_set() else WorkerStatus(is_idle=True)

    async def ask(self, request: worker_pb2.Request, on_early: OnEarly | None = None) -> worker_pb2.Response:
        """Send a request and return its response. See `DocumentWorker.ask`."""
        self._is_needed.set()
        async with self._order:  # requests that wait for the start keep their order
            for _ in range(0 if self._has_started else round(START_S / _POLL_S)):
                if self._documents.is_up:
                    break
                await asyncio.sleep(_POLL_S)
            self._has_started = True
        return await self._documents.ask(request, on_early)

    async def run(self) -> None:
        """Wait for the first request, then keep the worker running until cancelled. Raises as `Documents.run`."""
        await self._is_needed.wait()
        await self._documents.run()
