"""Combine the unary calls to a node on one connection, with several calls in a message.

A separate gRPC call costs more CPU than a node needs for an append. `MultiplexedChannel` therefore replaces the channel
of the stubs. Its calls use a gRPC stream, and later a TCP connection with frames, which costs less. Large requests, and
calls to a server without the service, remain separate gRPC calls. For a store in a folder, a Unix socket takes the
place of TCP.

- A call ends like a separate gRPC call: with its answer, an `AioRpcError`, or the caller's cancellation.
- When a connection fails, all its calls fail as UNAVAILABLE: writes among them may have been applied.
- The streams that wait for runs, messages, answers and pauses share the connection too.
- No call waits for the TCP connection to open.
- The gRPC stream stays open beside the TCP connection, and both end together: the stream authenticates the client, and
  gRPC's pings detect a frozen node.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import grpc
from msgspec import Struct

from tallystick._common import call_limits as limits
from tallystick._common.frames import FrameConnection, open_frames, open_socket_frames
from tallystick._connection.token import Token
from tallystick._model.names import QUESTIONS
from tallystick.v1 import calls_pb2

if TYPE_CHECKING:
    from grpc.aio import StreamStreamCall

    Stream = StreamStreamCall[calls_pb2.CallsRequest, calls_pb2.CallsResponse]

PATH: Final = "/tallystick.v1.CallService/Calls"
_DETAILS: Final = "grpc-status-details-bin"
_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}
_SHARED: Final[dict[str, Callable[[Any], bool]]] = {
    "FollowRun": lambda _: True,
    "WatchInbox": lambda _: True,
    "WatchPause": lambda _: True,
    "WatchPermit": lambda _: True,
    "WatchValue": lambda _: True,
    "WatchWork": lambda _: True,
    "Watch": lambda request: request.agent.startswith(QUESTIONS),
}
"""Which streams share the connection. A busy watch doesn't, since each message would take a round trip."""

Metadata = tuple[tuple[str, str], ...]


class FrameOptions(Struct, frozen=True):
    """Settings for TCP connections with frames.

    Attributes:
        endpoint: "host:port" of the node's gRPC port.
        tls: verifies the node's certificate; None: no TLS.
        route: returns where to connect in place of the address that the node names.
        socket: for a store in a folder, the path of the Unix socket that takes the place of a port.
    """

    endpoint: str
    tls: ssl.SSLContext | None = None
    route: Callable[[str], str] | None = None
    socket: str | None = None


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
        self._unshared_until_s = 0.0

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

    def unary_stream(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Any],
        **options: Any,
    ) -> Callable[..., Any]:
        """Return the callable of a stream. A shared one has only the methods `read` and `cancel`."""
        single = self._channel.unary_stream(method, request_serializer, response_deserializer, **options)
        if (is_shared := _SHARED.get(method.rpartition("/")[2])) is None:
            return single

        def call(request: Any, **given: Any) -> Any:
            def fall_back() -> Any:
                self._unshared_until_s = self._clock() + limits.UNSUPPORTED_S
                return single(request, **given)

            if is_shared(request) and self._clock() >= self._unshared_until_s:
                data = request_serializer(request)
                if (exchange := self.exchange_for(data, self._metadata)) is not None:
                    return _SharedStream(exchange, exchange.open(method, data), response_deserializer, fall_back)
            return single(request, **given)

        return call

    def exchange_for(self, request: bytes, metadata: Metadata) -> _CallExchange | None:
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
        return exchange if exchange.call_count < limits.MAX_CALLS else None

    def fail_streams(self) -> None:
        """Fail the shared streams, so that their readers choose a node again."""
        for exchange in self._stream.exchanges() if self._stream is not None else ():
            exchange.fail_streams()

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


class _Method[RequestT, ResponseT]:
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


