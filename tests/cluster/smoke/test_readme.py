"""What a newcomer tries first: the program of the README survives `kill -9`, and `make demo` shows it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from examples.restart import demo
from tests.installed_wheel import check, readme_program

DEMO_S = 150.0
SENT = [f"sent to ticket {number}: Yes. (key {number})" for number in range(1, 5)]


def test_the_program_of_the_readme_continues_after_kill_9(tmp_path: Path) -> None:
    check(tmp_path, Path(sys.executable).parent, os.environ)


def test_the_demo_runs_the_program_of_the_readme() -> None:
    assert demo.PROGRAM.read_text(encoding="utf-8") == readme_program()


def test_the_demo_passes_and_leaves_nothing_behind(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, demo.__file__],
        cwd=tmp_path,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=DEMO_S,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert "ok: Each of the 4 tickets got exactly one answer." in done.stdout
    assert "that had finished before the kill ran again." in done.stdout
    assert list(tmp_path.iterdir()) == []
    commands = [" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"])]
    assert [command for command in commands if str(tmp_path) in command] == []


@pytest.mark.parametrize(
    ("after", "verdicts"),
    [
        pytest.param(SENT[2:], [True, True], id="the last step had finished"),
        pytest.param(SENT[1:], [True, True], id="the interrupted step is repeated with its key"),
        pytest.param(["sent to ticket 2: Yes. (key 9)", *SENT[2:]], [True, False], id="it gets another key"),
        pytest.param(["drafting", *SENT[2:]], [False, True], id="a finished draft is repeated"),
        pytest.param(SENT, [False, False], id="the agent begins again"),
        pytest.param(SENT[3:], [True, False], id="a ticket is skipped"),
    ],
)
def test_the_checks_of_the_demo_find_repeated_and_missing_steps(after: list[str], verdicts: list[bool]) -> None:
    assert list(demo.check(["drafting", *SENT[:2]], after).values()) == verdicts
