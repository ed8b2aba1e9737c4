"""The project's own plugins for pytest, on a small project that has one test in each kind of folder."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[1]
FAILS_ONCE = """
from pathlib import Path

def test_it():
    tried = Path(__file__).with_suffix(".tried")
    has_been_tried = tried.exists()
    tried.touch()
    assert has_been_tried
"""
ALWAYS_FAILS = "def test_it(): assert False"
PASSES = "def test_it(): pass"


def run_pytest(folder, files, *options, **variables):
    """Return the exit code and the output."""
    shutil.copytree(TESTS / "plugins", folder / "tests" / "plugins", dirs_exist_ok=True)
    shutil.copy(TESTS / "conftest.py", folder / "tests")
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n  slow\n  long\n")
    for name, text in {"__init__.py": "", **files}.items():
        (folder / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / "tests" / name).write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:tallystick", "tests", *options],
        cwd=folder,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


def test_a_test_with_processes_that_fails_once_fails_the_run(tmp_path):
    code, _ = run_pytest(tmp_path, {"cluster/test_a.py": FAILS_ONCE})
    assert code == pytest.ExitCode.TESTS_FAILED


@pytest.mark.long
def test_a_slow_test_is_listed_unless_it_is_marked(tmp_path):
    tests = """
import time
import pytest
from tests.plugins import slow_tests

slow_tests.CPU_S = 0.2

def work():
    ends_s = time.process_time() + 0.3
    while time.process_time() < ends_s:
        pass

def test_quick(): pass
def test_unmarked(): work()
@pytest.mark.slow
def test_marked(): work()
"""
    code, output = run_pytest(tmp_path, {"unit/test_a.py": tests}, "-n1")
    listed = [line.split("::")[1] for line in output.splitlines() if "s of CPU" in line]
    assert (code, listed) == (0, ["test_unmarked"])


def test_of_the_tests_with_processes_only_the_smoke_set_is_quick(tmp_path):
    files = {"cluster/smoke/test_a.py": PASSES, "cluster/test_b.py": ALWAYS_FAILS, "unit/test_c.py": PASSES}
    code, output = run_pytest(tmp_path, files, "-m", "not slow")
    assert code == 0 and "2 passed, 1 deselected" in output


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("tier", "expected"),
    [("not slow and not long", [1]), ("slow and not long", [4, 7]), ("long", [0, 2, 3, 5, 6, 8, 9])],
)
def test_a_mark_keeps_some_cases_in_the_tier_before_it(tmp_path, tier, expected):
    tests = """
import pytest

@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=3)
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.long), *range(1, 10)])
def test_it(seed): pass
"""
    code, output = run_pytest(tmp_path, {"unit/test_a.py": tests}, "--collect-only", "-q", "-m", tier)
    assert (code, re.findall(r"test_it\[(\d)]", output)) == (0, list(map(str, expected)))


def test_only_a_function_can_keep_cases(tmp_path):
    tests = f"import pytest\npytestmark = pytest.mark.slow(keep=1)\n{PASSES}"
    code, output = run_pytest(tmp_path, {"unit/test_a.py": tests})
    assert code == pytest.ExitCode.USAGE_ERROR and "on a function" in output


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("chosen", "used"), [("", "tcp"), ("stream", "grpc-stream"), ("old", "grpc")])
def test_only_the_variable_of_the_tests_chooses_the_transport(tmp_path, chosen, used):
    test = f"import os\ndef test_it(): assert os.environ.get('TALLYSTICK_TRANSPORT', 'tcp') == {used!r}"
    code, output = run_pytest(tmp_path, {"unit/test_a.py": test}, TEST_TRANSPORTS=chosen, TALLYSTICK_TRANSPORT="x")
    assert code == 0, output
