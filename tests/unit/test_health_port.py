"""The port for health checks answers the requests of load balancers, and ignores anything else."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from tallystick.testing.ports import FreeAddresses
from tallystick_node.config.parsers import split_address
from tallystick_node.monitoring.health import HealthServer


@pytest.mark.parametrize(
    ("request_", "status", "body"),
    [
        (b"GET /livez?verbose HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n", b"200", b"OK\n"),
        (b"HEAD /livez HTTP/1.1\r\nHost: a\r\n\r\n", b"200", b""),
        (b"OPTIONS /readyz HTTP/1.0\r\n\r\n", b"503", b"Service Unavailable\n"),
        (b"GET http://a/other HTTP/1.0\n\n", b"404", b"Not Found\n"),
        (b"\x16\x03\x01\n", b"", b""),
        pytest.param(b"x" * 10_000, b"", b"", id="a long line"),
    ],
)
async def test_answers(request_: bytes, status: bytes, body: bytes) -> None:
    with contextlib.closing(FreeAddresses()) as addresses:
        address, server = next(addresses), HealthServer(lambda: False)
        await server.start(address)
        silent_reader, silent = await asyncio.open_connection(*split_address(address))
        reader, writer = await asyncio.open_connection(*split_address(address))
        with contextlib.closing(silent), contextlib.closing(writer):
            writer.write(request_)
            answer = await reader.read()
            await server.stop()
            assert await silent_reader.read() == b""
    assert (answer[9:12], answer.partition(b"\r\n\r\n")[2]) == (status, body)
