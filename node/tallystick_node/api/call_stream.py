"""Implements `tallystick.v1.CallService`, which carries unary calls of all services over one stream.

Calls can also come as frames over a TCP or TLS connection, which is faster. A client receives a ticket on its gRPC
stream and presents it on the TCP port. The connection has the identity of that stream and ends with it. The node of a
store in a folder has a Unix socket in place of that port.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, NamedTuple, cast

from google.protobuf.message import DecodeError

from tallystick._common.call_limits import FRAME_BYTES
from tallystick._common.encryption.pem import load_pem
from tallystick._common.frames import FrameConnection
from tallystick.errors import Unavailable
from tallystick.v1 import calls_pb2, calls_pb2_grpc
from tallystick_node.access.guard import Guard
from tallystick_node.api import limits
from tallystick_node.api.call_dispatch import CallDispatch, Methods
from tallystick_node.api.calls import Caller, Context, abort
from tallystick_node.api.guard.handlers import principal_of
from tallystick_node.host.frame_server import FrameServer

log = logging.getLogger(__name__)


class CallServicer(calls_pb2_grpc.CallServiceServicer):
    """Implements `tallystick.v1.CallService`.

    Args:
        port: port for TCP connections, or None if clients must keep to their gRPC streams.
        guard: identifies the clients for `methods`, which check each call.
    """

    def __init__(self, methods: Methods, port: CallPort | None = None, guard: Guard | None = None) -> None:
        self._guard = guard
        self._methods = methods
        self._port = port
        self._streams: dict[_Stream, asyncio.Task[Any] | None] = {}  # ordered, for simulations

    async def Calls(  # type: ignore[override]
        self, requests: AsyncIterator[calls_pb2.CallsRequest], context: Context
    ) -> None:
        principal = None if self._guard is None else principal_of(self._guard, context)
        # The TCP port asks for a client certificate, which the callers on the port for tokens do not have.
        port = None if principal is not None and principal.needs_token else self._port
        stream = _Stream(self._methods, context, Caller(context, principal), port)
        self._streams[stream] = asyncio.current_task()
        try:
            await stream.serve(requests)
        finally:
            del self._streams[stream]

    def close(self) -> None:
        """Refuse new calls. The streams end after the running ones."""
        for stream in self._streams:
            stream.close()

    async def wait_ended(self) -> None:
        """Wait until the streams of a stopped server have ended. Otherwise gRPC logs an error for each."""
        tasks = [task for task in self._streams.values() if task is not None]
        if tasks:
            await asyncio.wait(tasks, timeout=limits.END_S)
        await asyncio.sleep(0)


class _Stream:
    """The stream of one client, with its TCP connection if it has one."""

    def __init__(self, methods: Methods, context: Context, caller: Caller, port: CallPort | None) -> None:
        self._methods = methods
        self._context = context
        self._port = port
        self._caller = caller
        self._has_results = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._calls = CallDispatch(methods, self._caller, self._has_results.set)
        self._frames: FrameCalls | None = None
        self._notices: list[calls_pb2.CallsResponse] = []
        """Messages to send before further results."""
        self._has_more = True

    async def serve(self, requests: AsyncIterator[calls_pb2.CallsRequest]) -> None:
        """Run until the client has ended the stream and received its responses."""
        writing = asyncio.get_running_loop().create_task(self._write())
        serving = cast("asyncio.Task[None]", asyncio.current_task())
        is_interrupted = False

        def interrupt(_: object) -> None:
            nonlocal is_interrupted
            if writing.cancelled():  # Otherwise the stream would take calls, and never answer them.
                is_interrupted = serving.cancel()

        writing.add_done_callback(interrupt)
        try:
            async for message in requests:
                if message.wants_frames or message.wants_socket:
                    self._offer_frames(on_socket=message.wants_socket)
                self._calls.start(message)
                while self._calls.is_full:
                    self._has_capacity.clear()
                    await self._has_capacity.wait()
            self._has_more = False
            self._has_results.set()
            await writing
        except asyncio.CancelledError:
            if not is_interrupted or serving.uncancel():
                raise
            # A restart could lose the message that was being written. The client repeats its calls on a new stream.
            await abort(self._context, Unavailable("the node's writer of this stream was cancelled"))
        finally:
            writing.remove_done_callback(interrupt)
            writing.cancel()
            self._calls.cancel()
            if self._frames is not None:
                self._frames.end()

    def close(self) -> None:
        """Refuse new calls, and notify the client."""
        self._calls.close()
        if self._frames is not None:
            self._frames.close()
        self._notices.append(calls_pb2.CallsResponse(closing=True))
        self._has_results.set()

    def _offer_frames(self, *, on_socket: bool) -> None:
        if self._port is None or self._frames is not None or self._port.is_socket != on_socket:
            return
        frames = FrameCalls(self._methods, self._caller)
        named = self._port.issue(frames)
        if named is not None:
            self._frames = frames
            self._notices.append(calls_pb2.CallsResponse(frames=named))
            self._has_results.set()

    async def _write(self) -> None:
        while self._has_more or self._notices or not self._calls.is_idle:
            await self._has_results.wait()
            self._has_results.clear()
            while self._notices or self._calls.has_results:
                await self._context.write(self._notices.pop(0) if self._notices else self._calls.next_message())
                self._has_capacity.set()


class FramesAddress(NamedTuple):
    """Address on which a node accepts these connections.

    Attributes:
        port: 0 lets the system choose one.
        advertised: "host:port" for clients; empty means this port on the host that they use for gRPC.
        tls: None means no TLS.
    """

    host: str
    port: int
    advertised: str = ""
    tls: ssl.SSLContext | None = None


def server_context(ca: Path, cert: Path, key: Path) -> ssl.SSLContext | None:
    """Return a TLS context that requires client certificates, or None, with a warning, if the files cannot be used."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        load_pem(context, ca, cert, key)
    except ssl.SSLError as error:  # gRPC's TLS library accepts some files that this one refuses, such as short keys
        extra = {"event": "client_tcp_unavailable", "path": str(cert), "why": str(error)}
        log.warning("clients' calls go over gRPC: this certificate is refused for TCP", extra=extra)
        return None
    context.verify_mode = ssl.CERT_REQUIRED
    return context


