"""`tallystick work --reload`: notice that Python files have changed, and start the process again."""

from __future__ import annotations

import asyncio
import importlib.util
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NoReturn

import click

from tallystick._common.printable import one_line

WATCHED_FILES: Final = 10_000
"""Maximum number of Python files that `tallystick work --reload` watches."""

_LOOK_S: Final = 0.5


class Reloader:
    """Watches the Python files below the current folder, and below the folders of the modules that are files."""

    def __init__(self, modules: Sequence[str]) -> None:
        files = [Path(each.partition(":")[0]) for each in modules]
        self._folders = {Path.cwd(), *(each.resolve().parent for each in files if each.suffix == ".py")}
        self._started_in = Path.cwd()
        self._loaded = self._versions()
        if len(self._loaded) > WATCHED_FILES:
            raise click.UsageError(f"--reload watches at most {WATCHED_FILES} files: start it in your project's folder")

    async def changed(self) -> None:
        """Wait until a file was changed, added or removed."""
        while not (files := await asyncio.to_thread(self._changed_files)):  # noqa: ASYNC110 - it polls the disk
            await asyncio.sleep(_LOOK_S)
        click.echo(one_line(f"{min(files)} has changed. The worker restarts after the steps in progress."), err=True)

    def restart(self) -> NoReturn:
        """Replace this process with a new one, which keeps its id and its terminal."""
        for file in self._changed_files():
            with suppress(OSError):  # Python's cache misses a change that keeps the size, within the same second.
                Path(importlib.util.cache_from_source(str(file))).unlink()
        sys.stdout.flush()
        os.chdir(self._started_in)
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - its own command line

    def _changed_files(self) -> set[Path]:
        return {file for file, _ in self._versions() ^ self._loaded}

    def _versions(self) -> set[tuple[Path, int]]:
        return {each for folder in self._folders for each in islice(_python_files(folder), WATCHED_FILES + 1)}


def _python_files(top: Path) -> Iterator[tuple[Path, int]]:
    """Yield each file with the time of its last change. Hidden folders and installed packages are left out."""
    for folder, folders, files in os.walk(top):
        folders[:] = [each for each in folders if not each.startswith((".", "site-packages", "node_modules"))]
        for file in (Path(folder, each) for each in files if each.endswith(".py")):
            with suppress(OSError):  # An editor is just replacing it.
                yield file, file.stat().st_mtime_ns
