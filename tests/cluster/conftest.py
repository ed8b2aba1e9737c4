"""Fixtures for real clusters: prepared data folders, and the end of each node's log when a test fails."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.encryption import Keys, make_keys
from tests.cluster.harness.snapshots import make_compacted


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the logs of a cluster that came as a fixture."""
    report = yield
    if report.failed and isinstance(item, pytest.Function):
        for value in item.funcargs.values():
            if isinstance(value, Cluster):
                report.sections.append(("logs of the nodes", value.log_tails()))
    return report


@pytest.fixture(scope="session")
def compacted(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folders of a cluster that has compacted its journals (`tests/cluster/harness/snapshots.py`): to be copied."""
    folder = tmp_path_factory.mktemp("compacted")
    asyncio.run(make_compacted(folder))
    return folder


@pytest.fixture(scope="session")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Keys:
    """Keys and certificates for encrypted clusters (`tests/cluster/harness/encryption.py`)."""
    return make_keys(tmp_path_factory.mktemp("keys"))