class CallPort:
    """TCP port or Unix socket for calls."""

    def __init__(self, random_bytes: Callable[[int], bytes]) -> None:
        self._server = FrameServer(FRAME_BYTES, random_bytes)
        self._advertised = ""
        self.is_socket = False

    async def start(self, address: FramesAddress | Path) -> None:
        """Listen on an address, or on the Unix socket with this path.

        Raises:
            OSError: the port is in use, or the host is not an address of this machine.
        """
        if isinstance(address, Path):
            await self._server.start_on_socket(address)
            self._advertised, self.is_socket = f"unix:{address.name}", True
            return
        await self._server.start(address.host, address.port, address.tls)
        self._advertised = address.advertised or f":{self._server.port}"

    def issue(self, calls: FrameCalls) -> calls_pb2.FramesEndpoint | None:
        """Return the address and a ticket for one connection, or None if the port is closed."""
        if not self._advertised:
            return None
        return calls_pb2.FramesEndpoint(address=self._advertised, ticket=self._server.issue(calls.accept))

    async def close(self) -> None:
        """Close the port and all connections."""
        self._advertised = ""
        await self._server.close()


class FrameCalls:
    """The calls of one connection. It exists from the time when the ticket is issued."""

    def __init__(self, methods: Methods, caller: Caller) -> None:
        self._calls = CallDispatch(methods, caller, self._schedule)
        self._connection: FrameConnection | None = None
        self._loop = asyncio.get_running_loop()
        self._is_scheduled = False
        self._is_ended = False
        self._waiting_writable: asyncio.Task[None] | None = None

    def accept(self, connection: FrameConnection) -> None:
        """Accept the connection that presented the ticket, and confirm it with an empty message."""
        connection.receive, connection.closed = self._receive, self._closed
        if self._is_ended:
            connection.abort("its stream has ended")
            return
        self._connection = connection
        connection.send(b"", at_once=True)

    def close(self) -> None:
        """Refuse new calls."""
        self._calls.close()

    def end(self) -> None:
        """Close the connection, and end running calls without a response."""
        self._is_ended = True
        self._calls.cancel()
        if self._connection is not None:
            self._connection.abort("its stream has ended")

    def _receive(self, frame: bytes) -> None:
        try:
            message = calls_pb2.CallsRequest.FromString(frame)
        except DecodeError:
            if self._connection is not None:
                self._connection.abort("a message cannot be read")
            return
        self._calls.start(message)

    def _closed(self, _reason: str) -> None:
        self._calls.cancel()

    def _schedule(self) -> None:
        """Send results at the end of this pass of the event loop, together with others that arrive in it."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        connection = self._connection
        if connection is None:
            return
        while self._calls.has_results and not connection.is_full:
            connection.send(self._calls.next_message().SerializeToString(), at_once=True)
        self._is_scheduled = self._calls.has_results
        if self._is_scheduled:
            connection.pause_reading()
            self._waiting_writable = self._loop.create_task(self._flush_later(connection))
            self._waiting_writable.add_done_callback(self._abort_if_cancelled)

    def _abort_if_cancelled(self, task: asyncio.Task[None]) -> None:
        """Otherwise the connection would stay open, and never answer. The client repeats its calls on a new one."""
        if task.cancelled() and self._connection is not None:
            self._connection.abort("its writer was cancelled")

    async def _flush_later(self, connection: FrameConnection) -> None:
        """Continue when the client has read its responses. Until then, none of its calls are read."""
        await connection.writable()
        if connection.is_open:
            connection.resume_reading()
        self._flush()
