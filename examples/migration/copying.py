"""Copies files atomically: after a kill, each target file is complete or absent.

- Each file is copied to a staging folder, synced and renamed. The staging folder is inside the target, since a rename
  is atomic only within one file system.
- When `copy_files` returns, the files and their directory entries are on disk. Only then may the result be logged.
"""

import hashlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

STAGING: Final = ".staging"
_CHUNK_BYTES: Final = 1 << 20


def copy_files(source: Path, target: Path, paths: Sequence[str]) -> dict[str, str]:
    """Copy these relative paths from `source` to `target`, and return the SHA-256 of each.

    Raises:
        OSError: a file cannot be read or written.
    """
    staging = target / STAGING
    staging.mkdir(parents=True, exist_ok=True)
    part = staging / f"{os.getpid()}.part"
    sums = {}
    for path in paths:
        destination = target / path
        destination.parent.mkdir(parents=True, exist_ok=True)
        sums[path] = _copy(source / path, part)
        part.replace(destination)
    for folder in {
        ancestor for path in paths for ancestor in (target / path).parents if ancestor.is_relative_to(target)
    }:
        _sync_folder(folder)
    return sums


def checksums(folder: Path, paths: Sequence[str]) -> dict[str, str]:
    """Return the SHA-256 of each of these files that exists."""
    return {path: sha256_of(folder / path) for path in paths if (folder / path).is_file()}


def sha256_of(path: Path) -> str:
    """Return a file's SHA-256 in hexadecimal."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def remove_staging(target: Path) -> None:
    """Remove partial copies left by killed agents."""
    shutil.rmtree(target / STAGING, ignore_errors=True)


def _copy(source: Path, part: Path) -> str:
    digest = hashlib.sha256()
    with source.open("rb") as reader, part.open("wb") as writer:
        while chunk := reader.read(_CHUNK_BYTES):
            digest.update(chunk)
            writer.write(chunk)
        writer.flush()
        os.fsync(writer.fileno())
    shutil.copystat(source, part)
    return digest.hexdigest()


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
