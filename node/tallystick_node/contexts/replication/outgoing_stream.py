"""Outgoing stream of edits to one peer: connects, sends, and handles the peer's acknowledgements and requests.

- It has its own connection, so edits never delay messages of Raft.
- It reconnects until cancelled. The Raft link logs refusals; here only the last reason is kept.
- One task writes frames, each with edits, announcements and at most one part of a diff.
- If the peer accepts frames over TCP, all frames are sent there, and acknowledgements return there. Its other
  replies arrive on the gRPC stream.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

import grpc
from google.protobuf.message import DecodeError
from msgspec import Struct

from tallystick._common.cancellation import raise_if_cancelled
from tallystick._generated import peer_pb2, worker_pb2
from tallystick._generated.peer_pb2 import ContextFrame, ContextReply
from tallystick.errors import TallystickError
from tallystick.v1 import context_pb2
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.interfaces import LocalDocuments, LocalPresence
from tallystick_node.contexts.replication.limits import (
    CONTEXT_FRAME_BYTES,
    DIFF_EDITS_BYTES,
    DIFFS_AT_ONCE,
    DIFFS_WANTED,
    PARTS_QUEUED,
)
from tallystick_node.contexts.replication.outgoing_queue import OutgoingQueue
from tallystick_node.host import periodic
from tallystick_node.host.interface import Host
from tallystick_node.peers.grpc_setup import BACKOFF_MAX_S, CONTEXT_LINK_METHOD, PEER_SERVICE, Backoff
from tallystick_node.peers.identity import LocalNode, to_metadata
from tallystick_node.peers.limits import HANDSHAKE_S
from tallystick_node.peers.refusals import describe
from tallystick_node.peers.tcp import OutgoingTCP, TCPDialler

_log: Final = logging.getLogger(__name__)

type _Send = Callable[[bytes], Awaitable[str]]
"""Sends a frame once there is space for it; returns an error text, or an empty string."""

_READS_ACKS: Final = ContextFrame(reads_acks=True).SerializeToString()
"""Sets that field in the serialized frame that it is appended to."""


class ContextLinkCounters(Struct):
    """Counts of the outgoing stream to one peer."""

    connects: int = 0
    tcp_connects: int = 0
    """Connections whose frames were sent over TCP."""
    frames: int = 0
    pushes: int = 0
    size_bytes: int = 0
    acks: int = 0
    behind: int = 0


class LinkDependencies(Struct, frozen=True):
    """Objects that all links of a node share.

    Attributes:
        epoch_of: returns the epoch of a document in this node's log; 0 if it does not exist.
        seal_of: returns `ContextRecord.seal` of a document; 0 if it is writable.
        worker_of: returns the number of the current document worker, which increases with each restart.
        begin: has the worker create a document, or start its current epoch, before further requests for it.
    """

    local: LocalNode
    documents: LocalDocuments
    here: LocalPresence
    epoch_of: Callable[[bytes], int]
    seal_of: Callable[[bytes], int]
    worker_of: Callable[[], int]
    begin: Callable[[bytes], None]
    host: Host


class ContextLink:
    """Stream from this node to one peer; `run` holds it.

    Attributes:
        counters: counts of this stream.
        last_failure: why the last stream ended or was refused.

    Args:
        dialler: opens TCP connections for the frames; None to use only gRPC.
    """

    def __init__(
        self, dependencies: LinkDependencies, peer_id: str, outbox: OutgoingQueue, dialler: TCPDialler | None = None
    ) -> None:
        self.peer_id: Final = peer_id
        self.counters: Final = ContextLinkCounters()
        self.last_failure = ""
        self._dependencies = dependencies
        self._outbox = outbox
        self._dialler = dialler
        self._backoff = Backoff(random.Random(dependencies.host.random_bytes(16)))
        self._connected = False

    @property
    def is_connected(self) -> bool:
        """Whether the peer has accepted the stream."""
        return self._connected

    async def run(self, channel: grpc.aio.Channel) -> None:
        """Hold the stream until cancelled, and reconnect when it ends."""
        while True:
            why = await self._dial(channel)
            raise_if_cancelled()
            if why != self.last_failure:
                self.last_failure = why
                extra = {"event": "context_link_down", "peer_id": self.peer_id, "why": why}
                _log.info("cannot exchange edits with a peer", extra=extra)
            await periodic.sleep(self._backoff.next_s(), peer_id=self.peer_id)

    async def _dial(self, channel: grpc.aio.Channel) -> str:
        method: grpc.aio.StreamStreamMultiCallable[bytes, ContextReply] = channel.stream_stream(
            f"/{PEER_SERVICE}/{CONTEXT_LINK_METHOD}", None, ContextReply.FromString
        )
        call = method(None, metadata=to_metadata(self._dependencies.local), wait_for_ready=False)
        tcp: OutgoingTCP | None = None
        try:
            accepted = await self._wait_accepted(call)
            if isinstance(accepted, str):
                return accepted
            tcp = await self._dialler.open(accepted) if self._dialler is not None else None
            return await self._run_stream(call, tcp)
        finally:
            call.cancel()
            if tcp is not None:
                tcp.close()

    async def _wait_accepted(self, call: grpc.aio.StreamStreamCall[bytes, ContextReply]) -> ContextReply | str:
        """Wait for the peer to accept the stream; return its reply or an error text."""
        try:
            async with periodic.timeout(HANDSHAKE_S, peer_id=self.peer_id):
                reply = await call.read()
        except TimeoutError:
            return f"no answer within {HANDSHAKE_S} s"
        except grpc.aio.AioRpcError as error:
            return describe(error)
        if not isinstance(reply, ContextReply):
            return "the stream ended before it was accepted"
        if reply.node_id != self.peer_id:
            return f"expected node {self.peer_id}, but node {reply.node_id} answered"
        return reply

    async def _run_stream(self, call: grpc.aio.StreamStreamCall[bytes, ContextReply], tcp: OutgoingTCP | None) -> str:
        """Exchange data until the stream or its TCP connection ends; return the reason."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        diffs = Diffs(self._dependencies.documents, self._dependencies.epoch_of, self._outbox)
        self._connect()
        self.counters.tcp_connects += tcp is not None
        if tcp is not None:
            tcp.connection.max_frame_bytes = CONTEXT_FRAME_BYTES
            tcp.connection.receive = partial(self._on_acks, tcp)
        send = _over_grpc(call) if tcp is None else _over_tcp(tcp)
        ends = () if tcp is None else (tcp.wait_end(),)
        work = (self._read(call, diffs), self._write(send, diffs), *(diffs.run() for _ in range(DIFFS_AT_ONCE)), *ends)
        tasks = [asyncio.create_task(each) for each in work]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            reasons = [task.result() for task in tasks if task in done]  # of all, so that no exception is lost
            return reasons[0]
        finally:
            self._connected = False
            self._outbox.close()
            for task in tasks:
                task.cancel()
            # Reset the delay only after a lasting connection, else a stream that breaks at once is retried in a tight
            # loop.
            if loop.time() - began_s > BACKOFF_MAX_S:
                self._backoff.reset()
            await asyncio.wait(tasks)

    def _connect(self) -> None:
        self._connected = True
        self.last_failure = ""
        self.counters.connects += 1
        epoch_of = self._dependencies.epoch_of
        self._outbox.open(lambda document: epoch_of(document.guid) == document.epoch)
        for guid, states in self._dependencies.here.local_states():
            self._outbox.put_presence(guid, states)

    async def _read(self, call: grpc.aio.StreamStreamCall[bytes, ContextReply], diffs: Diffs) -> str:
        while True:
            try:
                reply = await call.read()
            except grpc.aio.AioRpcError as error:
                return describe(error)
            if not isinstance(reply, ContextReply):
                return "the peer ended the stream"
            for ack in reply.acks:
                self._on_ack(ContextId.of(ack.id), ack.number, ack.whole)
            self.counters.behind += len(reply.behind)
            diffs.want(reply.behind)

    def _on_acks(self, tcp: OutgoingTCP, frame: bytes) -> None:
        try:
            reply = ContextReply.FromString(frame)
        except DecodeError:
            tcp.connection.abort("the peer sent an invalid message")
            return
        for ack in reply.acks:
            self._on_ack(ContextId.of(ack.id), ack.number, ack.whole)

    def _on_ack(self, document: ContextId, number: int, whole: int) -> None:
        acknowledged = self._outbox.on_ack(document, number, whole)
        if acknowledged is None:  # the edit was not sent
            return
        self.counters.acks += 1
        if acknowledged:
            self._dependencies.documents.record_ack(self.peer_id, document, acknowledged, min(whole, acknowledged))

    async def _write(self, send: _Send, diffs: Diffs) -> str:
        while True:
            await self._outbox.wait()
            frame = self._outbox.take_frame()
            part = diffs.take_part()
            if part is not None:
                frame.diffs.append(part)
            if diffs.has_parts:
                self._outbox.wake()
            if not (frame.pushes or frame.diffs or frame.presences):
                continue
            data = frame.SerializeToString()
            why = await send(data)
            if why:
                return why
            self.counters.frames += 1
            self.counters.pushes += len(frame.pushes)
            self.counters.size_bytes += len(data)


