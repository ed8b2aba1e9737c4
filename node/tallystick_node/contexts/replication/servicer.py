"""Serves streams of edits from other nodes, and comparisons with this node's documents.

- Peers are admitted as for Raft links. Over TLS, the certificate must name the node. The stream of a removed member
  ends.
- Each peer has one stream; a newer one replaces it.
- A frame that breaks the protocol ends its stream.
- Frames may arrive over TCP instead of the gRPC stream, see `peers/tcp.py`. Either way they are handled one
  after another, and reading pauses while one is waiting. Acknowledgements return over TCP if the peer asks for that.
- A stream uses memory for one frame, the flow control window behind it, and the tables of `MissingUpdates` and
  `Replies`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import grpc
from google.protobuf.message import DecodeError

from tallystick._common.frames import FrameConnection
from tallystick._generated import maintenance_pb2, peer_pb2
from tallystick.errors import TallystickError
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.replication.limits import COMPARED_PREFIXES, COMPARES_AT_ONCE
from tallystick_node.contexts.replication.missing_updates import TooManyMissingError
from tallystick_node.contexts.replication.receiver import Receiver, ReceiverDependencies, Replies
from tallystick_node.contexts.services.document_comparison import Compare
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.grpc_setup import COMPARE_METHOD, CONTEXT_LINK_METHOD, PEER_SERVICE
from tallystick_node.peers.identity import LocalNode, PeerIdentity
from tallystick_node.peers.refusals import PeerRefusedError
from tallystick_node.peers.send_queue import BadFrameError
from tallystick_node.peers.servicer import PeerServicer
from tallystick_node.peers.streams import Stream, Streams
from tallystick_node.peers.tcp import IncomingTCP

_log: Final = logging.getLogger(__name__)

type _LinkContext = grpc.aio.ServicerContext[bytes, peer_pb2.ContextReply]
type _CompareContext = grpc.aio.ServicerContext[bytes, peer_pb2.CompareContextsReply]
type _MaintenanceContext = grpc.aio.ServicerContext[bytes, maintenance_pb2.MaintenanceReply]
type _Maintenance = Callable[[maintenance_pb2.MaintenanceRequest], Awaitable[maintenance_pb2.MaintenanceReply]]

MAINTENANCE_SERVICE: Final = "tallystick.peer.v1.ContextMaintenanceService"
MAINTENANCE_METHOD: Final = "Maintain"


class _Stream(Stream):
    """Accepted stream of a peer, with its receiver."""

    def __init__(self, caller: PeerIdentity, receiving: ReceiverDependencies) -> None:
        super().__init__(caller)
        self.replies = Replies()
        self.receiver = Receiver(receiving, caller.node_id, self.replies)
        self.acks_to: FrameConnection | None = None  # None: the gRPC stream
        self.frames: asyncio.Queue[bytes] = asyncio.Queue()  # bounded, because reading pauses while a frame is queued


class ContextServicer:
    """`PeerService.ContextLink`, `PeerService.CompareContexts` and `ContextMaintenanceService` of this node.

    Attributes:
        refused: number of streams and requests that this node refused or ended, by reason.

    Args:
        local: this node.
        peers: incoming side of the Raft links, whose admission, processes and port for frames are shared.
        receiving: objects that all receivers share.
        ours: compares documents of this node.
        maintenance: answers requests of `ContextMaintenanceService` for this node.
    """

    def __init__(
        self,
        local: LocalNode,
        peers: PeerServicer,
        receiving: ReceiverDependencies,
        ours: Compare,
        maintenance: _Maintenance,
    ) -> None:
        self._local = local
        self._admission = peers.admission
        self._frames_port = peers.frames_port
        self._dependencies = receiving
        self._ours = ours
        self._own_maintenance = maintenance
        self._streams: Streams[_Stream] = Streams(peers.admission, peers.processes)
        self._lives: dict[str, tuple[str, int]] = {}
        self._comparing = 0
        self.refused: Counter[Refusal] = Counter()

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the gRPC methods on a server."""
        link = grpc.stream_stream_rpc_method_handler(
            self._link, request_deserializer=None, response_serializer=peer_pb2.ContextReply.SerializeToString
        )
        compare = grpc.unary_unary_rpc_method_handler(
            self._compare,
            request_deserializer=None,
            response_serializer=peer_pb2.CompareContextsReply.SerializeToString,
        )
        handlers = {CONTEXT_LINK_METHOD: link, COMPARE_METHOD: compare}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(PEER_SERVICE, handlers),))
        maintenance = grpc.unary_unary_rpc_method_handler(
            self._maintenance,
            request_deserializer=None,
            response_serializer=maintenance_pb2.MaintenanceReply.SerializeToString,
        )
        server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(MAINTENANCE_SERVICE, {MAINTENANCE_METHOD: maintenance}),)
        )

    def stream_of(self, peer_id: str) -> Receiver | None:
        """Return the receiver of a peer's stream, or None."""
        stream = self._streams.of(peer_id)
        return stream.receiver if stream is not None else None

    def on_epoch_applied(self, document: ContextId | None) -> None:
        """Notify all streams that this node has applied a document's epoch. None: of any documents."""
        for stream in self._streams:
            stream.receiver.on_epoch_applied(document)

    def update(self) -> None:
        """End the streams of removed members."""
        self._lives = {
            peer_id: life for peer_id, life in self._lives.items() if self._admission.check_member(peer_id) is None
        }
        self._streams.update()

    def close(self) -> None:
        """End all streams and refuse new ones."""
        self._streams.close()

    # Streams.

    async def _link(self, frames: AsyncIterator[bytes], context: _LinkContext) -> None:
        admitted = self._admit(self._streams.check(context))
        if isinstance(admitted, PeerRefusedError):
            self._record_refusal(context, admitted)
            await admitted.abort(context)
        tcp = IncomingTCP(admitted, self._frames_port, lambda frame: _put(admitted, tcp, frame))
        try:
            await context.write(self._accept_reply(tcp))
            refused = await self._serve(admitted, frames, tcp, context)
            self._streams.remove(admitted)
            if refused is not None:
                self._record_refusal(context, refused)
                await refused.abort(context)
        finally:
            tcp.close()  # closed after the stream, whose status has the reason
            self._streams.remove(admitted)

    def _accept_reply(self, tcp: IncomingTCP) -> peer_pb2.ContextReply:
        address = self._frames_port.address if self._frames_port is not None else ""
        return peer_pb2.ContextReply(node_id=self._local.node_id, frames_address=address, frames_ticket=tcp.ticket)

    def _admit(self, checked: PeerIdentity | PeerRefusedError) -> _Stream | PeerRefusedError:
        """Register an accepted stream, which replaces an older one of the same node."""
        if isinstance(checked, PeerRefusedError):
            return checked
        life = (checked.data_id, checked.incarnation)
        if self._lives.get(checked.node_id) != life:
            self._lives[checked.node_id] = life
            self._dependencies.coverage.remove_node(checked.node_id)
        stream = _Stream(checked, self._dependencies)
        self._streams.add(stream)
        for document in self._dependencies.coverage.needed_from(checked.node_id):
            stream.receiver.ask(document)
        return stream

    async def _serve(
        self, stream: _Stream, frames: AsyncIterator[bytes], tcp: IncomingTCP, context: _LinkContext
    ) -> PeerRefusedError | None:
        """Handle a stream until it ends; return the reason if this node refused it."""
        tasks: list[asyncio.Task[PeerRefusedError | None]] = [
            asyncio.create_task(_read(stream, frames, tcp)),
            asyncio.create_task(_take(stream, tcp)),
            asyncio.create_task(_answer(stream, context)),
            asyncio.create_task(stream.receiver.run()),
        ]
        try:
            await asyncio.wait({*tasks, stream.ended}, return_when=asyncio.FIRST_COMPLETED)
            if stream.ended.done():
                return stream.ended.result()
            results = [task.result() for task in tasks if task.done()]  # checks all tasks, so that no exception is lost
            return next((refused for refused in results if refused is not None), None)
        finally:
            for task in tasks:
                task.cancel()
            try:
                await asyncio.wait(tasks)
            finally:  # gRPC cancels the wait if the peer has cancelled its call
                await stream.receiver.close()

    # Comparisons.

    async def _compare(self, data: bytes, context: _CompareContext) -> peer_pb2.CompareContextsReply:
        checked = self._streams.check(context)
        answer = checked if isinstance(checked, PeerRefusedError) else await self._answer_compare(checked, data)
        if isinstance(answer, PeerRefusedError):
            self._record_refusal(context, answer)
            await answer.abort(context)
        return answer

    async def _maintenance(self, data: bytes, context: _MaintenanceContext) -> maintenance_pb2.MaintenanceReply:
        checked = self._streams.check(context)
        answer = checked if isinstance(checked, PeerRefusedError) else await self._answer_maintenance(checked, data)
        if isinstance(answer, PeerRefusedError):
            self._record_refusal(context, answer)
            await answer.abort(context)
        return answer

    async def _answer_maintenance(
        self, caller: PeerIdentity, data: bytes
    ) -> maintenance_pb2.MaintenanceReply | PeerRefusedError:
        try:
            return await self._own_maintenance(maintenance_pb2.MaintenanceRequest.FromString(data))
        except DecodeError:
            return PeerRefusedError(Refusal.BAD_FRAME, f"Node {caller.node_id} sent an invalid request.")
        except TallystickError as error:
            return PeerRefusedError(Refusal.OVERLOADED, f"This node cannot use its documents: {error.message}")

    async def _answer_compare(
        self, caller: PeerIdentity, data: bytes
    ) -> peer_pb2.CompareContextsReply | PeerRefusedError:
        if self._comparing >= COMPARES_AT_ONCE:
            return PeerRefusedError(
                Refusal.OVERLOADED, "This node already compares documents with too many others: retry later."
            )
        self._comparing += 1
        try:
            request = peer_pb2.CompareContextsRequest.FromString(data)
            if len(request.prefixes) > COMPARED_PREFIXES:
                return PeerRefusedError(
                    Refusal.BAD_FRAME, f"Node {caller.node_id} asked for more than {COMPARED_PREFIXES} ranges."
                )
            return await self._ours(request)
        except DecodeError:
            return PeerRefusedError(Refusal.BAD_FRAME, f"Node {caller.node_id} sent an invalid request.")
        except TallystickError as error:
            return PeerRefusedError(Refusal.OVERLOADED, f"This node cannot read its documents: {error.message}")
        finally:
            self._comparing -= 1

    def _record_refusal(
        self, context: _LinkContext | _CompareContext | _MaintenanceContext, refused: PeerRefusedError
    ) -> None:
        self.refused[refused.refusal] += 1
        self._admission.refused_callers.log_non_member(context, refused)
        if refused.refusal in (Refusal.BAD_FRAME, Refusal.FRAME_TOO_LARGE):
            extra = {"event": "context_stream_refused", "refusal": refused.refusal.value, "why": refused.sentence}
            _log.warning("refused edits of a peer", extra=extra)


