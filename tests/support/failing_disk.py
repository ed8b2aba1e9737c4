"""Injects disk errors into a real process, through a small library that intercepts its calls to the C library."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

_SOURCE: Final = Path(__file__).with_suffix(".c")


class FailingDisk:
    """The library, and what it makes fail. Skips the test where it cannot be built.

    Args:
        folder: where the library and its rules are.

    Attributes:
        environment: of the processes that are to have such a disk.
    """

    def __init__(self, folder: Path) -> None:
        if sys.platform != "linux" or shutil.which("cc") is None:
            pytest.skip("a disk that fails at will needs Linux and a C compiler")
        library = folder / "failing_disk.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", str(library), str(_SOURCE), "-ldl"], check=True)
        self._rules = folder / "failing_disk.rules"
        self.environment = {"LD_PRELOAD": str(library), "FAILING_DISK": str(self._rules)}
        self.mend()

    def fail(self, *rules: tuple[str, int, str]) -> None:
        """From now on these calls fail: `open`, `read`, `write` or `sync`, with an errno, on paths with this part."""
        self._replace("".join(f"{call} {number} {part}\n" for call, number, part in rules))

    def mend(self) -> None:
        """Nothing fails any more."""
        self._replace("")

    def _replace(self, text: str) -> None:
        new = self._rules.with_suffix(".new")
        new.write_text(text)
        new.replace(self._rules)