def _over_grpc(call: grpc.aio.StreamStreamCall[bytes, ContextReply]) -> _Send:
    async def send(frame: bytes) -> str:
        try:
            await call.write(frame)
        except grpc.aio.AioRpcError as error:
            return describe(error)
        except asyncio.InvalidStateError:  # raised by gRPC if the call has ended meanwhile
            return "the stream has ended"
        return ""

    return send


def _over_tcp(tcp: OutgoingTCP) -> _Send:
    async def send(frame: bytes) -> str:
        await tcp.connection.writable()
        tcp.connection.send(frame + _READS_ACKS, at_once=True)
        return ""  # `OutgoingTCP.wait_end` reports a closed connection

    return send


class Diffs:
    """Transfers to one peer. `run` prepares them; the link sends the parts that `take_part` returns.

    - `DIFFS_AT_ONCE` transfers run at a time, each limited to a few parts in memory, so a slow peer costs little.
    - A document has one transfer at a time; a request that arrives meanwhile starts another one afterwards.
    - A request for an epoch other than this node's is ignored; the peer repeats it.
    - A transfer that fails ends with an empty last part, which makes the peer request it again.

    Attributes:
        made: number of complete transfers.
        given_up: number of transfers that failed.
    """

    def __init__(self, documents: LocalDocuments, epoch_of: Callable[[bytes], int], outbox: OutgoingQueue) -> None:
        self._documents = documents
        self._epoch_of = epoch_of
        self._outbox = outbox
        self._wanted: dict[ContextId, bytes] = {}
        self._in_flight: set[ContextId] = set()
        self._asked = asyncio.Event()
        self._parts: asyncio.Queue[peer_pb2.ContextDiff] = asyncio.Queue(PARTS_QUEUED)
        self.made = 0
        self.given_up = 0

    def want(self, behind: Iterable[peer_pb2.ContextBehind]) -> None:
        """Queue the requests of the peer."""
        for wanted in behind:
            document = ContextId.of(wanted.id)
            if document in self._wanted or len(self._wanted) < DIFFS_WANTED:
                self._wanted[document] = wanted.state_vector
        self._asked.set()

    def take_part(self) -> peer_pb2.ContextDiff | None:
        """Return the next part, or None."""
        return None if self._parts.empty() else self._parts.get_nowait()

    @property
    def has_parts(self) -> bool:
        """Whether `take_part` has a part to return."""
        return not self._parts.empty()

    async def run(self) -> str:
        """Prepare one requested transfer at a time until cancelled. Several tasks may run this."""
        while True:
            document = next((wanted for wanted in self._wanted if wanted not in self._in_flight), None)
            if document is None:
                self._asked.clear()
                await self._asked.wait()
                continue
            state_vector = self._wanted.pop(document)
            self._in_flight.add(document)
            try:
                await self._make_diff(document, state_vector)
            finally:
                self._in_flight.discard(document)
                self._asked.set()

    async def _make_diff(self, document: ContextId, state_vector: bytes) -> None:
        if self._epoch_of(document.guid) != document.epoch:
            return
        diff = worker_pb2.Diff(id=document.to_proto(), state_vector=state_vector, with_edits=True)
        try:
            response = await self._documents.ask(document.guid, worker_pb2.Request(diff=diff))
            await self._send(document, response.data)
        except TallystickError as error:
            extra = {"event": "context_diff_given_up", "guid": document.guid.hex(), "why": str(error)}
            _log.info("gave up sending missing edits to a peer", extra=extra)
            self.given_up += 1
            await self._put(peer_pb2.ContextDiff(id=document.to_proto(), is_last=True))

    async def _send(self, document: ContextId, head: worker_pb2.Data) -> None:
        data, offset = head.data, len(head.data)
        while offset < head.size_bytes:
            await self._put(peer_pb2.ContextDiff(id=document.to_proto(), data=data))
            part = worker_pb2.Part(handle=head.handle, offset=offset)
            response = await self._documents.ask(document.guid, worker_pb2.Request(part=part))
            data = response.data.data
            offset += len(data)
        self._outbox.sends(document, head.cursor.number, head.cursor.log)
        last = peer_pb2.ContextDiff(
            id=document.to_proto(), number=head.cursor.number, data=data, is_last=True,
            edits=_newest(head.edits), log=head.cursor.log,
        )  # fmt: skip
        await self._put(last)
        self.made += 1

    async def _put(self, part: peer_pb2.ContextDiff) -> None:
        await self._parts.put(part)
        self._outbox.wake()


def _newest(edits: Iterable[context_pb2.Edit]) -> list[context_pb2.Edit]:
    """Return the newest edits that fit into `DIFF_EDITS_BYTES`, oldest first."""
    kept, size_bytes = [], 0
    for edit in reversed(list(edits)):
        size_bytes += edit.ByteSize()
        if size_bytes > DIFF_EDITS_BYTES:
            break
        kept.append(edit)
    return kept[::-1]
