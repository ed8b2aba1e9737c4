"""Copy the state database while entries are applied.

- The copy is one read transaction, so it has the state at one applied index, and later changes do not restart it.
- Commits are not blocked. Checkpoints of the WAL stop at the copy's index until it is done.
- The copy is synced when `export` returns. After a crash, the next start removes an incomplete copy
  (`finish_interrupted_install`) if it is in the data folder and its name starts with `EXPORT_PREFIX`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from msgspec import Struct

from tallystick_node.storage.errors import DatabaseDamagedError, StorageError
from tallystick_node.storage.files import FileSystem, RealFiles
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.erasures import stored_count
from tallystick_node.storage.state.meta import load_meta
from tallystick_node.storage.state.migrations import revert

STEP_PAGES: Final = 256
"""Pages copied in one step, 1 MiB. Between steps the copy can be stopped."""


class ExportStoppedError(StorageError):
    """There is no copy, because the database is being closed or replaced. Retry later."""


class SnapshotFile(Struct, frozen=True):
    """A copy of the state database: index and term of its last applied entry, and the size of the file."""

    index: int
    term: int
    size_bytes: int


def export(
    source: SqliteConnection, target: Path, should_stop: Callable[[], bool], *, is_for_older: bool = False
) -> SnapshotFile:
    """Copy the data that `source` sees now, and replace an existing `target`. Call it on the thread of `source`.

    Args:
        is_for_older: give the copy a format that 0.4.0 reads.

    Raises:
        ExportStopped: `should_stop` returned True; the file was removed.
        DiskFullError: there is no space; the file was removed.
        DatabaseDamagedError: the database cannot be read.
    """
    files = RealFiles()
    target.unlink(missing_ok=True)
    done = False

    def look() -> None:
        if should_stop():
            raise ExportStoppedError(f"the copy of {source.path} was stopped")

    source.execute("BEGIN")
    try:
        meta = load_meta(source)  # starts the read transaction: later reads see the same data
        source.copy_to(target, STEP_PAGES, look)
        if is_for_older:
            with closing(SqliteConnection(target, busy_timeout_s=0)) as copy:
                revert(copy)
        _sync(files, target)
        done = True
    finally:
        source.execute("ROLLBACK")
        if not done:
            target.unlink(missing_ok=True)
    return SnapshotFile(meta.applied_index, meta.applied_term, files.size(target))


def rewrite(source: SqliteConnection, target: Path, should_stop: Callable[[], bool]) -> None:
    """Copy the committed rows into a new file, check and sync it. The caller removes it after an error.

    So nothing of deleted rows is left. `secure_delete` would not do: it doesn't cover rows that were deleted before it
    was set, nor the copies of rows that SQLite leaves in a page when it moves them to another.

    Raises:
        ExportStoppedError: `should_stop` returned True.
        DiskFullError, DatabaseDamagedError, DiskFailedError, OSError: the copy cannot be made.
    """
    try:
        with source.interruptible(should_stop):
            source.vacuum_into(target)
        with closing(SqliteConnection(target, busy_timeout_s=0)) as copy, copy.interruptible(should_stop):
            if copy.row("PRAGMA integrity_check(1)") != ("ok",):
                raise DatabaseDamagedError(target, "SQLite's integrity check failed", is_certain=False)
            copy.execute(f"PRAGMA application_id = {stored_count(copy)}")
    except InterruptedError:
        raise ExportStoppedError(f"the copy of {source.path} was stopped") from None
    with closing(RealFiles().open_append(target)) as file:
        file.fdatasync()


def _sync(files: FileSystem, path: Path) -> None:
    with closing(files.open_append(path)) as file:
        file.fdatasync()
    files.sync_folder(path.parent)
