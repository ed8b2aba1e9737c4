import warnings

import pytest

import tallystick

with warnings.catch_warnings():
    warnings.filterwarnings("ignore", "BaseAgentConfig is deprecated", DeprecationWarning)  # older versions use it
    warnings.filterwarnings("ignore", "The opentelemetry._logs module is deprecated", DeprecationWarning)
    from google.adk.agents import LlmAgent, ParallelAgent  # noqa: F401
    from google.adk.telemetry import tracing  # noqa: F401 - a runner would import it during a test

    from tallystick.integrations.google_adk import TallystickSessionService


@pytest.fixture
async def service(endpoints, namespace):
    async with TallystickSessionService(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
async def other(endpoints, namespace):
    """A second service on the same sessions."""
    async with TallystickSessionService(endpoints, namespace=namespace) as opened:
        yield opened


@pytest.fixture
async def client(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace) as connected:
        yield connected