class _SharedStream:
    """A stream of responses on a connection for calls. If it is refused there, it becomes a gRPC stream of its own."""

    def __init__(
        self, exchange: _CallExchange, call_id: int, deserialize: Callable[[bytes], Any], fall_back: Callable[[], Any]
    ) -> None:
        self._exchange, self._id, self._deserialize, self._fall_back = exchange, call_id, deserialize, fall_back
        self._first = exchange.waiting.get(call_id)
        self._single: Any = None

    async def read(self) -> Any:
        """Return the next message. The end of the stream raises `AioRpcError`, as a failure does."""
        if self._single is None:
            message, self._first = self._first or self._exchange.resume(self._id), None
            try:
                if (data := await message) is not None:
                    if len(self._exchange.streams) > limits.STREAMS_WOKEN:
                        async with self._exchange.waking:
                            await asyncio.sleep(0)
                    return self._deserialize(data)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNIMPLEMENTED:
                    raise
            self.cancel()
            self._single = self._fall_back()
        return await self._single.read()

    def cancel(self) -> None:
        self._exchange.close_stream(self._id)
        if self._single is not None:
            self._single.cancel()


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
        self._exchange = _CallExchange(self._has_outgoing.set)
        self._frame_options = frames
        self._avoid_frames = avoid_frames
        self._frames: _CallFrames | None = None
        """Set once the connection is open."""
        self._opening: asyncio.Task[None] | None = None
        self._stream: Stream = method(None, metadata=metadata)
        self._writing = self._loop.create_task(self._write())
        self._reading = self._loop.create_task(self._read())
        self._idle_timer = self._loop.call_later(limits.IDLE_S, self._check_idle, 0)

    def choose_exchange(self) -> _CallExchange:
        """Return the connection for the next call. One of the first calls asks the node for a TCP connection."""
        if self._frames is not None:
            return self._frames.exchange
        if self._frame_options is not None and self._exchange.last_id + 1 == limits.FRAMES_FROM_CALL:
            message = self._exchange.next_message(0)
            if self._frame_options.socket is None:
                message.wants_frames = True
            else:
                message.wants_socket = True
        return self._exchange

    async def close(self) -> None:
        """Cancel the calls, and end the stream.

        gRPC reports the end from a thread, and logs an error if this event loop has closed by then. Only the node's
        own end of the stream can be awaited in full, so an idle stream first gets a moment for that.
        """
        is_idle = not any(exchange.waiting for exchange in self.exchanges())
        for exchange in self.exchanges():
            exchange.cancel()
        self.end()
        try:
            if is_idle:
                await asyncio.wait((self._reading,), timeout=limits.END_S)
            self._stream.cancel()
            await asyncio.wait((self._reading,), timeout=limits.CLOSE_S)
        finally:
            tasks = [task for task in (self._writing, self._reading, self._opening) if task is not None]
            for task in tasks:
                task.cancel()
        await asyncio.wait(tasks)

    def _check_idle(self, last_id: int) -> None:
        """End the stream if there was no call since the last check, and none is running."""
        exchanges = self.exchanges()
        newest_id = sum(exchange.last_id for exchange in exchanges)

        def check_later() -> None:
            self._idle_timer = self._loop.call_later(limits.IDLE_S, self._check_idle, newest_id)

        if in_use := next((exchange for exchange in exchanges if exchange.streams), None):
            in_use.after_streams = check_later  # A wait may take days, which a simulation skips only without timers.
        elif newest_id == last_id and not any(exchange.waiting for exchange in exchanges):
            self.end()
        else:
            check_later()

    def exchanges(self) -> list[_CallExchange]:
        return [self._exchange, *([self._frames.exchange] if self._frames is not None else [])]

    def end(self) -> None:
        """Accept no more calls. The stream ends when the running ones are answered, so the shared streams fail now."""
        self.is_closing = True
        for exchange in self.exchanges():
            exchange.after_streams = None
            exchange.fail_streams()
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
        except grpc.aio.AioRpcError, asyncio.InvalidStateError:
            pass  # the stream has ended; `_read` reports why
        except asyncio.CancelledError:
            if not self.is_closing:  # Otherwise the stream would take calls, and never send them.
                self.is_closing = True
                self._exchange.fail("the stream was cancelled")
                self._stream.cancel()
            raise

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
        except asyncio.CancelledError:  # `close` has cancelled its calls. After a stray cancel, they are retried.
            self._exchange.fail(details := "the stream was cancelled")
            self._stream.cancel()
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
        frames = _CallFrames(lambda: self._lose_frames(frames, opened_s))
        opened_s = self._loop.time()
        if options.route is not None:
            named = calls_pb2.FramesEndpoint(address=options.route(named.address), ticket=named.ticket)
        try:
            await frames.open(options, named)
        except OSError, ValueError:  # `ValueError`: the address is not valid
            self._avoid_frames()
            return
        if frames.is_open:  # it may have failed in the same pass of the event loop
            self._frames = frames

    def _lose_frames(self, frames: _CallFrames, opened_s: float) -> None:
        """End the stream with its TCP connection, since a new connection needs a ticket from a new stream."""
        if self._frames is frames and not self.is_closing:
            if self._loop.time() < opened_s + limits.FRAMES_STABLE_S:
                self._avoid_frames()
            self.end()


