import os

import pytest

os.environ["OTEL_INSTRUMENTATION_A2A_SDK_ENABLED"] = "false"  # the SDK warns at its import otherwise

import tallystick
from tallystick.integrations.a2a import TallystickVersionedTaskStore


@pytest.fixture
async def store(endpoints, namespace):
    async with TallystickVersionedTaskStore(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
async def other(endpoints, namespace):
    """A second store on the same tasks."""
    async with TallystickVersionedTaskStore(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
async def client(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace) as connected:
        yield connected
