"""Unary calls over one shared connection, between a real client and server on this machine."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc

from tallystick._connection.call_stream import FrameOptions, MultiplexedChannel
from tallystick.errors import NotFound, Reason
from tallystick.v1 import calls_pb2_grpc
from tallystick_node.api.call_dispatch import CallLimit, Methods
from tallystick_node.api.call_stream import CallPort, CallServicer, FramesAddress
from tallystick_node.api.calls import Context, Method, Together, abort
from tests.wait import until

TIMEOUT_S = 20.0


class Echo:
    """A service of bytes: what it is asked tells what it does."""

    def __init__(self) -> None:
        self.release = asyncio.Event()
        self.waiting = 0
        self.cancelled = 0
        self.single: list[bytes] = []
        self.groups: list[list[bytes]] = []

    async def handle(self, request: bytes, context: Context) -> bytes:
        self.single.append(request)
        if request == b"wait":
            self.waiting += 1
            try:
                await self.release.wait()
            except asyncio.CancelledError:
                self.cancelled += 1
                raise
            finally:
                self.waiting -= 1
        if request == b"missing":
            await abort(context, NotFound("no such thing", reason=Reason.AGENT_NOT_FOUND))
        return request * 1_000_000 if request == b"large" else b"<" + request + b">"

    async def together(self, requests: Sequence[bytes], contexts: Sequence[Context]) -> list[bytes | NotFound]:
        assert len(contexts) == len(requests)
        self.groups.append(list(requests))
        if requests[0].startswith(b"wait"):
            await self.release.wait()
        return [
            NotFound("no such thing", reason=Reason.AGENT_NOT_FOUND) if request == b"missing" else request
            for request in requests
        ]


def group_key(request: bytes, client: object) -> object:
    """Requests that begin with "own" are not combined with those of other clients."""
    return (client, b"own") if request.startswith(b"own") else request[:1] or None


@asynccontextmanager
async def serving(
    *,
    max_calls: int = 1000,
    has_streams: bool = True,
    has_frames: bool = True,
    advertised: str = "",
    tls: tuple[ssl.SSLContext, ssl.SSLContext] | tuple[None, None] = (None, None),
) -> AsyncIterator[SimpleNamespace]:
    """A server and a client; `tls`: contexts of the server and the client for the port of frames."""
    echo, server = Echo(), grpc.aio.server()
    method = Method(echo.handle, bytes, bytes)
    limit = CallLimit(max_calls)
    together = Together(group_key, echo.together)
    methods = Methods({"/test.Echo/Call": method, "/test.Echo/Group": method}, {"/test.Echo/Group": together}, limit)
    frames = CallPort(os.urandom)
    service = CallServicer(methods, frames)
    if has_streams:
        calls_pb2_grpc.add_CallServiceServicer_to_server(service, server)
    single = grpc.unary_unary_rpc_method_handler(echo.handle)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Echo", {"Call": single}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    if has_frames:
        await frames.start(FramesAddress("127.0.0.1", 0, advertised, tls[0]))
    channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}")
    await channel.channel_ready()
    options = FrameOptions(f"127.0.0.1:{port}", tls[1])
    multiplexed = MultiplexedChannel(channel, asyncio.get_running_loop().time, frames=options)
    call = multiplexed.unary_unary("/test.Echo/Call", bytes, bytes)
    group = multiplexed.unary_unary("/test.Echo/Group", bytes, bytes)
    it = SimpleNamespace(
        echo=echo,
        call=call,
        group=group,
        server=server,
        service=service,
        limit=limit,
        channel=multiplexed,
        port=port,
    )
    try:
        yield it
    finally:
        await multiplexed.close()
        await channel.close()
        await server.stop(None)
        await frames.close()


async def over_tcp(it: SimpleNamespace) -> None:
    """Waits until calls go over TCP."""
    assert await it.call(b"first", timeout=TIMEOUT_S) == b"<first>"
    await until(lambda: it.channel._stream._frames is not None)
    it.echo.single.clear()


@asynccontextmanager
async def another_client(it: SimpleNamespace, method: str = "Call") -> AsyncIterator[Callable[..., Awaitable[bytes]]]:
    """Calls of a client of its own."""
    address = f"127.0.0.1:{it.port}"
    channel = grpc.aio.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)])
    await channel.channel_ready()
    options = it.channel._frames
    multiplexed = MultiplexedChannel(channel, asyncio.get_running_loop().time, frames=options)
    try:
        stream = it.channel._stream
        if stream is not None and stream._frames is not None:  # shares are by connection: change it before the test
            call = multiplexed.unary_unary("/test.Echo/Call", bytes, bytes)
            await over_tcp(SimpleNamespace(call=call, channel=multiplexed, echo=it.echo))
        yield multiplexed.unary_unary(f"/test.Echo/{method}", bytes, bytes)
    finally:
        await multiplexed.close()
        await channel.close()
