"""`make test-wheel`: a new environment with the wheel alone runs the README's program, also after `kill -9`.

It also has the skill for coding assistants. `tests/cluster/smoke/test_readme.py` and `tests/cluster/docs/test_skill.py`
run the same checks in the development environment.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

from tests.cluster.harness.docs import blocks
from tests.cluster.harness.folder import PROGRAM_S, Store

ROOT = Path(__file__).resolve().parent.parent
SKILL = "client/tallystick/.agents/skills/tallystick/SKILL.md"
PAUSE = "time.sleep(1)"
KILLING_PRINT = """\
import builtins, os, signal, sys

def print(line):
    builtins.print(line, flush=True)
    if line.startswith(tuple(sys.argv[1:])):
        os.kill(os.getpid(), signal.SIGKILL)

"""
"""Precedes the program, so that SIGKILL hits it exactly at the line that its argument names, under any load."""


def install(folder: Path) -> Path:
    """Returns the folder with the programs of the new environment."""
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", folder, ROOT], check=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True)
    subprocess.run([*pip, "--python", folder / "venv", "install", *folder.glob("*.whl")], check=True)
    return folder / "venv" / "bin"


def readme_program() -> str:
    """Return the text of the first program that the README shows."""
    (program,) = (block.text for block in blocks("README.md") if block.file == "support.py")
    return program


def check(folder: Path, programs: Path, environment: Mapping[str, str]) -> None:
    """Kill the README's program while it sends its second answer, and check what the next start does.

    Args:
        folder: an empty folder, in which the program runs.
        programs: the folder that has `python` and `tallystick`.
        environment: all environment variables that they get.
    """

    def run(program: str, *words: str, code: int = 0) -> list[str]:
        done = subprocess.run(
            [programs / program, *words], cwd=folder, env=environment, capture_output=True, text=True, timeout=PROGRAM_S
        )
        assert done.returncode == code, f"{done.stdout}\n{done.stderr}\n{store.log()}"
        return done.stdout.splitlines()

    text = readme_program()
    assert PAUSE in text, "The program needs a pause in which a reader can kill it."
    (folder / "support.py").write_text(KILLING_PRINT + text.replace(PAUSE, "time.sleep(0)"), encoding="utf-8")
    with closing(Store(folder / "agents")) as store:
        before = run("python", "support.py", "sent to ticket 2", code=-signal.SIGKILL)
        after = run("python", "support.py")
        assert after[0] == before[-1], "The interrupted call is repeated first, with the same effect key."
        lines = before + after[1:]
        assert len(lines) == len(set(lines)) == 8, f"Each other step runs once: {lines}"
        assert [line.partition(":")[0] for line in lines[1::2]] == [f"sent to ticket {n}" for n in (1, 2, 3, 4)], lines
        assert len({line.partition("(key ")[2] for line in lines[1::2]}) == 4, f"Each ticket has its own key: {lines}"
        runs = run("tallystick", "run", "list", "--json", "--endpoints", "./agents")
        assert re.findall(r'"status": ?"(\w+)"', "".join(runs)) == ["done"], f"Both starts share one run: {runs}"


def check_skill(folder: Path, programs: Path) -> None:
    """Copy the skill into a project with the manual's commands. The second time stands for an upgrade."""
    (commands,) = (block.text for block in blocks("docs/install.md") if ".agents/skills" in block.text)
    for _ in range(2):
        subprocess.run(["sh", "-ec", commands], cwd=folder, env={"PATH": f"{programs}:{os.defpath}"}, check=True)
    copies = {str(path.relative_to(folder)): path.read_bytes() for path in folder.glob(".agents/**/*.md")}
    assert copies == {".agents/skills/tallystick/SKILL.md": (ROOT / SKILL).read_bytes()}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        installed = install(Path(temporary))
        check(Path(temporary), installed, {})
        check_skill(Path(temporary), installed)
    print("the wheel alone has the skill, and runs the program of the README")
