import pytest

import tallystick
from tallystick.integrations.openai_agents import TallystickSessions
from tests.integrations.small_cluster import cluster, one_node

__all__ = ["cluster", "one_node"]


@pytest.fixture
async def sessions(endpoints, namespace):
    async with TallystickSessions(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
def session(sessions):
    return sessions.session("s")


@pytest.fixture
async def twin(endpoints, namespace):
    """The same session through another connection."""
    async with TallystickSessions(endpoints, namespace=namespace) as opened:
        yield opened.session("s")


@pytest.fixture
async def client(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace) as opened:
        yield opened
