"""Replicates this node's documents with all members: outgoing and incoming streams, and comparisons.

- Each member has one outgoing queue that outlives its streams; unacknowledged edits are announced on the next stream.
- Edits use a connection of their own, apart from that of Raft.
- `fetch_edits` gets all edits that other voters have and this node lacks, for a backup.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final

import grpc

from tallystick._common.cancellation import raise_if_cancelled
from tallystick._common.long_lived import LongLivedTasks
from tallystick._generated import maintenance_pb2, peer_pb2, worker_pb2
from tallystick.errors import Reason, TallystickError, Unavailable
from tallystick.v1 import context_pb2
from tallystick_node.contexts.hub.hub import LocalEdit
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.replication.anti_entropy import AntiEntropy, Comparer
from tallystick_node.contexts.replication.backup_holds import BackupHolds
from tallystick_node.contexts.replication.coverage import Coverage
from tallystick_node.contexts.replication.limits import MISSING_DOCUMENTS
from tallystick_node.contexts.replication.outgoing_queue import OutgoingQueue
from tallystick_node.contexts.replication.outgoing_stream import ContextLink, LinkDependencies
from tallystick_node.contexts.replication.receiver import ReceiverCounters, ReceiverDependencies
from tallystick_node.contexts.replication.servicer import MAINTENANCE_METHOD, MAINTENANCE_SERVICE, ContextServicer
from tallystick_node.contexts.replication.turns import Turns
from tallystick_node.contexts.services.document_comparison import Compare, find_differences
from tallystick_node.peers.grpc_setup import PeerCredentials, open_channel
from tallystick_node.peers.identity import LocalNode, to_metadata
from tallystick_node.peers.refusals import describe
from tallystick_node.peers.servicer import PeerServicer
from tallystick_node.peers.tcp import TCPDialler

_DIFFS: Final = 2
"""Diffs to wait for, since the first one may have been on its way before it was asked for."""
_RESTORE_PAUSE_S: Final = 0.05


class _Peer:
    """State kept for another member."""

    def __init__(self, endpoint: str, outbox: OutgoingQueue) -> None:
        self.endpoint = endpoint
        self.outbox = outbox
        self.link: ContextLink | None = None
        self.compare: Compare | None = None
        self.channel: grpc.aio.Channel | None = None
        self.anti_entropy: AntiEntropy | None = None


class ContextExchange:
    """Replication with all other members. `run` holds the outgoing streams; `add_to` serves the incoming ones.

    Attributes:
        coverage: how much of other nodes' logs is stored here; used by the hub.
        counters: counts of data received from other nodes.
        restoring: is `DocumentService.restoring`.

    Args:
        dependencies: objects shared by all links.
        peers: incoming side of the Raft links, whose admission, processes and port for frames are shared.
        credentials: TLS credentials, or None to connect without TLS.
        led_term: as for `Turns`.
    """

    def __init__(
        self,
        dependencies: LinkDependencies,
        peers: PeerServicer,
        credentials: PeerCredentials | None,
        led_term: Callable[[], int] = lambda: 0,
    ) -> None:
        self._dependencies = dependencies
        self._credentials = credentials
        self._rng = random.Random(dependencies.host.random_bytes(16))
        self._peers: dict[str, _Peer] = {}
        self._holds = BackupHolds()
        self._turns = Turns(led_term, dependencies.host.random_bytes)
        self.restoring: Sequence[tuple[bytes, int]] = ()
        self._tasks = LongLivedTasks()
        self._worker = dependencies.worker_of()
        self.coverage: Final = Coverage(self._ask, dependencies.worker_of)
        handles = itertools.count(self._rng.getrandbits(62) + 1)
        receiving = ReceiverDependencies(
            dependencies.documents,
            dependencies.here,
            dependencies.epoch_of,
            self.coverage,
            next_handle=lambda: next(handles),
            begin=dependencies.begin,
            on_lost=self.remove,
        )
        self.counters: Final[ReceiverCounters] = receiving.counters
        self._servicer = ContextServicer(dependencies.local, peers, receiving, self.compare_own, self._own_maintenance)

    @property
    def connected(self) -> frozenset[str]:
        """Ids of the peers that have accepted this node's stream."""
        return frozenset(
            peer_id for peer_id, peer in self._peers.items() if peer.link is not None and peer.link.is_connected
        )

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the gRPC methods on a server."""
        self._servicer.add_to(server)

    def close(self) -> None:
        """End the incoming streams and refuse new ones."""
        self._servicer.close()

    # Called by the hub.

    def push(self, local: LocalEdit) -> None:
        """Send an edit of this node to every member; without an update, announce its number to get acknowledgements."""
        push = peer_pb2.ContextPush(
            id=local.document.to_proto(), number=local.number, update=local.update, edit=local.edit, log=local.log
        )
        size_bytes = push.ByteSize()
        worker = self._dependencies.worker_of()
        is_another = worker != self._worker
        self._worker = worker
        for peer in self._peers.values():
            if is_another:  # the old worker may have merged edits whose answers were lost
                peer.outbox.offer_next_edits()
            peer.outbox.push(push, size_bytes)

    def push_presence(self, guid: bytes, states: Sequence[context_pb2.PresenceState]) -> None:
        """Send presence data of this node's clients to every connected member."""
        for peer in self._peers.values():
            peer.outbox.put_presence(guid, states)

    def on_epoch_applied(self, document: ContextId | None) -> None:
        """Notify incoming streams that this node has applied a document's new epoch. None: of any documents."""
        self._servicer.on_epoch_applied(document)

    def remove(self, guid: bytes) -> None:
        """Remove what is known of a document that was deleted, was lost here, or has a new epoch."""
        self.coverage.remove(guid)
        for peer in self._peers.values():
            peer.outbox.remove(guid)

    # Comparisons.

    async def compare_own(self, request: peer_pb2.CompareContextsRequest) -> peer_pb2.CompareContextsReply:
        """Answer a comparison request for this node. Raises as `DocumentWorker.ask`."""
        if action := request.backup_hold:
            return peer_pb2.CompareContextsReply(is_held=self._holds.answer(action, request.backup_node_id))
        if request.HasField("turn"):
            return peer_pb2.CompareContextsReply(turn=await self._turns.answer(request.guid, request.turn))
        ranges = worker_pb2.Ranges(compare=request)
        seal = self._dependencies.seal_of(request.guid) if request.guid else 0
        restoring = {writer for guid, writer in self.restoring if guid == request.guid}
        reply = (await self._dependencies.documents.ask(request.guid, worker_pb2.Request(ranges=ranges))).ranges
        reply.seal = seal  # read before the request, so the compared content has all edits merged until then
        reply.restoring.extend(sorted(restoring))
        return reply

    async def compare(self, node_id: str, request: peer_pb2.CompareContextsRequest) -> peer_pb2.CompareContextsReply:
        """Send a comparison request to a member or this node, and return the reply.

        Raises:
            Unavailable: UNREACHABLE, the member is unknown or does not answer.
        """
        if node_id == self._dependencies.local.node_id:
            return await self.compare_own(request)
        peer = self._peers.get(node_id)
        if peer is None or peer.compare is None:
            raise Unavailable(f"node {node_id} is not a known member", reason=Reason.UNREACHABLE)
        return await peer.compare(request)

    async def fetch_document(self, document: ContextId, within_s: float, writer: int = 0) -> list[str]:
        """Fetch the edits of a document that any member has now. Return the members of which that was not possible.

        `writer` identifies a restore. If two nodes work on the same one, the node with the higher id gives way.
        """
        request = peer_pb2.CompareContextsRequest(guid=document.guid)
        ours = (await self.compare_own(request)).documents

        async def fetch_from(peer_id: str) -> bool:
            try:
                async with asyncio.timeout(within_s):
                    while writer in (reply := await self.compare(peer_id, request)).restoring:
                        if peer_id < self._dependencies.local.node_id:
                            return False
                        await asyncio.sleep(_RESTORE_PAUSE_S)
                    theirs = reply.documents
                    if theirs and theirs[0].id.epoch != document.epoch:
                        return False
                    if theirs and theirs != ours:
                        await self.fetch_edits(peer_id, document)
            except TimeoutError, TallystickError:
                return False
            return True

        peer_ids = sorted(self._peers)
        fetched = await asyncio.gather(*map(fetch_from, peer_ids))
        return [peer_id for peer_id, is_fetched in zip(peer_ids, fetched, strict=True) if not is_fetched]

    async def fetch_edits(self, peer_id: str, document: ContextId) -> None:
        """Fetch the edits of a document that one member has now. The caller sets a timeout."""
        for _ in range(_DIFFS):
            await self.coverage.next_diff(peer_id, document)

    # Maintenance.

    async def maintenance(
        self, node_id: str, request: maintenance_pb2.MaintenanceRequest
    ) -> maintenance_pb2.MaintenanceReply:
        """Send a request of maintenance to a member or this node, and return the reply. Raises as `compare`."""
        local = self._dependencies.local
        if node_id == local.node_id:
            return await self._own_maintenance(request)
        peer = self._peers.get(node_id)
        if peer is None or peer.channel is None:
            raise Unavailable(f"node {node_id} is not a known member", reason=Reason.UNREACHABLE)
        return await _ask_maintenance(local, node_id, peer.channel, request)

    async def _own_maintenance(self, request: maintenance_pb2.MaintenanceRequest) -> maintenance_pb2.MaintenanceReply:
        return (
            await self._dependencies.documents.ask(request.id.guid, worker_pb2.Request(maintenance=request))
        ).maintenance

    # Members.

    @property
    def member_ids(self) -> list[str]:
        """Ids of all members, including this node."""
        return [self._dependencies.local.node_id, *self._peers]

    def update(self, members: Mapping[str, str]) -> None:
        """Replace the members, given by id and peer endpoint. This node's own entry is ignored."""
        wanted = {
            peer_id: endpoint for peer_id, endpoint in members.items() if peer_id != self._dependencies.local.node_id
        }
        self._servicer.update()
        ended = {peer_id: peer for peer_id, peer in self._peers.items() if wanted.get(peer_id) != peer.endpoint}
        for peer_id in ended:
            del self._peers[peer_id]
            self._tasks.cancel(f"context link to {peer_id}")
        for peer_id, endpoint in wanted.items():
            if peer_id not in self._peers:
                before = ended.get(peer_id)
                peer = self._peers[peer_id] = _Peer(endpoint, before.outbox if before else OutgoingQueue())
                self._tasks.start(f"context link to {peer_id}", partial(self._run_link, peer_id, peer), restarts=True)

    async def run(self) -> None:
        """Hold the streams to all members until cancelled."""
        await self._tasks.run()

    async def _run_link(self, peer_id: str, peer: _Peer) -> None:
        channel = open_channel(self._dependencies.host, peer_id, peer.endpoint, self._credentials)
        dialler = TCPDialler(peer_id, peer.endpoint, self._credentials, logs=False)  # the Raft link logs its failures
        peer.link = ContextLink(self._dependencies, peer_id, peer.outbox, dialler)
        peer.channel = channel
        peer.compare = Comparer(self._dependencies.local, peer_id, channel)
        peer.anti_entropy = AntiEntropy(
            self.compare_own,
            peer.compare,
            lambda: self._servicer.stream_of(peer_id),
            self._dependencies.epoch_of,
            random.Random(self._rng.random()),
        )
        try:
            async with LongLivedTasks() as tasks:
                tasks.start(f"compare documents with {peer_id}", peer.anti_entropy.run, restarts=True)
                await peer.link.run(channel)
        finally:
            peer.compare = peer.channel = None
            await channel.close(None)

    def _ask(self, peer_id: str, document: ContextId) -> bool:
        stream = self._servicer.stream_of(peer_id)
        if stream is not None:
            stream.ask(document)
        return stream is not None


