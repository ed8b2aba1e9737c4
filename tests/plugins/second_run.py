"""Gives failed tests with real processes a second run, and records which tests needed it.

A real process can miss a deadline on a busy machine. Unit, property and simulated tests have no such excuse, so one
failure among them ends the run. `TEST_SECOND_RUNS=FILE` turns this plugin on. The names of the tests that passed only
in their second run are appended to that file, which `.ci/run` prints in its summary.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.plugins.kinds import has_processes

MAX_TESTS = 5
"""If more tests fail, the machine is not to blame, and none is run again."""


def pytest_configure(config):
    # The variable is removed so that neither workers nor the second run itself begin a second run.
    if record := os.environ.pop("TEST_SECOND_RUNS", None):
        config.pluginmanager.register(_SecondRun(Path(record)))


class _SecondRun:
    def __init__(self, record):
        self._record = record
        self._failed = set()
        self._has_collection_errors = False

    def pytest_collectreport(self, report):
        self._has_collection_errors |= report.failed

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self._failed.add(re.sub(r"@\w+$", "", report.nodeid))  # xdist appends the name of the group

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # around the summary, so that the first failures are printed first
    def pytest_sessionfinish(self, session):
        result = yield
        if self._may_run_again(session):
            self._run_again(session)
        return result

    def _may_run_again(self, session):
        return (
            session.exitstatus == pytest.ExitCode.TESTS_FAILED
            and not session.config.getoption("maxfail")  # with `-x`, other tests may not have run at all
            and not self._has_collection_errors
            and 0 < len(self._failed) <= MAX_TESTS
            and all(map(has_processes, self._failed))
        )

    def _run_again(self, session):
        tests = sorted(self._failed)
        print("\nThese tests with real processes get a second run:", *tests, sep="\n  ", flush=True)
        command = [sys.executable, "-m", "pytest", "-n0", "-m", "", "-p", "no:cacheprovider", *tests]
        if subprocess.run(command, cwd=session.config.rootpath, check=False).returncode == 0:
            with self._record.open("a") as record:
                record.writelines(f"{test}\n" for test in tests)
            session.exitstatus = pytest.ExitCode.OK
