"""The subjects of `make test ONLY=...`, and the stages of `.ci/run`."""

from __future__ import annotations

import re
import subprocess
import tomllib

import pytest

from tests.subjects import TESTS, commands

CI = TESTS.parent / ".ci" / "run"
in_a_clone = pytest.mark.skipif(not CI.exists(), reason="the source package has no .ci/")


def test_a_subject_has_its_folders_and_the_files_that_name_it():
    ((program, *files),) = commands(["workflows"], [])
    assert program == "pytest"
    assert {
        "tests/simulated/workflows/test_waits.py",
        "tests/cluster/workflows/test_programs.py",
        "tests/simulated/cli/test_cli_workflows.py",
        "tests/property/test_workflow_commands.py",
    } <= set(files)
    assert all("workflow" in file for file in files)


def test_a_file_of_two_subjects_runs_once():
    ((_, *arguments),) = commands(["runs", "workflows"], ["-x"])
    assert arguments.count("tests/simulated/workflows/test_runs.py") == 1 and arguments[-1] == "-x"


def test_a_framework_runs_in_its_own_environment():
    assert commands(["mcp"], ["-x"]) == [["tests.integrations", "mcp", "--versions", "newest", "--", "-x"]]


@pytest.mark.parametrize("subjects", [["workflow"], ["runs", "harness"], []])
def test_an_unknown_subject_is_refused_with_those_that_exist(subjects):
    with pytest.raises(
        SystemExit, match=r"These are the subjects: .* access, .* console, .* langgraph, .* workflows\."
    ):
        commands(subjects, [])


def test_each_framework_names_a_contract_file_that_exists():
    for path in TESTS.glob("integrations/*/versions.toml"):
        assert path.with_name(tomllib.loads(path.read_text())["contract"]).exists(), path


def run_ci(*arguments):
    return subprocess.run(["bash", CI, *arguments], capture_output=True, text=True, timeout=60, check=False)


@in_a_clone
@pytest.mark.slow
def test_the_help_of_ci_lists_each_stage_that_has_a_function():
    listed = re.findall(r"^  ([a-z][\w.]*) ", run_ci("--help").stdout, re.MULTILINE)
    assert listed[:3] == ["lint", "counts", "quick"]
    assert sorted(listed) == sorted(re.findall(r"^run_([\w.]+)\(\)", CI.read_text(), re.MULTILINE))


@in_a_clone
@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["consol"], "no stage or option 'consol'"),
        (["guards"], "needs --full"),
        (["--full", "long"], "needs --soak"),
        (["--seed", "7"], "needs --full"),
        (["--full", "--seed"], "needs a number"),
    ],
)
def test_ci_refuses_wrong_arguments_before_it_installs_anything(arguments, problem):
    done = run_ci(*arguments)
    assert (done.returncode, done.stdout) == (2, "") and problem in done.stderr
