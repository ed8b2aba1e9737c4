"""Write the rows of the state into a new file while entries are applied, so that nothing of deleted rows is left.

`secure_delete` would not do: it doesn't cover rows that were deleted before it was set, nor the copies of rows that
SQLite leaves in a page when it moves them to another.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.erasures import stored_count
from tallystick_node.storage.state.export import ExportStoppedError


def rewrite(source: SqliteConnection, target: Path, should_stop: Callable[[], bool]) -> None:
    """Copy the committed rows into a new file, check and sync it. The caller removes it after an error.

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
