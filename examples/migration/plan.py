"""Splits the regular files of a folder into batches.

- Every agent recomputes the plan from the source, so it must be deterministic. Its digest is stored in the log, and an
  agent that computes a different one stops.
- A batch has at most `BATCH_FILES_MAX` files, so that its checksums fit into one mutation.
"""

import hashlib
import sysconfig
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

BATCHES: Final = 40
BATCH_FILES_MAX: Final = 1000
SKIPPED_FOLDERS: Final = frozenset({"__pycache__", "site-packages", "dist-packages"})
"""Compiled files and third-party packages."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Relative paths by batch, their total size, and a digest of paths and sizes."""

    batches: tuple[tuple[str, ...], ...]
    size_bytes: int
    digest: str

    @property
    def files(self) -> tuple[str, ...]:
        """All paths, in order."""
        return tuple(path for batch in self.batches for path in batch)


def make_plan(source: Path, pattern: str) -> Plan:
    """Return the plan for the files below `source` that match `pattern`. Symbolic links are skipped."""
    sizes = {path.relative_to(source).as_posix(): path.stat().st_size for path in _files(source, pattern)}
    paths = sorted(sizes)
    count = min(BATCH_FILES_MAX, max(1, -(-len(paths) // BATCHES)))
    batches = tuple(tuple(paths[i : i + count]) for i in range(0, len(paths), count))
    digest = hashlib.sha256()
    for path in paths:
        digest.update(f"{path}\0{sizes[path]}\n".encode())
    return Plan(batches, sum(sizes.values()), digest.hexdigest())


def default_source() -> Path:
    """Return the folder of the running Python's standard library."""
    return Path(sysconfig.get_path("stdlib"))


def _files(source: Path, pattern: str) -> Iterator[Path]:
    for path in source.rglob(pattern):
        if path.is_symlink() or not path.is_file():
            continue
        if SKIPPED_FOLDERS.isdisjoint(path.relative_to(source).parts):
            yield path