class _CallExchange:
    """The running calls of a gRPC stream or a TCP connection, and the messages that carry them.

    Each call ends with its answer, an `AioRpcError`, or the caller's cancellation.

    Attributes:
        waiting: the calls without an answer, and the streams that wait for a message, by id.
        streams: the ids of the open streams.
        after_streams: called once when the last of them is closed.
        waking: spreads the streams' messages over passes of the event loop, since calls would time out in a long one.
        last_id: id of the newest call.
        outgoing: messages to send, oldest first.

    Args:
        on_outgoing: called when `outgoing` is no longer empty.
        send_now: called when a message has enough calls for the node to begin with.
    """

    def __init__(self, on_outgoing: Callable[[], None], send_now: Callable[[], None] = lambda: None) -> None:
        self.waiting: dict[int, asyncio.Future[bytes | None]] = {}
        self.streams: dict[int, None] = {}
        self.after_streams: Callable[[], None] | None = None
        self.waking = asyncio.Semaphore(limits.STREAMS_WOKEN)
        self.last_id = 0
        self.outgoing: deque[calls_pb2.CallsRequest] = deque()
        self._outgoing_bytes = 0
        """Size of the newest message in `outgoing`."""
        self._on_outgoing = on_outgoing
        self._send_now = send_now
        self._parts: dict[int, list[bytes]] = {}
        self._ends_s: dict[int, float] = {}
        """The deadlines of the calls in `waiting`."""
        self._timer: asyncio.TimerHandle | None = None
        """Runs at the earliest deadline, even if that call was answered. One timer costs less than many."""
        self._timer_s = 0.0  # The handle that uvloop gives for a time that has come has no `when`.
        self._loop = asyncio.get_running_loop()
        self._is_over = False

    async def call(self, path: str, request: bytes, timeout_s: float) -> bytes | None:
        """Return the response, or None if the node does not support the service; then nothing happened.

        Raises:
            grpc.aio.AioRpcError: the call failed.
        """
        self.last_id += 1
        call_id = self.last_id
        future: asyncio.Future[bytes | None] = self._loop.create_future()
        self.waiting[call_id] = future
        message = self.next_message(len(request))
        message.calls.add(id=call_id, method=path, request=request, timeout_ms=max(1, int(timeout_s * 1000)))
        self._ends_s[call_id] = ends_s = self._loop.time() + timeout_s
        if self._timer is None or ends_s < self._timer_s:
            self._set_timer(ends_s)
        try:
            if len(message.calls) == limits.MESSAGE_CALLS:
                self._send_now()
            return await future
        except asyncio.CancelledError:
            self._abandon(call_id)
            raise
        finally:
            del self._ends_s[call_id]

    @property
    def call_count(self) -> int:
        """The number of running calls, without the streams."""
        return len(self._ends_s)

    def open(self, path: str, request: bytes) -> int:
        """Open a stream, and return its id. `waiting` then has its first message."""
        self.last_id += 1
        self.streams[self.last_id], self.waiting[self.last_id] = None, self._loop.create_future()
        self.next_message(len(path) + len(request)).calls.add(
            id=self.last_id, method=path, request=request, is_stream=True
        )
        return self.last_id

    def resume(self, call_id: int) -> asyncio.Future[bytes | None]:
        """Ask for the next message of a stream. Raises `AioRpcError` if its connection has ended."""
        if call_id not in self.streams:
            raise _error(grpc.StatusCode.UNAVAILABLE, "the connection for calls has ended")
        self.next_message(0).resumed.append(call_id)
        return self.waiting.setdefault(call_id, self._loop.create_future())

    def close_stream(self, call_id: int) -> None:
        """Forget a stream, and notify the node."""
        if call_id in self.streams and not self._loop.is_closed():
            for by_id in (self.streams, self.waiting, self._parts):
                by_id.pop(call_id, None)
            self.next_message(0).cancelled.append(call_id)
            if not self.streams and (after := self.after_streams) is not None:
                self.after_streams = None
                after()

    def fail_streams(self) -> None:
        """Fail the streams as UNAVAILABLE, so that their readers continue on another connection."""
        for call_id in list(self.streams):
            if (future := self.waiting.get(call_id)) is not None and not future.done():
                future.set_exception(_error(grpc.StatusCode.UNAVAILABLE, "the connection for calls is being replaced"))
            self.close_stream(call_id)

    def next_message(self, size_bytes: int) -> calls_pb2.CallsRequest:
        """Return the message for a request of this size: the newest one, or a new one if that is full."""
        if not self.outgoing or self._outgoing_bytes + size_bytes > limits.CALLS_BYTES:
            self.outgoing.append(calls_pb2.CallsRequest())
            self._outgoing_bytes = 0
            self._on_outgoing()
        self._outgoing_bytes += size_bytes
        return self.outgoing[-1]

    def receive(self, message: calls_pb2.CallsResponse) -> None:
        """Pass results to their callers."""
        for result in message.results:
            if result.more:
                if result.id in self.waiting:
                    self._parts.setdefault(result.id, []).append(result.response)
                continue
            future = self.waiting.pop(result.id, None)
            parts = self._parts.pop(result.id, None) if self._parts else None
            if future is None or future.done():
                continue
            if result.status:
                code = _CODES.get(result.status, grpc.StatusCode.UNKNOWN)
                future.set_exception(_error(code, result.message, result.status_details))
            else:
                future.set_result(b"".join((*parts, result.response)) if parts else result.response)

    async def wait_answered(self) -> None:
        """Wait until all calls are answered."""
        while self.waiting:
            await asyncio.wait(self.waiting.values())

    def fail(self, details: str) -> None:
        """Fail all calls as UNAVAILABLE: writes among them may have been applied."""
        for future in self._end():
            future.set_exception(_error(grpc.StatusCode.UNAVAILABLE, details))

    def refuse(self) -> None:
        """End all calls with None, since the node does not support the service."""
        for future in self._end():
            future.set_result(None)

    def cancel(self) -> None:
        """Cancel all calls."""
        for future in self._end():
            future.cancel()

    def _end(self) -> list[asyncio.Future[bytes | None]]:
        self._is_over = True
        if self._timer is not None:
            self._timer.cancel()
        waiting, self.waiting = self.waiting, {}
        self._parts.clear()
        self.streams.clear()
        return [future for future in waiting.values() if not future.done()]

    def _abandon(self, call_id: int) -> None:
        """Remove a call that was cancelled or has timed out, and notify the node."""
        if self.waiting.pop(call_id, None) is not None and not self._is_over:
            self._parts.pop(call_id, None)
            self.next_message(0).cancelled.append(call_id)

    def _set_timer(self, ends_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_s = self._loop.call_at(ends_s, self._expire), ends_s

    def _expire(self) -> None:
        """Fail the calls whose deadline has passed."""
        self._timer = None
        now_s = self._loop.time()
        for call_id, ends_s in sorted(self._ends_s.items(), key=lambda item: item[1]):
            future = self.waiting.get(call_id) if ends_s <= now_s else None
            if future is not None and not future.done():
                self._abandon(call_id)
                future.set_exception(_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))
        left = [ends_s for call_id, ends_s in self._ends_s.items() if call_id in self.waiting]
        if left:
            self._set_timer(min(left))


