import pydantic_ai
import pytest

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore
from tests.integrations.small_cluster import cluster, one_node

__all__ = ["cluster", "one_node"]

HAS_ADAPTER = tuple(map(int, pydantic_ai.__version__.split(".")[:2])) >= (2, 82)
collect_ignore_glob = [] if HAS_ADAPTER else ["test_durable*.py"]


@pytest.fixture
async def store(endpoints, namespace):
    async with TallystickConversationStore(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
async def twin(endpoints, namespace):
    """The same conversations through another connection."""
    async with TallystickConversationStore(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
async def client(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace) as opened:
        yield opened
