"""An overloaded server refuses calls with a retry delay, and then recovers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from tallystick._connection.retry import failure_of
from tallystick.errors import Overloaded, Reason
from tallystick_node.api.call_dispatch import CallLimit
from tallystick_node.api.server import _OPTIONS
from tests.wait import until

DEADLINE_S = 20.0
MOST = 3


class Served:
    """Calls that go on until `release`; `STREAM` answers once before."""

    def __init__(self) -> None:
        self.release = asyncio.Event()
        self.in_flight = 0

    async def wait(self, request: bytes, _context: object) -> bytes:
        self.in_flight += 1
        try:
            await self.release.wait()
            return request
        finally:
            self.in_flight -= 1

    async def stream(self, requests: AsyncIterator[bytes], context: object) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request
            yield await self.wait(request, context)


@asynccontextmanager
async def serving() -> AsyncIterator[tuple[Served, grpc.aio.Channel]]:
    served = Served()
    server = grpc.aio.server(interceptors=[CallLimit(MOST)], options=_OPTIONS)
    handlers = {
        "Wait": grpc.unary_unary_rpc_method_handler(served.wait),
        "Stream": grpc.stream_stream_rpc_method_handler(served.stream),
    }
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t", handlers),))
    cluster = {"Status": grpc.unary_unary_rpc_method_handler(served.wait)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("tallystick.v1.ClusterService", cluster),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield served, channel
    finally:
        await server.stop(0)


async def wait_in_flight(served: Served, count: int) -> None:
    await until(lambda: served.in_flight == count, within_s=DEADLINE_S)


async def refused(call: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await call
    failure = failure_of(error.value, writes=True, endpoint="x")
    assert isinstance(failure.error, Overloaded) and failure.error.reason is Reason.OVERLOADED
    assert failure.retry_after_s > 0 and not failure.maybe_applied


async def test_calls_and_streams_are_counted_until_they_end() -> None:
    async with serving() as (served, channel):
        wait: Any = channel.unary_unary("/t/Wait")
        stream: Any = channel.stream_stream("/t/Stream")
        status: Any = channel.unary_unary("/tallystick.v1.ClusterService/Status")
        opened = stream(iter([b"s"]), timeout=DEADLINE_S)
        assert await opened.read() == b"s"
        calls = [wait(b"w", timeout=DEADLINE_S) for _ in range(MOST - 1)]
        await wait_in_flight(served, MOST)
        await refused(wait(b"w" * 100_000, timeout=DEADLINE_S))
        opening = stream(timeout=DEADLINE_S)  # without requests: gRPC hides a refusal that overtakes one
        await refused(opening.read())
        asked = status(b"?", timeout=DEADLINE_S)
        await wait_in_flight(served, MOST + 1)
        opened.cancel()
        await wait_in_flight(served, MOST)
        again = wait(b"a", timeout=DEADLINE_S)
        await wait_in_flight(served, MOST + 1)
        await refused(wait(b"w", timeout=DEADLINE_S))
        served.release.set()
        assert [await call for call in (*calls, asked, again)] == [b"w"] * (MOST - 1) + [b"?", b"a"]
        assert await wait(b"w", timeout=DEADLINE_S) == b"w"


@pytest.mark.long
async def test_all_that_come_at_once_are_served_or_told_when_to_come_again() -> None:
    async with serving() as (served, channel):
        wait: Any = channel.unary_unary("/t/Wait")
        served_calls = [wait(b"w", timeout=DEADLINE_S) for _ in range(MOST)]
        await wait_in_flight(served, MOST)
        await asyncio.gather(*(refused(wait(b"w", timeout=DEADLINE_S)) for _ in range(3000)))
        served.release.set()
        assert await asyncio.gather(*served_calls) == [b"w"] * MOST
