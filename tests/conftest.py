"""Shared test setup: bytecode caching, and the assignment of tests to workers.

Tests start hundreds of programs, and compiling takes half of each start. So bytecode is cached even if
`PYTHONDONTWRITEBYTECODE` is set, as it is in many containers.

Tests of one file with real nodes share a cluster, so they run in sequence on one worker. The nodes use old or new code
paths (`tests/paths.py`); a failed test reports which, and how to select them again.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from tests import paths
from tests.encrypted_switch import encrypted_test_databases  # noqa: F401 - a fixture

os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# A shell starts background jobs with SIGINT ignored. Programs would inherit that, and tests send them Ctrl-C.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

_HERE = Path(__file__).parent
_TURN = os.environ.get("TEST_PATHS", "")
_WITH_NODES = tuple(_HERE / name for name in ("cluster", "chaos", "power"))


@pytest.hookimpl(tryfirst=True)  # before xdist looks at the groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Makes a group of each file with real nodes."""
    for item in items:
        if _has_nodes(item):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))


@pytest.hookimpl(tryfirst=True)  # before the fixtures start nodes
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Chooses the paths of the nodes and clients that the test starts."""
    paths.use(_paths(item))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the paths to the report of a test that failed."""
    report = yield
    if report.failed:
        chosen = " ".join(f"{variable}={value}" for variable, value in _paths(item).items())
        report.sections.append(("paths between nodes and clients", f"{chosen}\nby TEST_PATHS={_TURN!r}"))
    return report


def _paths(item: pytest.Item) -> paths.Paths:
    """Those of the test's file: its tests share a cluster."""
    return paths.choose(_TURN if _has_nodes(item) else paths.NEW, item.path.name)


def _has_nodes(item: pytest.Item) -> bool:
    return any(item.path.is_relative_to(folder) for folder in _WITH_NODES)
