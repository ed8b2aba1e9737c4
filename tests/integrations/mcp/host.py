"""An MCP host for tests: the SDK's client, which starts the real command."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from contextlib import contextmanager

from anyio.from_thread import start_blocking_portal
from mcp import Client, StdioServerParameters
from mcp.client.stdio import stdio_client

COMMAND = [sys.executable, "-W", "error", "-m", "tallystick_node.cli", "mcp"]
MAX_CHARS = 5000


class Host:
    def __init__(self, portal, client):
        self.portal, self.client = portal, client

    def request(self, method, *arguments, **options):
        return self.portal.call(lambda: getattr(self.client, method)(*arguments, **options))

    def call(self, tool, /, **arguments):
        """The result of a call that must succeed."""
        is_error, record = self.outcome(tool, **arguments)
        assert not is_error, record
        return record

    def error(self, tool, /, **arguments):
        is_error, record = self.outcome(tool, **arguments)
        assert is_error and record["message"] and record["advice"], record
        return record

    def outcome(self, tool, /, **arguments):
        result = self.request("call_tool", tool, arguments)
        [content] = result.content
        assert len(content.text) <= MAX_CHARS
        return result.is_error, json.loads(content.text)

    def pages(self, tool, /, **arguments):
        """Follows `next`, as the server's instructions say."""
        for _ in range(500):
            page = self.call(tool, **arguments)
            yield page
            if "next" not in page:
                return
            arguments |= page["next"]
        raise AssertionError("the pages do not end")

    def items(self, tool, member, /, **arguments):
        return [item for page in self.pages(tool, **arguments) for item in page[member]]

    def resource(self, uri):
        [content] = self.request("read_resource", uri).contents
        assert content.mime_type == "application/json" and len(content.text) <= MAX_CHARS
        return json.loads(content.text)


@contextmanager
def start(*options, mode="auto"):
    server = StdioServerParameters(command=COMMAND[0], args=[*COMMAND[1:], *options], env=dict(os.environ))
    with tempfile.TemporaryFile("w+") as log:
        client = Client(stdio_client(server, log), mode=mode, read_timeout_seconds=90)
        with start_blocking_portal() as portal, portal.wrap_async_context_manager(client):
            yield Host(portal, client)
        log.seek(0)
        errors = log.read()
    assert "Traceback" not in errors, errors
