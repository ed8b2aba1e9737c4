"""Files and folders with stored data, which only their owner may read."""

from __future__ import annotations

import contextlib
import os
from io import BufferedWriter
from pathlib import Path
from typing import Literal

from tallystick._common.system import is_own, sync_folder

_OTHERS = 0o077


def make_private(path: Path) -> None:
    """Create the file of a SQLite database, or take an existing one of this user away from others.

    SQLite gives its further files the same mode, and reports the error if the file cannot be created.
    """
    with contextlib.suppress(OSError):
        # Never open an existing file: closing it would release the locks of this process's connections to it.
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
    for file in (path, path.with_name(f"{path.name}-wal"), path.with_name(f"{path.name}-shm")):
        with contextlib.suppress(OSError):
            found = file.stat()
            if found.st_mode & _OTHERS and is_own(found):
                file.chmod(found.st_mode & ~_OTHERS & 0o777)


def make_private_folder(folder: Path) -> None:
    """Create a folder and its parents, so that they survive a power cut. One that exists stays as it is."""
    if not folder.is_dir() and folder.parent != folder:
        make_private_folder(folder.parent)
        folder.mkdir(mode=0o700, exist_ok=True)
        with contextlib.suppress(OSError):  # the parent may be unreadable, or on a disk that syncs no folders
            sync_folder(folder.parent)


def ignore_in_git(folder: Path) -> None:
    """Keep git from adding the files of a folder, unless it has a `.gitignore` already. A full disk is no error."""
    path = folder / ".gitignore"
    if os.path.lexists(path):
        return
    try:
        with open_private(path, "wb") as file:
            file.write(b"# Tallystick keeps data or keys here, which don't belong in a repository.\n*\n")
    except OSError:
        with contextlib.suppress(OSError):
            path.unlink()  # so that the next call tries again


def make_ignored_folder(folder: Path) -> None:
    """Create a private folder that git ignores. One that exists may hold other files, so it stays as it is."""
    if not folder.is_dir():
        make_private_folder(folder)
        ignore_in_git(folder)


def open_private(path: Path, mode: Literal["wb", "ab"]) -> BufferedWriter:
    """Open a file for writing. Only its owner may read a new one."""
    return open(path, mode, opener=lambda name, flags: os.open(name, flags, 0o600))
