from __future__ import annotations

import pytest

import tallystick
from tallystick.integrations.claude_agent_sdk import TallystickSessionStore


@pytest.fixture(autouse=True)
def config_folder(tmp_path, monkeypatch):
    """In place of the user's own, whose sessions and settings the SDK would read."""
    folder = tmp_path / "claude-config"
    monkeypatch.setenv("CLAUDE_CONFIG_DIR", str(folder))
    return folder


@pytest.fixture
async def client(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace, timeout_s=60) as connected:
        yield connected


@pytest.fixture
async def store(client):
    return TallystickSessionStore(client)


@pytest.fixture
async def other(endpoints, namespace):
    """The same sessions, with connections of its own."""
    async with TallystickSessionStore(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
def calls(client, monkeypatch):
    """The requests that `client` sends, each with the size of its answer."""
    sent, unary = [], client._calls._unary

    async def counted(method, request, *arguments, **options):
        sent.append([request, 0])
        call = sent[-1]
        answer = await unary(method, request, *arguments, **options)
        call[1] = answer.ByteSize()
        return answer

    monkeypatch.setattr(client._calls, "_unary", counted)
    return sent
