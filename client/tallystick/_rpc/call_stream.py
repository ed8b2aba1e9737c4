"""Combine the unary calls to a node on one connection, with several calls in a message.

A separate gRPC call costs more CPU than a node needs for an append. `MultiplexedChannel` therefore replaces the channel
of the stubs. Its calls use a gRPC stream, and later a TCP connection with frames, which costs less. Large requests, and
calls to older nodes, remain separate gRPC calls.

- A call ends like a separate gRPC call: with its answer, an `AioRpcError`, or the caller's cancellation.
- When a connection fails, all its calls fail as UNAVAILABLE: writes among them may have been applied.
- No call waits for the TCP connection to open.
- The gRPC stream stays open beside the TCP connection, and both end together: the stream authenticates the client, and
  gRPC's pings detect a frozen node.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

import grpc

from tallystick._rpc import call_limits as limits
from tallystick._rpc.call_exchange import CallExchange
from tallystick._rpc.call_frames import CallFrames
from tallystick._rpc.token import Token
from tallystick.v1 import calls_pb2

if TYPE_CHECKING:
    from grpc.aio import StreamStreamCall

    Stream = StreamStreamCall[calls_pb2.CallsRequest, calls_pb2.CallsResponse]

PATH: Final = "/tallystick.v1.CallService/Calls"

Metadata = tuple[tuple[str, str], ...]
RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")


@dataclass(frozen=True, slots=True)
class FrameOptions:
    """Settings for TCP connections with frames.

    Attributes:
        endpoint: "host:port" of the node's gRPC port.
        tls: verifies the node's certificate; None: no TLS.
        route: returns where to connect in place of the address that the node names.
    """

    endpoint: str
    tls: ssl.SSLContext | None = None
    route: Callable[[str], str] | None = None


class MultiplexedChannel:
    """A channel for stubs that combines unary calls. Other methods are those of the gRPC channel.

    Args:
        metadata: metadata of the stream, and so of all its calls.
        frames: settings for TCP connections; None: use only gRPC.
        token: the one that `channel` sends. A stream keeps its first token, so a new token needs a new stream.
    """

    def __init__(
        self,
        channel: grpc.aio.Channel,
        clock: Callable[[], float],
        metadata: Metadata = (),
        frames: FrameOptions | None = None,
        token: Token | None = None,
    ) -> None:
        self._token = token
        self._sent_token: Metadata = ()
        self._channel = channel
        self._clock = clock
        self._metadata = metadata
        self._frames = frames
        self._stream: _CallStream | None = None
        self._unsupported_until_s = 0.0
        self._no_frames_until_s = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    def unary_unary(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Any],
        **options: Any,
    ) -> _Method[Any, Any]:
        """Return the callable of a method, like `grpc.aio.Channel.unary_unary`."""
        single = self._channel.unary_unary(method, request_serializer, response_deserializer, **options)
        return _Method(self, method, single, request_serializer, response_deserializer)

    def exchange_for(self, request: bytes, metadata: Metadata) -> CallExchange | None:
        """Return the connection for a request, opening it if necessary; None: use a separate gRPC call."""
        if len(request) > limits.REQUEST_BYTES or (metadata is not self._metadata and metadata != self._metadata):
            return None
        if self._unsupported_until_s and self._clock() < self._unsupported_until_s:
            return None
        if self._token is not None and self._token.metadata is not self._sent_token:
            self._sent_token = self._token.metadata
            if self._stream is not None:
                self._stream.end()
        if self._stream is None or self._stream.is_closing:
            frames = self._frames if self._clock() >= self._no_frames_until_s else None
            self._stream = _CallStream(self._channel, self._metadata, frames, self._avoid_frames)
        exchange = self._stream.choose_exchange()
        return exchange if len(exchange.waiting) < limits.MAX_CALLS else None

    def set_unsupported(self) -> None:
        """Use separate gRPC calls for a while, since the node does not support the service."""
        self._unsupported_until_s = self._clock() + limits.UNSUPPORTED_S

    async def close(self) -> None:
        """End the stream and cancel its calls."""
        if self._stream is not None:
            await self._stream.close()

    def _avoid_frames(self) -> None:
        """Use only the gRPC stream for a while, after a TCP connection could not be opened or failed soon."""
        self._no_frames_until_s = self._clock() + limits.FRAMES_RETRY_S


class _Method(Generic[RequestT, ResponseT]):
    """One unary method, with the arguments of gRPC's. Cancelling the task that awaits a call cancels the call."""

    def __init__(
        self,
        channel: MultiplexedChannel,
        path: str,
        single: grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT],
        serialize: Callable[[RequestT], bytes],
        deserialize: Callable[[bytes], ResponseT],
    ) -> None:
        self._channel = channel
        self._path = path
        self._single = single
        self._serialize = serialize
        self._deserialize = deserialize

    async def __call__(self, request: RequestT, *, timeout: float, metadata: Metadata = ()) -> ResponseT:  # noqa: ASYNC109
        data = self._serialize(request)
        exchange = self._channel.exchange_for(data, metadata)
        if exchange is not None:
            response = await exchange.call(self._path, data, timeout)
            if response is not None:
                return self._deserialize(response)
            self._channel.set_unsupported()
        return await self._single(request, timeout=timeout, metadata=metadata)


