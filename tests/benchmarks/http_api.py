"""Measures the HTTP API in turns with the Python client, and with many streams: `make bench-http`."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import tallystick
from tallystick import ops
from tallystick_node.host.system import raise_open_files_limit
from tests.benchmarks import machine, page
from tests.benchmarks.processes import rss_bytes
from tests.benchmarks.timing import percentile
from tests.support.http_api import HttpCommand

CALLS: Final = 1000
STREAMS: Final = 1000
COLUMNS: Final = ("figure", "Python client", "HTTP", "difference", "target")


class Connection:
    """A kept-alive connection. An HTTP library would add more time of its own than the server does."""

    def __init__(self, server: HttpCommand, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._headers = f"Host: {server.url.removeprefix('http://')}\r\nAuthorization: Bearer {server.secret}\r\n"

    @classmethod
    async def open(cls, server: HttpCommand, stack: contextlib.AsyncExitStack) -> Connection:
        made = cls(server, *await asyncio.open_connection("127.0.0.1", int(server.url.rpartition(":")[2])))
        stack.callback(made.writer.close)
        return made

    async def call(self, request: str, body: str = "") -> None:
        """Sends a request, and reads its answer; of a stream, only the headers."""
        content = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        self.writer.write(f"{request} HTTP/1.1\r\n{self._headers}{content}".encode())
        head = await self.reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200"), head
        await self.reader.readexactly(int(head.partition(b"content-length: ")[2].partition(b"\r")[0] or 0))


async def in_turns(name: str, *calls: Callable[[], Awaitable[object]]) -> list[str]:
    times: list[list[float]] = [[] for _ in calls]
    for _ in range(CALLS):
        for call, taken in zip(calls, times, strict=True):
            began_s = time.perf_counter()
            await call()
            taken.append(1000 * (time.perf_counter() - began_s))
    python, http = map(statistics.median, times)
    return [name, f"{python:.2f} ms", f"{http:.2f} ms", f"{http - python:.2f} ms", "at most 1.5 ms more"]


async def streams(server: HttpCommand, client: tallystick.Client, stack: contextlib.AsyncExitStack) -> list[list[str]]:
    opened = [await Connection.open(server, stack) for _ in range(STREAMS)]
    before_bytes, began_s = rss_bytes(server.process.pid), time.perf_counter()
    await asyncio.gather(*(each.call(f"GET /v1/events?agent=chat/{number}") for number, each in enumerate(opened)))
    opening_s, times = time.perf_counter() - began_s, []
    for number, each in enumerate(opened):
        began_s = time.perf_counter()
        await client.agent(f"chat/{number}").append(ops.set("/n", 1))
        await each.reader.readuntil(f'"agent":"chat/{number}"'.encode())
        times.append(1000 * (time.perf_counter() - began_s))
    times.sort()
    size_kib = (rss_bytes(server.process.pid) - before_bytes) / STREAMS / 1024
    delays = f"{percentile(times, 0.5):.1f} ms, {percentile(times, 0.99):.1f} ms"
    return [
        [
            f"opening {STREAMS:,} streams at once",
            "",
            f"{opening_s:.1f} s, {size_kib:.0f} KiB each",
            "",
            "all are served",
        ],
        ["from an append to its stream: median, 99th percentile", "", delays, "", ""],
    ]


async def measure(folder: Path) -> list[list[str]]:
    async with contextlib.AsyncExitStack() as stack:
        server = stack.enter_context(HttpCommand(folder))
        client = await stack.enter_async_context(tallystick.connect(folder, observe=False))
        agent, http = client.agent("a"), await Connection.open(server, stack)
        body = json.dumps({"operations": [{"kind": "set", "path": "/n", "value": 1}]})
        return [
            await in_turns(
                "an append", lambda: agent.append(ops.set("/n", 1)), lambda: http.call("POST /v1/agents/a/log", body)
            ),
            await in_turns("a read of a state", agent.read, lambda: http.call("GET /v1/agents/a/state")),
            *await streams(server, client, stack),
        ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="record the table in docs/reference/measurements.md")
    writes = parser.parse_args().write
    raise_open_files_limit()
    with tempfile.TemporaryDirectory() as folder:
        rows = asyncio.run(measure(Path(folder, "store")))
        print("\n".join(" | ".join(row) for row in (COLUMNS, *rows)))
        if writes:
            page.write("http", machine.describe(Path(folder)), COLUMNS, rows)


if __name__ == "__main__":
    main()
