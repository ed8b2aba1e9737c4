"""Keeps tests that need real nodes or root out of `make test`, and assigns tests to workers."""

from __future__ import annotations

from pathlib import PurePosixPath

import pytest

_WITH_PROCESSES = ("chaos", "cluster", "console", "deploy", "image", "integrations", "power")


def has_processes(test_id):
    """Whether the test runs real nodes, so that its deadlines depend on the load of the machine."""
    path = PurePosixPath(test_id.partition("::")[0])
    return any(path.is_relative_to(f"tests/{folder}") for folder in _WITH_PROCESSES)


def is_smoke(test_id):
    """Whether the test belongs to the few with real nodes that `make test` runs."""
    return test_id.startswith("tests/cluster/smoke/")


@pytest.hookimpl(tryfirst=True)  # before `-m` looks at the marks, and xdist at the groups
def pytest_collection_modifyitems(items):
    for item in items:
        if item.get_closest_marker("root"):
            item.add_marker(pytest.mark.slow)
        if not has_processes(item.nodeid):
            continue
        # The tests of a file share a cluster, so they run in sequence on one worker. Those in deploy/ start their own.
        if not item.nodeid.startswith("tests/deploy/"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))
        if not is_smoke(item.nodeid):
            item.add_marker(pytest.mark.slow)
