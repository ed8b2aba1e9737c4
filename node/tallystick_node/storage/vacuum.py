"""Rewrite a SQLite database without its free pages.

The copy is checked and synced before it replaces the file in one step, so a crash leaves either of them. It needs free
space for the remaining data only, in the same file system; a plain VACUUM needs twice that.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from tallystick._common.system import sync_file
from tallystick_node.storage.disk_failures import forget_cached
from tallystick_node.storage.errors import DatabaseDamagedError, DataFolderInUseError, DiskFullError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.sqlite import SqliteConnection

_SUFFIXES: Final = ("", "-wal", "-shm", "-journal")


def stored_bytes(path: Path) -> int:
    """Return the size of a closed database with the files that SQLite keeps beside it."""
    return sum(file.stat().st_size for file in _files(path) if file.exists())


def vacuum(path: Path, copy: Path, should_stop: Callable[[], bool]) -> None:
    """Compact a database that is not open, by way of the temporary file `copy`. After an error its data is unchanged.

    Raises:
        DiskFullError: there is no space for the copy.
        DataFolderInUseError: another program has the database open.
        InterruptedError: `should_stop` returned True.
        DatabaseDamagedError, DiskFailedError, OSError: the database cannot be read, or the copy not written.
    """
    _remove(copy)
    try:
        _write_copy(path, copy, should_stop)
        _check_copy(path, copy, should_stop)
        _replace(path, copy)
    finally:
        _remove(copy)


def _write_copy(path: Path, copy: Path, should_stop: Callable[[], bool]) -> None:
    forget_cached(path)
    with closing(SqliteConnection(path, busy_timeout_s=0)) as sql, sql.interruptible(should_stop):
        sql.rows("PRAGMA wal_checkpoint(TRUNCATE)")
        pages, free, size = (
            int(sql.rows(f"PRAGMA {name}")[0][0]) for name in ("page_count", "freelist_count", "page_size")
        )
        needed_bytes = (pages - free) * size
        if RealFiles().free_bytes(copy.parent) < needed_bytes:
            raise DiskFullError(errno.ENOSPC, f"the disk has no space for a copy of {needed_bytes:,} bytes", str(path))
        sql.vacuum_into(copy)


def _check_copy(path: Path, copy: Path, should_stop: Callable[[], bool]) -> None:
    with closing(SqliteConnection(copy, busy_timeout_s=0)) as sql, sql.interruptible(should_stop):
        if sql.row("PRAGMA integrity_check(1)") != ("ok",):
            raise DatabaseDamagedError(path, "SQLite's integrity check of its copy failed", is_certain=False)
        sql.set_up(())


def _replace(path: Path, copy: Path) -> None:
    files, old = RealFiles(), path.stat()
    if os.geteuid() == 0:  # the node runs as another user
        os.chown(copy, old.st_uid, old.st_gid)
    copy.chmod(old.st_mode)
    with copy.open("rb+") as file:
        sync_file(file.fileno())
    # The last connection removes the WAL. One of the old file would damage the new one, also after a power cut.
    if Path(f"{path}-wal").exists():
        raise DataFolderInUseError(f"another program has {path} open: end it")
    files.sync_folder(path.parent)
    files.replace(copy, path)
    files.sync_folder(path.parent)


def _files(path: Path) -> list[Path]:
    return [Path(f"{path}{suffix}") for suffix in _SUFFIXES]


def _remove(path: Path) -> None:
    for file in _files(path):
        file.unlink(missing_ok=True)
