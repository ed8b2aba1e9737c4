"""Fixtures that the folders of the adapters use in place of three nodes, which would work even while they idle."""

import pytest

from tallystick.testing import LocalCluster


@pytest.fixture(scope="session")
def one_node():
    with LocalCluster(1).sync() as running:
        yield running


@pytest.fixture(scope="module")
def cluster(request):
    """A file that sets `NODES` gets a cluster of its own. The others share one node, which takes far less CPU."""
    if nodes := getattr(request.module, "NODES", None):
        with LocalCluster(nodes).sync() as running:
            yield running
    else:
        yield request.getfixturevalue("one_node")
