"""Installs the last release and the frameworks in temporary environments, and runs the checks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
VERSION, COMMIT = "0.4.0", "5342b4de"
"""The last release."""

WITH_FRAMEWORKS = ("v0_2/opens frameworks", "v0_3/opens langgraph", "v0_4/opens turns frameworks langgraph")
"""These checks spend most of their time importing the frameworks, so they share a process."""

UV = (sys.executable, "-m", "uv", "--quiet")
STEP_S = 1800
"""A step that takes this long hangs, and is ended."""
REPEATED_CHARACTERS = 1500

FRAMEWORKS = ("a2a", "claude_agent_sdk", "google_adk", "langgraph", "mcp", "openai_agents", "pydantic_ai", "strands")
UNPINNED = ("mcp",)
"""Strands does not accept the newest version of this package, and all frameworks share one environment."""

TOOLS = ("httpx2", "hypothesis", "psutil", "pytest", "pytest-asyncio")
FOR_EXAMPLES = ("langgraph-checkpoint-sqlite",)


class Checks:
    """Runs installations and checks as processes, and remembers which have failed."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.failed: dict[str, str] = {}
        """The end of each failed step's output. It is printed again last, where a reader of a long log looks."""
        # Many processes import the same modules, so they keep their bytecode. Their temporary files go with the folder.
        self.variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"} | {"TMPDIR": str(folder)}

    async def step(self, name: str, *commands: tuple[object, ...]) -> bool:
        """Run commands until one fails. Their output is printed at the end, since other steps run meanwhile."""
        began, code = time.monotonic(), 0
        with tempfile.TemporaryFile("w+", dir=self.folder, errors="replace") as output:
            for words in commands:
                process = await asyncio.create_subprocess_exec(
                    *map(str, words), env=self.variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
                )
                try:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(process.wait(), STEP_S)
                finally:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)  # This ends whatever the step has left running.
                    code = await process.wait()
                if code:
                    break
            output.seek(0)
            text = output.read()
        if code:
            self.failed[name] = text[-REPEATED_CHARACTERS:]
        print(f"== {name}: {f'FAILED with {code}' if code else 'passed'}, {time.monotonic() - began:.0f} s\n{text}", end="", flush=True)
        return not code

    async def install(self, name: str, *packages: object, first: tuple[tuple[object, ...], ...] = ()) -> Path | None:
        """Make an environment, and return its Python, or None if that fails."""
        python = self.folder / name / "bin" / "python"
        commands = (*UV, "venv", "--python", sys.executable, self.folder / name), (*UV, "pip", "install", "--python", python, *packages)
        return python if await self.step(f"install {name}", *first, *commands) else None

    async def install_release(self) -> Path | None:
        source = self.folder / "source"
        source.mkdir()
        archive = ("git", "-C", ROOT, "archive", f"--output={source}.tar", COMMIT, ":!tests", ":!docs")
        return await self.install(VERSION, f"{source}[node]", first=(archive, ("tar", "-xf", f"{source}.tar", "-C", source)))

    async def install_frameworks(self) -> Path | None:
        """Install this clone with the newest tested version of each framework."""
        integrations = ROOT / "tests" / "integrations"
        wanted = [tomllib.loads((integrations / name / "versions.toml").read_text()) for name in FRAMEWORKS]
        pins = [f"{name}=={version}" for each in wanted for name, version in each["newest"].items() if name not in UNPINNED]
        extras = ",".join(["encryption", "http", "pydantic", *(each["extra"] for each in wanted)])
        dev = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["dev"]
        tools = [each for each in dev if each.replace(">", "=").split("=")[0] in TOOLS]
        until = runpy.run_path(str(integrations / "__main__.py"))["RELEASED_UNTIL"]
        return await self.install("frameworks", "-e", f"{ROOT}[{extras}]", *pins, *tools, *FOR_EXAMPLES, "--exclude-newer", until)

    async def check(self, python: Path | str, script: str, *words: object) -> None:
        name = " ".join([script, *(word for word in words if isinstance(word, str))])
        await self.step(name, (python, HERE / script, *words))


async def all_checks(checks: Checks) -> None:
    """Run sequences of checks side by side. They use different ports."""

    async def with_frameworks() -> None:
        if python := await checks.install_frameworks():
            await asyncio.gather(checks.check(python, "manual"), checks.check(python, "together.py", *WITH_FRAMEWORKS))

    async def without_frameworks() -> None:
        await checks.check(sys.executable, "v0_4/opens", "runs", "basics")
        await checks.check(sys.executable, "v0_3/opens", "runs")
        await checks.check(sys.executable, "v0_2/opens", "folder", "encrypted", "cluster")

    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, asyncio.current_task().cancel)
    async with asyncio.TaskGroup() as group:
        release = group.create_task(checks.install_release())
        for sequence in (with_frameworks(), without_frameworks(), checks.check(sys.executable, "opens")):
            group.create_task(sequence)
    if old := release.result():  # It limits the time of each call, so it must not share the cores with the others.
        await checks.check(sys.executable, "rolling", old)


def main() -> int:
    if subprocess.run(["git", "-C", ROOT, "cat-file", "-e", f"{COMMIT}^{{commit}}"], capture_output=True, check=False).returncode:
        sys.exit(f"This clone lacks commit {COMMIT}, release {VERSION}. Fetch the whole history with `git fetch --unshallow`.")
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="released-", ignore_cleanup_errors=True) as folder:
        checks = Checks(Path(folder))
        try:
            asyncio.run(all_checks(checks))
        except (KeyboardInterrupt, asyncio.CancelledError):
            return 130
    for name, text in checks.failed.items():
        print(f"== The end of {name}:\n{text}", end="")
    outcome = f"These checks failed: {'; '.join(checks.failed)}." if checks.failed else "All checks passed."
    print(f"{outcome} The run took {time.monotonic() - began:.0f} s.")
    return 1 if checks.failed else 0


if __name__ == "__main__":
    sys.exit(main())
