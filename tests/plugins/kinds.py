"""Decides which tests are quick, slow or long, and assigns tests to workers."""

from __future__ import annotations

from collections import defaultdict
from pathlib import PurePosixPath

import pytest

_WITH_PROCESSES = ("chaos", "cluster", "console", "deploy", "image", "integrations", "power")
_QUICK_SIMULATED = ("tests/simulated/runs/", "tests/simulated/workflows/")
_LONG_TEST_S = 900


def has_processes(test_id):
    """Whether the test runs real nodes, so that its deadlines depend on the load of the machine."""
    path = PurePosixPath(test_id.partition("::")[0])
    return any(path.is_relative_to(f"tests/{folder}") for folder in _WITH_PROCESSES)


def is_smoke(test_id):
    """Whether the test belongs to the few with real nodes that `make test` runs."""
    return test_id.startswith("tests/cluster/smoke/")


@pytest.hookimpl(tryfirst=True)  # before `-m` looks at the marks, and xdist at the groups
def pytest_collection_modifyitems(config, items):
    _keep_cases(items, "long")
    _keep_cases(items, "slow")
    has_timeout_flag = config.getoption("timeout") is not None  # A mark would override the flag.
    for item in items:
        if item.get_closest_marker("long") and not (has_timeout_flag or item.get_closest_marker("timeout")):
            item.add_marker(pytest.mark.timeout(_LONG_TEST_S))
        is_simulated = item.nodeid.startswith("tests/simulated/")
        if item.get_closest_marker("root") or (is_simulated and not item.nodeid.startswith(_QUICK_SIMULATED)):
            item.add_marker(pytest.mark.slow)
        if not has_processes(item.nodeid):
            continue
        # The tests of a file share a cluster, so they run in sequence on one worker. Those in deploy/ start their own.
        if not item.nodeid.startswith("tests/deploy/"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))
        if not is_smoke(item.nodeid):
            item.add_marker(pytest.mark.slow)


def _keep_cases(items, name):
    """Take a mark such as `slow(keep=2)` off two cases of its test: the first one, and others at even distances.

    Cases that are slow or long for another reason stay so, and don't count.
    """
    tests = defaultdict(list)
    for item in items:
        marks = [mark for mark in item.iter_markers() if mark.name in (name, "long")]
        if len(marks) == 1 and marks[0].name == name and "keep" in marks[0].kwargs:
            if marks[0] not in item.own_markers:
                raise pytest.UsageError(f"{item.nodeid}: Put `{name}(keep=...)` on a function, not on a file or class.")
            tests[item.parent, item.originalname].append((item, marks[0]))
    for cases in tests.values():
        keep = min(cases[0][1].kwargs["keep"], len(cases))
        for item, mark in (cases[at * len(cases) // keep] for at in range(keep)):
            item.own_markers.remove(mark)
