"""Runs the HTTP API, as a command or mounted in an application, and reads its event streams."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import subprocess
import sys
from contextlib import aclosing, asynccontextmanager

import httpx2
import uvicorn

import tallystick

DEADLINE_S = 60


@tallystick.step
async def spell(text):
    for letter in text:
        await tallystick.emit(letter)


@tallystick.workflow(name="greet")
async def greet(agent, name, *, ask=False):
    await spell(name)
    if name == "nobody":
        raise LookupError("who?")
    return f"Hello, {name}" if not ask or await agent.ask(f"Greet {name}?") else "no"


@tallystick.workflow(name="echo")
async def echo(agent):
    while (message := await agent.receive()) != "stop":
        await tallystick.emit(message)


class HttpCommand:
    """`tallystick http` on a free port, for `with`. It has to end with 0 after SIGTERM, and without a traceback."""

    def __init__(self, endpoints, *options, secret=None):
        self._command = [sys.executable, "-m", "tallystick_node.cli", "http", "-e", endpoints, "--port", "0", *options]
        self.secret = secret

    def __enter__(self):
        self.process = subprocess.Popen(
            list(map(str, self._command)), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        line = self.process.stdout.readline()
        assert line, self.process.communicate()[1]
        self.url = line.split()[-1]
        if self.secret is None:
            self.secret = self.process.stdout.readline().split()[-1]
        return self

    def __exit__(self, *_):
        self.process.terminate()
        try:
            self.log = self.process.communicate(timeout=DEADLINE_S)[1]
        finally:
            self.process.kill()
        assert self.process.returncode == 0 and "Traceback" not in self.log, self.log

    def client(self, token=None, **options):
        return http_client(self.url, headers={"Authorization": f"Bearer {token or self.secret}"}, **options)


def http_client(url, **options):
    limits = httpx2.Limits(max_connections=None)
    return httpx2.AsyncClient(base_url=url, timeout=DEADLINE_S, trust_env=False, limits=limits, **options)


@asynccontextmanager
async def served(app):
    """Serves an application on this event loop, and yields its address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(app, log_config=None, lifespan="off", ws="none"))
        serving = asyncio.create_task(server._serve([listener]))  # `serve` would take the signals of the tests.
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            await serving


class Events:
    """An open event stream. `last_id` is what a browser would send when it connects again."""

    def __init__(self, response, lines):
        self.response, self._lines, self.last_id = response, lines, None

    async def take(self, count=None):
        """Returns the next events, each as its data with its name as `event`; without a count, up to the end."""
        events, fields = [], {}
        async with asyncio.timeout(DEADLINE_S):
            while len(events) != count and (line := await anext(self._lines, None)) is not None:
                if line:
                    fields.update([re.split(": ?", line, maxsplit=1)])
                    continue
                self.last_id = fields.get("id", self.last_id)
                if "data" in fields:
                    events.append({"event": fields["event"], **json.loads(fields["data"])})
                fields = {}
        return events

    async def next_id(self):
        """Reads up to the next id, which no event may come with."""
        async with asyncio.timeout(DEADLINE_S):
            async for line in self._lines:
                assert not line.startswith("data")
                if line.startswith("id: "):
                    return line.removeprefix("id: ")
        raise AssertionError("the stream has ended")


@asynccontextmanager
async def events(http, path, last_id=None, **params):
    headers = {} if last_id is None else {"Last-Event-ID": last_id}
    async with (
        http.stream("GET", path, params=params, headers=headers) as response,
        aclosing(response.aiter_lines()) as lines,
    ):
        assert response.status_code == 200, await response.aread()
        yield Events(response, lines)


def refusal(response):
    """Returns the status and the reason of problem details."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    assert response.json()["status"] == response.status_code
    return response.status_code, response.json()["reason"]
