"""Outgoing link to one peer: connects, sends messages, and reconnects after errors.

- Messages are accepted only while the link is connected, which means that the right node has accepted the stream.
- The receiver is notified of each change once and in order, from the link's task. `send` never notifies it, since
  consensus may be in the middle of a step then. It is notified of the end also if `run` is cancelled.
- If a peer reports that this node was removed, the link keeps trying: an uncommitted removal may be undone.
- A message is passed to gRPC in the next iteration of the event loop, or joins the frame after the one being written.
- If the peer accepts messages over TCP, all messages of a stream go there, and none over gRPC. A message is queued only
  while the connection is full, and no later one overtakes it.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Final

import grpc

from tallystick._common.cancellation import raise_if_cancelled
from tallystick._generated.peer_pb2 import LinkStatus, RaftMessage
from tallystick_node.consensus.interfaces import Receiver
from tallystick_node.host import periodic
from tallystick_node.host.interface import Host
from tallystick_node.peers.counters import LinkCounters, Refusal
from tallystick_node.peers.grpc_setup import (
    BACKOFF_MAX_S,
    LINK_METHOD,
    PEER_SERVICE,
    Backoff,
    PeerCredentials,
    open_channel,
)
from tallystick_node.peers.identity import LocalNode, to_metadata, too_old
from tallystick_node.peers.limits import HANDSHAKE_S
from tallystick_node.peers.refusals import describe, refusal_of
from tallystick_node.peers.send_queue import MESSAGE_BYTES, SendQueue, join_messages
from tallystick_node.peers.tcp import OutgoingTCP, TCPDialler
from tallystick_node.versions import OLDEST_VERSION

_log: Final = logging.getLogger(__name__)


class PeerLink:
    """The link from this node to one peer. `run` keeps it open. `send` may be called at any time on the same event
    loop.

    Attributes:
        counters: counters, which are passed on to the link that replaces this one.
        is_removed: the peer's last answer was that this node is no longer a member.
        is_too_old: the peer reads only versions older than the cluster's, and gets no messages.
        refusal: reason for which the peer refused the last connection, or None.
        has_failed: the last attempt to connect failed, or the last connection broke.
        channel: the connection, which other calls to the peer may share; None until the link runs.

    Args:
        queue: queue for messages; None: one of the default size.
        counters: counters to continue; None: new ones.
        on_removed: called with the peer's id each time that it reports this node as removed or unknown.
        on_status: called with the peer's status when it accepts the link.
        host: opens the connection.
        version: returns the minor peer version that the cluster uses.
    """

    def __init__(
        self,
        local: LocalNode,
        peer_id: str,
        endpoint: str,
        credentials: PeerCredentials | None,
        receiver: Receiver,
        queue: SendQueue | None = None,
        *,
        counters: LinkCounters | None = None,
        on_removed: Callable[[str], None] | None = None,
        on_status: Callable[[LinkStatus], None] | None = None,
        host: Host,
        version: Callable[[], int] = lambda: OLDEST_VERSION,
    ) -> None:
        self.peer_id: Final = peer_id
        self.endpoint: Final = endpoint
        self.counters: Final = counters or LinkCounters()
        self.is_removed = self.has_failed = False
        self.refusal: Refusal | None = None
        self.channel: grpc.aio.Channel | None = None
        self._local = local
        self._credentials = credentials
        self._receiver = receiver
        self._queue = queue or SendQueue()
        self._host: Host = host
        self._backoff = Backoff(random.Random(self._host.random_bytes(16)))
        self._connected = False
        self._dialler = TCPDialler(peer_id, endpoint, credentials)
        self._tcp: OutgoingTCP | None = None
        self._last_failure = ""
        self._refusal: Refusal | None = None
        self._on_removed = on_removed
        self._on_status = on_status
        self._version: Callable[[], int] = lambda: max(version(), OLDEST_VERSION)
        self._peer_version = OLDEST_VERSION

    @property
    def is_connected(self) -> bool:
        """Whether the peer has accepted the stream."""
        return self._connected

    @property
    def transport(self) -> str:
        """Transport for messages while connected: "tcp" or "grpc"."""
        return "grpc" if self._tcp is None else "tcp"

    @property
    def is_too_old(self) -> bool:
        """Whether the peer reads only versions older than the cluster's."""
        return self._peer_version < self._version()

    def send(self, message: RaftMessage) -> None:
        """Queue a message. It is dropped while the link is down, or if it is larger than a frame."""
        if not self._queue.is_open:
            self.counters.dropped += 1
            return
        data = message.SerializeToString()
        if len(data) > MESSAGE_BYTES:
            self.counters.oversized += 1
            _log.error(
                "a message is too large to send",
                extra={"event": "message_too_large", "peer_id": self.peer_id, "size_bytes": len(data)},
            )
        elif self._tcp is not None and self._queue.is_empty and not self._tcp.connection.is_full:
            self._send_over_tcp(self._tcp, join_messages((data,)), 1)
        elif not self._queue.put(data):
            self.counters.dropped += 1

    async def run(self) -> None:
        """Keep the link open until cancelled."""
        channel = self.channel = open_channel(self._host, self.peer_id, self.endpoint, self._credentials)
        try:
            while True:
                self._refusal = None
                why = await self._dial(channel)
                raise_if_cancelled()
                self._log_failure(why)
                await periodic.sleep(self._backoff.next_s(), peer_id=self.peer_id)
        finally:
            await channel.close(None)

    async def _dial(self, channel: grpc.aio.Channel) -> str:
        """Open a stream, and use it until it ends. Return the reason for its end."""
        # No serializer: `join_messages` returns serialized frames.
        method: grpc.aio.StreamStreamMultiCallable[bytes, LinkStatus] = channel.stream_stream(
            f"/{PEER_SERVICE}/{LINK_METHOD}", None, LinkStatus.FromString
        )
        call = method(None, metadata=to_metadata(self._local, with_log_end=True), wait_for_ready=False)
        try:
            status = await self._wait_accepted(call)
            if isinstance(status, str):
                self.counters.failed_dials += 1
                return status
            self._tcp = await self._dialler.open(status)
            return await self._send_until_broken(call, self._tcp)
        finally:
            call.cancel()
            if self._tcp is not None:
                self._tcp.close()
                self._tcp = None

    async def _wait_accepted(self, call: grpc.aio.StreamStreamCall[bytes, LinkStatus]) -> LinkStatus | str:
        """Wait until the peer accepts the stream. Return its status, or the reason why the link failed."""
        try:
            async with periodic.timeout(HANDSHAKE_S, peer_id=self.peer_id):
                status = await call.read()
        except TimeoutError:
            return f"no answer within {HANDSHAKE_S} s"
        except grpc.aio.AioRpcError as error:
            return self._store_refusal(error)
        if not isinstance(status, LinkStatus):
            return "the stream ended before it was accepted"
        if status.node_id != self.peer_id:
            return f"expected node {self.peer_id} at {self.endpoint}, but node {status.node_id} answered"
        self._peer_version = status.version
        if self.is_too_old:
            return too_old(self.peer_id, self._peer_version, self._version())
        if self._on_status is not None:
            self._on_status(status)
        return status

    async def _send_until_broken(
        self, call: grpc.aio.StreamStreamCall[bytes, LinkStatus], tcp: OutgoingTCP | None
    ) -> str:
        """Send messages until the stream, its TCP connection or the queue breaks. Return the reason."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        self._connect()
        ways = (self._write(call),) if tcp is None else (self._write_to_tcp(tcp), tcp.wait_end())
        tasks = [asyncio.create_task(until) for until in (self._wait_end(call), self._wait_overflow(), *ways)]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            reasons = [task.result() for task in tasks if task in done]  # all results, so that no exception is lost
            return reasons[0]
        finally:
            self._queue.close()
            for task in tasks:
                task.cancel()
            try:
                await asyncio.wait(tasks)
            finally:  # this task may be cancelled during the wait
                # Keep the backoff after a short connection, to avoid a tight loop of reconnects.
                if loop.time() - began_s > BACKOFF_MAX_S:
                    self._backoff.reset()
                self._disconnect()

    async def _wait_end(self, call: grpc.aio.StreamStreamCall[bytes, LinkStatus]) -> str:
        """Wait for the end of the stream, and return its reason. The peer sends nothing after it has accepted."""
        try:
            more = await call.read()
        except grpc.aio.AioRpcError as error:
            return self._store_refusal(error)
        return "the peer sent an invalid message" if isinstance(more, LinkStatus) else "the peer ended the stream"

    async def _wait_overflow(self) -> str:
        await self._queue.wait_broken()
        self.counters.overflows += 1
        return "the peer does not read its messages"

    async def _write(self, call: grpc.aio.StreamStreamCall[bytes, LinkStatus]) -> str:
        while True:
            frame, message_count = await self._queue.take_frame()
            try:
                await call.write(frame)
            except grpc.aio.AioRpcError as error:
                return self._store_refusal(error)
            except asyncio.InvalidStateError:  # raised by gRPC if the call has ended
                return "the stream has ended"
            self._count(frame, message_count)

    async def _write_to_tcp(self, tcp: OutgoingTCP) -> str:
        """Send queued messages when the connection has space again."""
        while True:
            await self._queue.wait_message()
            await tcp.connection.writable()
            if not self._queue.is_empty:
                self._send_over_tcp(tcp, *self._queue.take())

    def _send_over_tcp(self, tcp: OutgoingTCP, frame: bytes, message_count: int) -> None:
        tcp.connection.send(frame, at_once=True)  # consensus rarely has several messages to combine
        self._count(frame, message_count)

    def _count(self, frame: bytes, message_count: int) -> None:
        self.counters.frames += 1
        self.counters.messages += message_count
        self.counters.size_bytes += len(frame)

    def _connect(self) -> None:
        self._connected = True
        self.is_removed = self.has_failed = False
        self.refusal = None
        self._last_failure = ""
        self.counters.connects += 1
        self.counters.tcp_connects += self._tcp is not None
        self._queue.open()
        _log.info(
            "connected to a peer",
            extra={
                "event": "peer_connected",
                "peer_id": self.peer_id,
                "endpoint": self.endpoint,
                "transport": self.transport,
            },
        )
        self._receiver.peer_connected(self.peer_id)

    def _disconnect(self) -> None:
        self._connected = False
        self._receiver.peer_disconnected(self.peer_id)

    def _log_failure(self, why: str) -> None:
        """Log a failure, unless it is the same as the last one: a peer that is down is dialled every second."""
        self.refusal, self.has_failed = self._refusal, True
        if self._refusal is Refusal.REMOVED:
            self.is_removed = True
        if self._refusal in (Refusal.REMOVED, Refusal.UNKNOWN_NODE) and self._on_removed is not None:
            self._on_removed(self.peer_id)
        if why != self._last_failure:
            self._last_failure = why
            extra = {"event": "peer_unreachable", "peer_id": self.peer_id, "endpoint": self.endpoint, "why": why}
            _log.warning("cannot connect to a peer", extra=extra)

    def _store_refusal(self, error: grpc.aio.AioRpcError) -> str:
        """Store whether the peer refused this node, and return the reason as a sentence."""
        self._refusal = refusal_of(error) or self._refusal
        return describe(error)
