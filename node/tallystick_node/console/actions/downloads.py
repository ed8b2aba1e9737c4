"""Exports as downloads: streamed from the nodes to the browser, each from an address that works once."""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final

from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from tallystick import Agent, TallystickError
from tallystick.history import export
from tallystick_node.console import limits
from tallystick_node.console.actions.refusal import NotSent
from tallystick_node.console.clients import Clients

PATH: Final = "/export"

_CHUNK_BYTES: Final = 64 * 1024


def file_name(agent: Agent) -> str:
    """Return a name for the export that is valid on every system."""
    name = agent.name if agent.branch == "main" else f"{agent.name}-{agent.branch}"
    return f"{re.sub(r'[^A-Za-z0-9_-]+', '-', name).strip('-')[:100] or 'agent'}.tallylog"


class _Download(StreamingResponse):
    """One export. It continues when its page is left."""

    def __init__(self, clients: Clients, agent: Agent) -> None:
        self._clients, self._agent = clients, agent
        self._chunks = self._read()
        self.begun, self.ended = asyncio.Event(), asyncio.Event()
        self.size_bytes = 0
        self.error: TallystickError | None = NotSent("The browser cancelled the download.")
        disposition = {"Content-Disposition": f'attachment; filename="{file_name(agent)}"'}
        super().__init__(self._chunks, headers=disposition, media_type="application/octet-stream")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.begun.set()
        try:
            async with aclosing(self._chunks):
                await super().__call__(scope, receive, send)
        except TallystickError as error:
            self.error = error  # the response stays incomplete, so the browser discards the file
        finally:
            self.ended.set()

    async def _read(self) -> AsyncGenerator[bytes]:
        client = self._clients.acquire(self._agent.namespace)
        try:
            chunk = bytearray()
            async with aclosing(export(client.agent(self._agent.name, branch=self._agent.branch))) as lines:
                async for line in lines:
                    chunk += line
                    self.size_bytes += len(line)
                    if len(chunk) >= _CHUNK_BYTES:
                        yield bytes(chunk)
                        chunk.clear()
            yield bytes(chunk)
            self.error = None
        finally:
            self._clients.release(self._agent.namespace)


class Downloads:
    """The exports that a browser is about to fetch: at most one for each open dialog."""

    def __init__(self) -> None:
        self._offered: dict[str, _Download] = {}

    async def offer(self, clients: Clients, agent: Agent, start: Callable[[str], object]) -> int:
        """Call `start` with the address of an export, wait until it is fetched, and return its size in bytes.

        Raises:
            TallystickError: the export is not complete.
        """
        ticket = secrets.token_urlsafe(16)
        download = self._offered[ticket] = _Download(clients, agent)
        try:
            start(f"{PATH}/{ticket}")
            await asyncio.wait_for(download.begun.wait(), limits.DOWNLOAD_WAIT_S)
        except TimeoutError:
            raise NotSent("The browser did not begin the download. Allow downloads for this page.") from None
        finally:
            self._offered.pop(ticket, None)
        await download.ended.wait()
        if download.error is not None:
            raise download.error
        return download.size_bytes

    async def fetch(self, ticket: str) -> Response:
        """Answer the browser's request."""
        return self._offered.pop(ticket, None) or PlainTextResponse("Choose Export again.\n", status_code=404)


DOWNLOADS: Final = Downloads()
