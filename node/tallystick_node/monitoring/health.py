"""Port for the health checks of a supervisor such as Kubernetes: `/livez` and `/readyz`, without TLS or certificates.

It answers from the start of the process to its end, also while the node waits for others. Its answers are a status code
and one word, so it may be reachable where the other ports need a certificate.

It reads the requests itself, since load balancers also send HEAD, OPTIONS or HTTP/1.0. Older versions of websockets,
which some frameworks demand, answer none of these.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

from tallystick_node.config.parsers import split_address

ANSWER_S: Final = 5.0
"""Time that a caller has to send its request."""
_LINE_BYTES: Final = 8192
_REQUEST: Final = re.compile(rb"([A-Z]+) (?:https?://[^/ ]+)?([^? ]+)[^ ]* HTTP/1\.[01]\r?\n")


class HealthServer:
    """The HTTP server for health checks.

    Args:
        is_ready: returns whether `/readyz` responds with 200 instead of 503.
    """

    def __init__(self, is_ready: Callable[[], bool]) -> None:
        self._is_ready = is_ready
        self._server: asyncio.Server | None = None
        self._callers: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    async def start(self, address: str) -> None:
        """Listen on `host:port`."""
        self._server = await asyncio.start_server(self._accept, *split_address(address), limit=_LINE_BYTES)

    async def stop(self) -> None:
        """Close the port and all connections."""
        if self._server is not None:
            self._server.close()
            for writer in self._callers.values():
                writer.close()
            await asyncio.gather(*self._callers)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._answer(reader, writer))
        self._callers[task] = writer
        task.add_done_callback(self._callers.pop)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Callers that only open the port, or send something else, are no error.
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(ANSWER_S):
                request = _REQUEST.fullmatch(await reader.readline())
                if request is None:
                    return
                while (await reader.readline()).strip():  # closing with unread headers would reset the connection
                    pass
            if not writer.is_closing():
                writer.write(_response(self._status(request[2]), has_body=request[1] != b"HEAD"))

    def _status(self, path: bytes) -> HTTPStatus:
        if path == b"/readyz":
            return HTTPStatus.OK if self._is_ready() else HTTPStatus.SERVICE_UNAVAILABLE
        return HTTPStatus.OK if path == b"/livez" else HTTPStatus.NOT_FOUND


def _response(status: HTTPStatus, *, has_body: bool) -> bytes:
    body = f"{status.phrase}\n"
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nConnection: close\r\n"
        f"Content-Type: text/plain; charset=utf-8\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    return (head + body if has_body else head).encode()
