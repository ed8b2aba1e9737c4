import pytest

import tallystick
from tallystick.integrations.strands import TallystickStorage


@pytest.fixture
async def storage(endpoints, namespace):
    async with TallystickStorage(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
async def twin(endpoints, namespace):
    """The same keys through another connection."""
    async with TallystickStorage(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
async def client(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace) as opened:
        yield opened
