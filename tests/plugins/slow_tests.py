"""Lists the tests that are too slow for `make test` and are not marked `slow`, at the end of a run.

The list fails nothing, because times vary between machines. CPU time includes that of the processes that a test waited
for, and it hardly depends on the load. The limit of the elapsed time is generous, and finds tests that only wait.
"""

from __future__ import annotations

import os
import time

import pytest

from tests.plugins.kinds import is_smoke

CPU_S = 0.75
"""Three times what a quick test should take, because the first test that uses a module also pays for its import."""
ELAPSED_S = 5.0
SMOKE_FACTOR = 10
"""A smoke test starts real nodes, so its limits are this many times as high."""
HYPOTHESIS_FACTOR = 4
"""The first property test in each worker also pays for the start of Hypothesis, which takes about two seconds."""

_BEGAN = pytest.StashKey()


def _now():
    """Return the CPU time so far and the time of a steady clock, in seconds."""
    return sum(os.times()[:4]), time.monotonic()


def _factor(item):
    if is_smoke(item.nodeid):
        return SMOKE_FACTOR
    return HYPOTHESIS_FACTOR if item.get_closest_marker("hypothesis") else 1


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[_BEGAN] = _now()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown" and not any(map(item.get_closest_marker, ("slow", "long"))):
        cpu_s, elapsed_s = (now - began for now, began in zip(_now(), item.stash[_BEGAN], strict=True))
        factor = _factor(item)
        if cpu_s > CPU_S * factor or elapsed_s > ELAPSED_S * factor:
            report.too_slow = (cpu_s, elapsed_s)  # xdist carries it from the worker with the report
    return report


def pytest_terminal_summary(terminalreporter):
    reports = [each for reports in terminalreporter.stats.values() for each in reports if hasattr(each, "too_slow")]
    if not reports:
        return
    terminalreporter.section("slow tests without a mark", yellow=True)
    for report in sorted(reports, key=lambda each: each.too_slow, reverse=True):
        cpu_s, elapsed_s = report.too_slow
        terminalreporter.line(f"{cpu_s:5.1f} s of CPU, {elapsed_s:5.1f} s elapsed  {report.nodeid}")
    terminalreporter.line("Make these tests faster, or mark them with `@pytest.mark.slow`.")