class _CallStream:
    """A gRPC stream, with the TCP connection that belongs to it.

    Attributes:
        is_closing: whether new calls need another stream.
    """

    def __init__(
        self,
        channel: grpc.aio.Channel,
        metadata: Metadata,
        frames: FrameOptions | None,
        avoid_frames: Callable[[], None],
    ) -> None:
        method: grpc.aio.StreamStreamMultiCallable[calls_pb2.CallsRequest, calls_pb2.CallsResponse] = (
            channel.stream_stream(PATH, calls_pb2.CallsRequest.SerializeToString, calls_pb2.CallsResponse.FromString)
        )
        self.is_closing = False
        self._loop = asyncio.get_running_loop()
        self._has_outgoing = asyncio.Event()
        self._exchange = CallExchange(self._has_outgoing.set)
        self._frame_options = frames
        self._avoid_frames = avoid_frames
        self._frames: CallFrames | None = None
        """Set once the connection is open."""
        self._opening: asyncio.Task[None] | None = None
        self._stream: Stream = method(None, metadata=metadata)
        self._writing = self._loop.create_task(self._write())
        self._reading = self._loop.create_task(self._read())
        self._idle_timer = self._loop.call_later(limits.IDLE_S, self._check_idle, 0)

    def choose_exchange(self) -> CallExchange:
        """Return the connection for the next call. One of the first calls asks the node for a TCP connection."""
        if self._frames is not None:
            return self._frames.exchange
        if self._frame_options is not None and self._exchange.last_id + 1 == limits.FRAMES_FROM_CALL:
            self._exchange.next_message(0).wants_frames = True
        return self._exchange

    async def close(self) -> None:
        """Cancel the calls and the stream."""
        self.is_closing = True
        if self._frames is not None:
            self._frames.exchange.cancel()
        self._exchange.cancel()
        self._stream.cancel()
        tasks = [task for task in (self._writing, self._reading, self._opening) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    def _check_idle(self, last_id: int) -> None:
        """End the stream if there was no call since the last check, and none is running."""
        exchanges = [self._exchange, *([self._frames.exchange] if self._frames is not None else [])]
        newest_id = sum(exchange.last_id for exchange in exchanges)
        if newest_id == last_id and not any(exchange.waiting for exchange in exchanges):
            self.end()
        else:
            self._idle_timer = self._loop.call_later(limits.IDLE_S, self._check_idle, newest_id)

    def end(self) -> None:
        """Accept no more calls. The stream ends when the running ones are answered."""
        self.is_closing = True
        self._has_outgoing.set()

    async def _write(self) -> None:
        try:
            while not self.is_closing:
                await self._has_outgoing.wait()
                self._has_outgoing.clear()
                while self._exchange.outgoing:
                    await self._stream.write(self._exchange.outgoing.popleft())
            if self._frames is not None:
                await self._frames.exchange.wait_answered()
            await self._stream.done_writing()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            pass  # the stream has ended; `_read` reports why

    async def _read(self) -> None:
        code, details = grpc.StatusCode.UNAVAILABLE, "the node ended the stream"
        try:
            while isinstance(message := await self._stream.read(), calls_pb2.CallsResponse):
                if message.closing:
                    self.end()
                if message.HasField("frames") and self._frame_options is not None and self._opening is None:
                    self._opening = self._loop.create_task(self._open_frames(self._frame_options, message.frames))
                self._exchange.receive(message)
        except grpc.aio.AioRpcError as error:
            code, details = error.code(), error.details() or "the stream failed"
        except asyncio.CancelledError:  # the channel was closed, or the event loop ends
            self._exchange.cancel()
            raise
        finally:
            self.is_closing = True
            self._idle_timer.cancel()
            self._writing.cancel()
            if self._opening is not None:
                self._opening.cancel()
            if self._frames is not None:
                self._frames.close(details)
        if code is grpc.StatusCode.UNIMPLEMENTED:
            self._exchange.refuse()
        else:
            self._exchange.fail(details)

    async def _open_frames(self, options: FrameOptions, named: calls_pb2.FramesEndpoint) -> None:
        """Open the TCP connection, which then takes all new calls."""
        frames = CallFrames(lambda: self._lose_frames(frames, opened_s))
        opened_s = self._loop.time()
        if options.route is not None:
            named = calls_pb2.FramesEndpoint(address=options.route(named.address), ticket=named.ticket)
        try:
            await frames.open(options.endpoint, named, options.tls)
        except (OSError, ValueError):  # `ValueError`: the address is not valid
            self._avoid_frames()
            return
        if frames.is_open:  # it may have failed in the same pass of the event loop
            self._frames = frames

    def _lose_frames(self, frames: CallFrames, opened_s: float) -> None:
        """End the stream with its TCP connection, since a new connection needs a ticket from a new stream."""
        if self._frames is frames and not self.is_closing:
            if self._loop.time() < opened_s + limits.FRAMES_STABLE_S:
                self._avoid_frames()
            self.end()
