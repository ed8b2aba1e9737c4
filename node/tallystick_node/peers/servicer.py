"""Accept streams of other nodes, and pass their messages to consensus.

- A peer has one stream. A newer one (of a higher incarnation, or a later one of the same) replaces it, and further
  frames of the old one are ignored. `streams.py` decides which process of a peer is the newest.
- After `update`, messages of removed and replaced nodes are ignored.
- An invalid frame ends its stream, and none of its messages is used.
- A stream uses the memory of one frame and of gRPC's flow control window.
- Frames can arrive over TCP instead of the stream: see `tcp.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection
from typing import Final

import grpc

from tallystick._generated import log_pb2
from tallystick._generated.peer_pb2 import LinkStatus
from tallystick_node.consensus.interfaces import Receiver
from tallystick_node.peers.admission import PeerAdmission
from tallystick_node.peers.counters import IncomingCounters, Refusal
from tallystick_node.peers.grpc_setup import LINK_METHOD, PEER_SERVICE
from tallystick_node.peers.identity import LocalNode, PeerIdentity
from tallystick_node.peers.member_logs import MemberLogs
from tallystick_node.peers.refusals import PeerRefusedError
from tallystick_node.peers.send_queue import BadFrameError, FrameTooLargeError, split_frame
from tallystick_node.peers.streams import Incarnations, Stream, Streams
from tallystick_node.peers.tcp import FramesPort, IncomingTCP
from tallystick_node.versions import NEWEST_VERSION, OLDEST_VERSION

_log: Final = logging.getLogger(__name__)


class PeerServicer:
    """Implements `PeerService.Link`.

    Attributes:
        admission: checks callers, also for the other services for peers.
        processes: newest process of each peer, also for the other services.
        frames_port: port for frames over TCP, also for edits of contexts.

    Args:
        local: this node.
        member_ids: ids of the members. This node's own may be included.
        receiver: gets the messages, on the event loop.
        require_certificate: links run over TLS, and a caller's certificate must contain the name of its node.
        members: returns the newest members of this node's log, for callers.
        version: returns the minor peer version that the cluster uses.
        decided_members: returns the newest committed members.
        logs: log positions that the members acknowledged; None: none are known.
        frames_port: accepts messages of peers over TCP; None: they arrive over gRPC.
    """

    def __init__(
        self,
        local: LocalNode,
        member_ids: Collection[str],
        receiver: Receiver,
        *,
        require_certificate: bool,
        members: Callable[[], log_pb2.Members] = log_pb2.Members,
        version: Callable[[], int] = lambda: OLDEST_VERSION,
        decided_members: Callable[[], log_pb2.Members] = log_pb2.Members,
        logs: MemberLogs | None = None,
        frames_port: FramesPort | None = None,
    ) -> None:
        self._local = local
        self._receiver = receiver
        self._members = members
        self._decided_members = decided_members
        self.frames_port: Final = frames_port
        self.admission: Final = PeerAdmission(
            local, member_ids, require_certificate=require_certificate, version=version
        )
        self.processes: Final = Incarnations(logs or MemberLogs(local.node_id, local.data_id))
        self._streams: Streams[Stream] = Streams(self.admission, self.processes)
        self.counters = IncomingCounters()

    @property
    def versions(self) -> dict[str, int]:
        """Newest minor peer version that each connected node reads."""
        return {stream.caller.node_id: stream.caller.minor_version for stream in self._streams}

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the method with a server, which should have `SERVER_OPTIONS`.

        Frames arrive as bytes, so that their size is checked before they are parsed.
        """
        handler = grpc.stream_stream_rpc_method_handler(
            self._link, request_deserializer=None, response_serializer=LinkStatus.SerializeToString
        )
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(PEER_SERVICE, {LINK_METHOD: handler}),))

    @property
    def connected(self) -> frozenset[str]:
        """Peers with an open stream to this node."""
        return frozenset(stream.caller.node_id for stream in self._streams)

    def update(self, member_ids: Collection[str]) -> None:
        """Set the members, and end the streams of other nodes. This node's own id may be included."""
        self.admission.update(member_ids)
        self._streams.update()

    def close(self) -> None:
        """End all streams, and refuse new ones."""
        self._streams.close()

    async def _link(self, frames: AsyncIterator[bytes], context: grpc.aio.ServicerContext[bytes, LinkStatus]) -> None:
        admitted = self._admit(self._streams.check(context))
        if isinstance(admitted, PeerRefusedError):
            self._record_refusal(context, admitted)
            await admitted.abort(context)
        tcp = IncomingTCP(admitted, self.frames_port, lambda frame: self._take(admitted.caller.node_id, frame))
        try:
            await context.write(self._status(tcp.ticket))
            refused = await self._serve(admitted, frames, tcp)
            self._streams.remove(admitted)
            if refused is not None:
                self._record_refusal(context, refused)
                await refused.abort(context)
        finally:
            tcp.close()  # after the stream, whose status has the reason
            self._streams.remove(admitted)

    def _status(self, frames_ticket: bytes) -> LinkStatus:
        return LinkStatus(
            node_id=self._local.node_id,
            members=self._members(),
            version=NEWEST_VERSION,
            decided_members=self._decided_members(),
            member_logs=self.processes.logs.to_proto(),
            frames_address=self.frames_port.address if self.frames_port is not None else "",
            frames_ticket=frames_ticket,
            encryption=self._local.encryption,
        )

    def _admit(self, checked: PeerIdentity | PeerRefusedError) -> Stream | PeerRefusedError:
        """Register a new stream for its node."""
        if isinstance(checked, PeerRefusedError):
            return checked
        stream = Stream(checked)
        self._streams.add(stream)
        self.counters.accepted += 1
        self.admission.refused_callers.accepted(checked.node_id)
        return stream

    async def _serve(self, stream: Stream, frames: AsyncIterator[bytes], tcp: IncomingTCP) -> PeerRefusedError | None:
        """Pass messages on until either side ends the stream. Return the reason if this node did."""
        reading = asyncio.create_task(self._read(stream, frames, tcp))
        try:
            await asyncio.wait({reading, stream.ended}, return_when=asyncio.FIRST_COMPLETED)
            return stream.ended.result() if stream.ended.done() else reading.result()
        finally:
            if not reading.done():
                reading.cancel()
                await asyncio.wait({reading})

    async def _read(self, stream: Stream, frames: AsyncIterator[bytes], tcp: IncomingTCP) -> PeerRefusedError | None:
        async for data in frames:
            if stream.ended.done():
                return None
            refused = tcp.take_grpc(data)
            if refused is not None:
                return refused
        return None

    def _take(self, peer_id: str, data: bytes) -> PeerRefusedError | None:
        """Pass the messages of a frame on, or return the reason why it is refused."""
        try:
            messages = split_frame(data)
        except FrameTooLargeError as error:
            return PeerRefusedError(Refusal.FRAME_TOO_LARGE, f"Node {peer_id} sent {error}.")
        except BadFrameError as error:
            return PeerRefusedError(Refusal.BAD_FRAME, f"Node {peer_id} sent an invalid message: {error}.")
        self.counters.frames += 1
        self.counters.messages += len(messages)
        for message in messages:
            if message.HasField("member_logs"):
                self.processes.logs.learn(message.member_logs)
            else:
                self._receiver.receive(peer_id, message)
        return None

    def _record_refusal(self, context: grpc.aio.ServicerContext[bytes, LinkStatus], refused: PeerRefusedError) -> None:
        self.counters.refused[refused.refusal] += 1
        self.admission.refused_callers.log(context, refused)
