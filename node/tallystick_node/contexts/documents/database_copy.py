"""Copies `contexts.db` for backups while requests continue, and verifies such copies.

- A copy is one read transaction on a separate connection, so it does not contain later changes.
- Only one copy runs at a time. The first request for a file starts it; repeated requests return whether it is finished.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from tallystick._generated import worker_pb2
from tallystick.errors import Overloaded, Reason
from tallystick_node.contexts.documents.sql_schema import FILE_NAME
from tallystick_node.storage.checksums import row_sum
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFullError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.sqlite import SqliteConnection

STEP_PAGES: Final = 256
"""Pages copied at once: 1 MiB."""
_BUSY_TIMEOUT_S: Final = 5.0
_SUMMED_TABLES: Final = ("documents", "updates", "states", "epochs", "carried", "overlaps")
_SINGLE_ROWS: Final = ("meta", "log")
"""Tables whose first column, a constant id, is not part of the checksum."""

type Run = Callable[[Callable[[], None]], None]
"""Runs a job in parallel to requests, or immediately."""


class _Stopped(Exception):
    """The copy was cancelled."""


class _Copy:
    """A running copy."""

    def __init__(self, source: Path, target: Path) -> None:
        self.target = target
        self.error: Exception | None = None
        self.ended = threading.Event()
        self.is_stopped = False
        self._source = source

    def run(self) -> None:
        """Make the copy. When `ended` is set, it is on disk, or `error` is set."""
        try:
            self._make()
        except Exception as error:  # noqa: BLE001 - raised by the request that asks for the outcome
            self.error = error
            self.target.unlink(missing_ok=True)
        finally:
            self.ended.set()

    def _make(self) -> None:
        self.target.unlink(missing_ok=True)
        with closing(SqliteConnection(self._source, busy_timeout_s=_BUSY_TIMEOUT_S)) as sql:
            sql.execute("BEGIN")
            sql.rows("SELECT floor FROM meta")  # starts the snapshot that this connection reads
            sql.copy_to(self.target, STEP_PAGES, self._check_wanted)
            sql.execute("ROLLBACK")
        files = RealFiles()
        with closing(files.open_append(self.target)) as file:
            file.fdatasync()
        files.sync_folder(self.target.parent)

    def _check_wanted(self) -> None:
        if self.is_stopped:
            raise _Stopped


class DatabaseCopies:
    """Answers `CopyDatabase`. Used by the thread of the document store.

    Args:
        folder: of the database.
        run: runs the copying; by default on a thread of its own.
    """

    def __init__(self, folder: Path, run: Run | None = None) -> None:
        self._source = folder / FILE_NAME
        self._run = run or _run_on_thread
        self._copy: _Copy | None = None

    def answer(self, asked: worker_pb2.CopyDatabase) -> worker_pb2.Done:
        """Start or cancel a copy, or return whether it is finished.

        Raises:
            Overloaded: DISK_FULL.
            DatabaseDamagedError: the database cannot be read.
        """
        target = Path(asked.file)
        if asked.drop:
            self.close()
            target.unlink(missing_ok=True)
            return worker_pb2.Done()
        if self._copy is None or self._copy.target != target:
            self.close()
            self._copy = _Copy(self._source, target)
            self._run(self._copy.run)
        if not self._copy.ended.is_set():
            return worker_pb2.Done(more=True)
        error, self._copy = self._copy.error, None
        if isinstance(error, DiskFullError):
            raise Overloaded("the disk has no space for a copy of the documents", reason=Reason.DISK_FULL)
        if error is not None:
            raise error
        return worker_pb2.Done(changed=True)

    def close(self) -> None:
        """Cancel the running copy, if there is one, and wait for its end."""
        copy, self._copy = self._copy, None
        if copy is not None:
            copy.is_stopped = True
            copy.ended.wait()


def check_copy(path: Path) -> None:
    """Read every row of a copy that no other process changes.

    Raises:
        DatabaseDamagedError: a row does not match its checksum, or SQLite cannot read the file.
    """
    with closing(SqliteConnection(path, busy_timeout_s=0, is_frozen=True)) as sql:
        found = sql.row("PRAGMA integrity_check(1)")
        if found != ("ok",):
            raise DatabaseDamagedError(path, str(found[0]) if found is not None else "SQLite cannot check it")
        present = {row[0] for row in sql.rows("SELECT name FROM sqlite_schema WHERE type = 'table'")}
        for table in (*_SUMMED_TABLES, *_SINGLE_ROWS):
            if table not in present:  # copies of older versions lack the `log` table
                continue
            with closing(sql.each(f"SELECT * FROM {table}")) as rows:  # noqa: S608 - names of ours
                for *columns, stored in rows:
                    if row_sum(*columns[table in _SINGLE_ROWS :]) != stored:
                        raise DatabaseDamagedError(path, f"a row of {table} does not match its checksum")


def log_name_of_copy(path: Path) -> bytes:
    """Return the name of the update logs in a copy (see `open_database`). It is empty if a full disk kept it out."""
    with closing(SqliteConnection(path, busy_timeout_s=0, is_frozen=True)) as sql:
        found = sql.row("SELECT 1 FROM sqlite_schema WHERE name = 'log'") and sql.row("SELECT name FROM log")
    return found[0] if found else b""


def _run_on_thread(job: Callable[[], None]) -> None:
    threading.Thread(target=job, name="copy of the documents", daemon=True).start()