def _put(stream: _Stream, tcp: IncomingTCP, frame: bytes) -> None:
    """Queue a frame that arrived over TCP, and pause reading if others are waiting."""
    if not stream.frames.empty():
        tcp.pause_reading()
    stream.frames.put_nowait(frame)


async def _read(stream: _Stream, frames: AsyncIterator[bytes], tcp: IncomingTCP) -> PeerRefusedError | None:
    """Read the gRPC stream to its end, one frame at a time."""
    async for data in frames:
        refused = tcp.take_grpc(data)
        if refused is not None:
            return refused
        await stream.frames.join()
    return None


async def _take(stream: _Stream, tcp: IncomingTCP) -> PeerRefusedError | None:
    """Handle queued frames in order until one is refused; return the reason."""
    peer_id = stream.caller.node_id
    while True:
        data = await stream.frames.get()
        if stream.ended.done():
            return None
        try:
            frame = peer_pb2.ContextFrame.FromString(data)
            if frame.reads_acks:
                stream.acks_to = tcp.used_connection
            await stream.receiver.take(frame)
        except DecodeError:
            return PeerRefusedError(Refusal.BAD_FRAME, f"Node {peer_id} sent an invalid message.")
        except BadFrameError as error:
            return PeerRefusedError(Refusal.BAD_FRAME, f"Node {peer_id} sent an invalid message: {error}.")
        except TooManyMissingError as error:
            return PeerRefusedError(Refusal.OVERLOADED, f"Too much data of node {peer_id} is waiting here: {error}.")
        stream.frames.task_done()
        if stream.frames.empty():
            tcp.resume_reading()


async def _answer(stream: _Stream, context: _LinkContext) -> None:
    while True:
        reply = await stream.replies.take()
        if reply.acks and stream.acks_to is not None:
            await stream.acks_to.writable()
            stream.acks_to.send(peer_pb2.ContextReply(acks=reply.acks).SerializeToString(), at_once=True)
            del reply.acks[:]
            if not reply.behind:
                continue
        try:
            await context.write(reply)
        except grpc.aio.InternalError:  # the peer disconnected, and gRPC has not cancelled this call yet
            return