class _CallFrames:
    """A TCP or TLS connection for calls, whose ticket comes from a gRPC stream.

    Calls may be made once `open` has returned.

    Args:
        on_closed: called once when the connection has ended; its calls have failed by then.
    """

    def __init__(self, on_closed: Callable[[], None]) -> None:
        self.exchange = _CallExchange(self._schedule, self._send)
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()
        self._connection = FrameConnection(limits.FRAME_BYTES, self._accept, self._closed)
        self._accepted: asyncio.Future[None] = self._loop.create_future()
        self._is_scheduled = False
        self._waiting_writable: asyncio.Task[None] | None = None

    @property
    def is_open(self) -> bool:
        """Whether calls can be sent."""
        return self._connection.is_open

    async def open(self, options: FrameOptions, named: calls_pb2.FramesEndpoint) -> None:
        """Connect, and wait until the node has accepted the ticket, since another program may listen on that port.

        Raises:
            OSError: the node cannot be reached there.
        """
        try:
            async with asyncio.timeout(limits.FRAMES_OPEN_S):
                await self._connect(options, named)
                await self._accepted
        except BaseException:
            self._accepted.cancel()
            self._connection.abort("not opened in time")
            raise

    def close(self, details: str) -> None:
        """End the connection. Its calls fail as UNAVAILABLE."""
        self.exchange.fail(details)
        self._connection.abort(details)

    async def _connect(self, options: FrameOptions, named: calls_pb2.FramesEndpoint) -> None:
        if options.socket is not None:
            await open_socket_frames(self._connection, options.socket, named.ticket)
            return
        host = _host(options.endpoint)
        await open_frames(
            self._connection,
            _host(named.address) or host,
            int(named.address.rpartition(":")[2]),
            named.ticket,
            tls=options.tls,
            server_name=host,
            timeout_s=limits.FRAMES_OPEN_S,
        )

    def _accept(self, _frame: bytes) -> None:
        """Handle the first frame, which confirms the ticket."""
        self._connection.receive = self._receive
        if not self._accepted.done():
            self._accepted.set_result(None)

    def _receive(self, frame: bytes) -> None:
        self.exchange.receive(calls_pb2.CallsResponse.FromString(frame))

    def _closed(self, reason: str) -> None:
        if not self._accepted.done():
            self._accepted.set_exception(ConnectionAbortedError(reason))
        self.exchange.fail(f"the connection for calls broke: {reason}")
        self._on_closed()

    def _schedule(self) -> None:
        """Send the messages at the end of this pass of the event loop, together with later ones."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)

    def _send(self) -> None:
        outgoing = self.exchange.outgoing
        while outgoing and not self._connection.is_full:
            self._connection.send(outgoing.popleft().SerializeToString(), at_once=True)

    def _flush(self) -> None:
        self._send()
        self._is_scheduled = bool(self.exchange.outgoing)
        if self._is_scheduled:
            self._waiting_writable = self._loop.create_task(self._flush_later())
            self._waiting_writable.add_done_callback(self._close_if_cancelled)

    def _close_if_cancelled(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():  # Otherwise the connection would take calls, and never send them.
            self.close("the writer of the connection for calls was cancelled")

    async def _flush_later(self) -> None:
        await self._connection.writable()
        self._flush()


def _error(code: grpc.StatusCode, message: str, status_details: bytes = b"") -> grpc.aio.AioRpcError:
    trailing = grpc.aio.Metadata((_DETAILS, status_details)) if status_details else grpc.aio.Metadata()
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details=message, debug_error_string=message)


def _host(address: str) -> str:
    return address.rpartition(":")[0].removeprefix("[").removesuffix("]")
