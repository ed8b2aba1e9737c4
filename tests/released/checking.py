"""What the checks share: findings, deadlines, and programs that they run."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import json
import logging
import os
import subprocess
import time
import traceback
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import tallystick
from nodes import Failed, command_line, environment
from reading import differences, read_namespace

HERE = Path(__file__).resolve().parent

WITHIN_S = 90.0
"""The deadline of one call, command or condition. It is long because the machine may be busy."""

for _name in [name for name in os.environ if name.startswith(("TALLYSTICK_", "LANGSMITH_", "LANGCHAIN_"))]:
    del os.environ[_name]
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"  # Otherwise that framework sends traces to its maker.
logging.getLogger("tallystick").setLevel(logging.ERROR)  # Otherwise each question prints how to answer it.


class Release(NamedTuple):
    """A release, and the folder of its records."""

    version: str
    commit: str
    folder: Path

    def may_record(self, *files: Path) -> None:
        """Refuse to replace a record, or to record with other code. Many commits share a version, so compare the files."""
        if existing := [file.name for file in files if file.exists()]:
            raise SystemExit(f"The release is recorded already, in {' and '.join(existing)}.")
        installed = Path(tallystick.__file__).parent.parent
        for line in run(HERE.parents[1], "git", "ls-tree", "-r", self.commit, "client/tallystick", "node/tallystick_node").splitlines():
            _, _, blob, name = line.split(maxsplit=3)
            file = installed / name.partition("/")[2]
            if not file.exists() or hashlib.sha1(b"blob %d\0%b" % (file.stat().st_size, file.read_bytes())).hexdigest() != blob:
                raise SystemExit(f"Only an installation of commit {self.commit} may record, and {file} is not from it.")


class Findings:
    """Compares what a check sees with what the release saw. Without `expected`, it only collects that in `seen`."""

    def __init__(self, expected: Mapping[str, Any] | None) -> None:
        self.expected, self.count = expected, 0
        self.seen: dict[str, Any] = {}

    def add(self, line: str) -> None:
        self.count += 1
        print(f"DIFFERENT {line}", flush=True)

    def see(self, name: str, value: Any) -> None:
        """Compare a value. If a name is used several times, all of its values must be equal."""
        value = json.loads(json.dumps(value))
        first = self.seen.setdefault(name, value)
        for line in list(differences(first if self.expected is None else self.expected[name], value, name))[:20]:
            self.add(line)


@contextlib.asynccontextmanager
async def reported(found: Findings, what: str) -> AsyncIterator[None]:
    """Count an exception of the block as a difference, so that the other checks still run."""
    try:
        async with asyncio.timeout(5 * WITHIN_S):
            yield
    except Exception as error:  # noqa: BLE001 - every failure is reported
        ours = [each for each in traceback.extract_tb(error.__traceback__) if Path(each.filename).is_relative_to(HERE)]
        places = ", ".join(f"{Path(each.filename).name}:{each.lineno}" for each in ours if each.filename != __file__)
        found.add(f"{what}: {type(error).__name__}: {' '.join(str(error).split())[:900]} (at {places})")


@contextlib.asynccontextmanager
async def timed(found: Findings, what: str) -> AsyncIterator[None]:
    """Do the same as `reported`, and print how long the block took."""
    began = time.monotonic()
    async with reported(found, what):
        yield
    print(f"[{time.monotonic() - began:5.1f} s] {what}", flush=True)


def equal(found: Any, expected: Any) -> None:
    """Like `assert found == expected`, with both values in the message."""
    if found != expected:
        raise AssertionError(f"found {found!r}, expected {expected!r}")


async def refused(call: Any, reason: str) -> None:
    """Await a call that must be refused for this reason."""
    try:
        await call
    except tallystick.TallystickError as error:
        equal(error.reason.value, reason)
    else:
        raise AssertionError(f"a call succeeded that the release refused as {reason}")


async def until(holds: Callable[[], Any], what: str, pause_s: float = 0.1) -> None:
    """Wait until a function, which may be a coroutine function, returns something true."""
    deadline = time.monotonic() + WITHIN_S
    while not (await result if asyncio.iscoroutine(result := holds()) else result):
        if time.monotonic() > deadline:
            raise Failed(f"waited {WITHIN_S:.0f} s in vain until {what}")
        await asyncio.sleep(pause_s)


def connect(where: Path | str, **options: Any) -> tallystick.Client:
    return tallystick.connect(where, timeout_s=WITHIN_S, **options)


def run(folder: Path, *words: Any, variables: Mapping[str, str] | None = None, code: int = 0) -> str:
    """Run a program in a folder, check its exit code, and return its output."""
    done = subprocess.run(
        list(map(str, words)), cwd=folder, env={**environment(), **(variables or {})}, stdin=subprocess.DEVNULL,
        capture_output=True, text=True, timeout=2 * WITHIN_S, check=False,
    )  # fmt: skip
    if done.returncode != code:
        raise Failed(f"`{' '.join(map(str, words[1:]))[-200:]}` ended with {done.returncode}: {(done.stderr + done.stdout)[-600:]}")
    return done.stdout


def command(folder: Path, *words: Any, variables: Mapping[str, str] | None = None) -> str:
    """Run `tallystick WORDS` in a folder."""
    return run(folder, *command_line(), *words, variables=variables)


async def stores_closed(folder: Path) -> None:
    """Wait until the nodes of all stores below a folder have ended, which they do after their last client."""

    def is_free(lock: Path) -> bool:
        with lock.open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
        return True

    await until(lambda: all(map(is_free, folder.rglob("node.lock"))), "the nodes of the stores have ended")


async def contents(client: tallystick.Client) -> Any:
    """Read everything in a namespace except the leases, which expire while a check runs."""

    def without_leases(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: without_leases(each) for key, each in value.items() if key not in ("lease", "leases")}
        return [without_leases(each) for each in value] if isinstance(value, list) else value

    return without_leases(await read_namespace(client))
