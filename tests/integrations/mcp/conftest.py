"""One server that offers all tools, for most tests, since its start takes seconds. They use names of their own."""

from __future__ import annotations

import uuid

import pytest

from tests.integrations.mcp.host import MAX_CHARS, start


@pytest.fixture(scope="session")
def client(cluster):
    with cluster.connect(f"mcp-{uuid.uuid4().hex[:8]}", actor="program") as connected:
        yield connected


@pytest.fixture(scope="session")
def host(cluster, client):
    options = ["-e", ",".join(cluster.endpoints), "-n", client.namespace, "--max-chars", str(MAX_CHARS)]
    with start(*options, "--write", "--answer", "--operate") as started:
        yield started


@pytest.fixture
def name():
    return f"a{uuid.uuid4().hex[:8]}"