async def fetch_edits(
    exchange: ContextExchange, node_id: str, voters: Collection[str], epoch_of: Callable[[bytes], int], within_s: float
) -> None:
    """Wait until this node has every edit that a majority had on disk at the time of the call.

    Args:
        node_id: id of this node.
        epoch_of: returns the epoch of a document in this node's log; 0 if it does not exist.

    Raises:
        Unavailable: BEHIND, a majority did not answer, or edits did not arrive in time.
    """

    async def fetch_from(peer_id: str) -> None:
        found = await find_differences(
            exchange.compare_own, lambda asked: exchange.compare(peer_id, asked), MISSING_DOCUMENTS, random.Random(0)
        )
        wanted = [each.document for each in found if each.theirs]
        for _ in range(_DIFFS):
            current = [document for document in wanted if epoch_of(document.guid) == document.epoch]
            await asyncio.gather(*(exchange.coverage.next_diff(peer_id, document) for document in current))

    others = [voter for voter in sorted(voters) if voter != node_id]
    failed: list[str] = []
    try:
        async with asyncio.timeout(within_s):
            for peer_id, outcome in zip(
                others, await asyncio.gather(*map(fetch_from, others), return_exceptions=True), strict=True
            ):
                if isinstance(outcome, TallystickError):
                    failed.append(f"{peer_id}: {outcome}")
                elif isinstance(outcome, BaseException):
                    raise outcome
    except TimeoutError:
        message = f"could not fetch the newest edits of documents from other nodes within {within_s:g} s"
        raise Unavailable(message, reason=Reason.BEHIND) from None
    if 2 * len(failed) >= len(voters):
        raise Unavailable(f"cannot compare documents with a majority: {failed[0]}", reason=Reason.BEHIND)


async def _ask_maintenance(
    local: LocalNode, peer_id: str, channel: grpc.aio.Channel, request: maintenance_pb2.MaintenanceRequest
) -> maintenance_pb2.MaintenanceReply:
    """Send a request to a peer and return the reply. The caller sets a timeout.

    Raises:
        Unavailable: UNREACHABLE, the peer did not answer or refused.
    """
    method: grpc.aio.UnaryUnaryMultiCallable[maintenance_pb2.MaintenanceRequest, maintenance_pb2.MaintenanceReply] = (
        channel.unary_unary(
            f"/{MAINTENANCE_SERVICE}/{MAINTENANCE_METHOD}",
            maintenance_pb2.MaintenanceRequest.SerializeToString,
            maintenance_pb2.MaintenanceReply.FromString,
        )
    )
    call = method(request, metadata=to_metadata(local), wait_for_ready=False)
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        raise_if_cancelled()
        raise Unavailable(f"node {peer_id} did not answer: {describe(error)}", reason=Reason.UNREACHABLE) from error
    finally:
        call.cancel()
