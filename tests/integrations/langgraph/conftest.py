from __future__ import annotations

from contextlib import ExitStack

import pytest

from tallystick.integrations.langgraph import TallystickSaver


@pytest.fixture
def new_saver(endpoints, namespace):
    """Makes savers that share nothing but the cluster, as those of several processes do."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(TallystickSaver(endpoints, namespace=namespace, **options))


@pytest.fixture
def saver(new_saver):
    """For blocking calls."""
    return new_saver()


@pytest.fixture
async def async_saver(endpoints, namespace):
    async with TallystickSaver(endpoints, namespace=namespace) as made:
        yield made


@pytest.fixture
def blocking_client(cluster, namespace):
    with cluster.connect(namespace) as client:
        yield client
