"""A SQLite connection that translates errors.

- A lack of space raises `DiskFullError`, damage raises `DatabaseDamagedError`. A database that cannot be opened, read,
  written, synced or locked raises `DiskFailedError`, or `DiskFullError` if a quota is the reason. Any other error is a
  bug and stays an error of sqlite3.
- Statements that return rows are read to the end or closed, because an open one blocks WAL checkpoints.
- Transactions are started and ended explicitly; sqlite3 starts none itself.
- Below a folder of `encrypted_databases`, sqlcipher3 takes the place of sqlite3.
"""

from __future__ import annotations

import errno
import sqlite3
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final, Protocol

from tallystick._common.encryption import sqlcipher
from tallystick._common.private_files import make_private
from tallystick._common.system import SQLITE_FULL_SYNC
from tallystick_node.storage.disk_failures import disk_error
from tallystick_node.storage.encryption.database_keys import key_for_salt, keys_for, raw_key
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, DiskFullError

type Row = tuple[Any, ...]
"""A row from sqlite3. The tables are STRICT, so its types are those of the schema."""

type Value = int | str | bytes | None

MAX_INTEGER: Final = 2**63 - 1
"""The largest integer in a column."""

_DAMAGE: Final = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_FORMAT})
_REFUSED: Final = frozenset(
    {
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_READONLY,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_PROTOCOL,
        sqlite3.SQLITE_NOMEM,
    }
)
_UNSURE: Final = frozenset(
    {
        sqlite3.SQLITE_IOERR_READ,
        sqlite3.SQLITE_IOERR_FSYNC,
        sqlite3.SQLITE_IOERR_DIR_FSYNC,
        sqlite3.SQLITE_IOERR_CORRUPTFS,
    }
)
"""After these errors the content of the file is unknown."""
_DAMAGE_SENTENCES: Final = frozenset({"unsupported file format"})
"""Messages for a damaged header, which SQLite reports with the code of an invalid statement."""
_STEPS_PER_CHECK: Final = 10_000
_STATEMENTS_KEPT: Final = 512
_PRIMARY_CODE: Final = 0xFF
_FAILURES: Final = (sqlite3.Error, UnicodeDecodeError)


class SqliteConnection:
    """A connection for the thread that created it."""

    def __init__(self, path: Path, *, busy_timeout_s: float, is_frozen: bool = False, is_shared: bool = False) -> None:
        """Args:
        is_frozen: nothing changes the file, so it is opened read-only and without a WAL.
        is_shared: any thread may use the connection, one at a time.
        """
        self.path = path
        self._is_shared = is_shared
        self._is_frozen = is_frozen
        self._busy_timeout_s = busy_timeout_s
        self.before_use: Callable[[], None] | None = None
        """Called once, before the next statement that is no look-up. It writes the rows that are kept in memory."""
        self.begins_at_use = False
        """The next statement of any kind begins a transaction."""
        self._changes_before = 0
        self._uri = path.absolute().as_uri() + ("?mode=ro&immutable=1" if is_frozen else "")
        self._data_keys = keys_for(path)
        self._is_encrypted = False
        self._failures = _FAILURES if self._data_keys is None else sqlcipher_failures()
        self._connection = self._connect()

    def reopen(self) -> None:
        """Connect again after `close`. The path may have another file now."""
        self._connection = self._connect()

    def _connect(self) -> sqlite3.Connection:
        try:
            if not self._is_frozen:
                make_private(self.path)
            connection = self._open(
                timeout=self._busy_timeout_s,
                isolation_level=None,
                check_same_thread=not self._is_shared,
                uri=True,
                cached_statements=_STATEMENTS_KEPT,
            )
            connection.execute(SQLITE_FULL_SYNC).close()
        except self._failures as error:
            raise self._translate(error) from error
        return connection

    def _open(self, **options: Any) -> sqlite3.Connection:
        if self._data_keys is None:
            connection: sqlite3.Connection = sqlite3.connect(self._uri, **options)
            return connection
        try:
            salt = sqlcipher.read_salt(self.path)
        except OSError as error:
            raise disk_error(self.path, error.strerror or str(error), is_content_unsure=True) from error
        key = key_for_salt(salt, self._data_keys, self.path)
        self._is_encrypted = key is not None
        return sqlcipher.connect(self._uri, raw_key(key), flags=sqlcipher.EXTENDED_CODES, **options)

    def _new_key(self) -> bytes | None:
        return None if self._data_keys is None else raw_key(self._data_keys.newest.file_key("database"))

    @property
    def format(self) -> int:
        """Format of the tables (`user_version`), or 0 if there are none yet."""
        row = self.row("PRAGMA user_version")
        if row is None:
            raise DatabaseDamagedError(self.path, "it has no format")
        return int(row[0])

    def set_up(self, pragmas: Iterable[str]) -> None:
        """Switch to WAL mode, and apply these settings."""
        mode = self.row("PRAGMA journal_mode = WAL")
        if mode != ("wal",):
            raise DiskFailedError(
                self.path, f"it has the journal mode {mode}, because the file system does not support WAL"
            )
        for pragma in pragmas:
            self.execute(pragma)

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self._connection.in_transaction

    @property
    def has_written(self) -> bool:
        """Whether the transaction started with `begin` has changed any row."""
        return self.in_transaction and self._connection.total_changes != self._changes_before

    @property
    def changed_rows(self) -> int:
        """How many rows this connection has changed, including those that were rolled back."""
        return self._connection.total_changes

    def begin(self) -> None:
        """Start a transaction. It reads the data that is committed now, and may write."""
        self.begins_at_use = False
        self.look_up("BEGIN")
        self._changes_before = self._connection.total_changes

    def prepare(self) -> None:
        """Begin the transaction and call `before_use`, if these are due."""
        if self.begins_at_use:
            self.begin()
        if self.before_use is not None:
            call, self.before_use = self.before_use, None
            call()

    def execute(self, statement: str, values: tuple[Value, ...] = ()) -> None:
        """Run a statement that returns nothing."""
        self.prepare()
        try:
            self._connection.execute(statement, values).close()
        except self._failures as error:
            raise self._translate(error) from error

    def execute_many(self, statement: str, rows: Iterable[tuple[Value | bytearray, ...]]) -> None:
        """Run a statement for each row of values."""
        self.prepare()
        try:
            self._connection.executemany(statement, rows).close()
        except self._failures as error:
            raise self._translate(error) from error

    def rows(self, statement: str, values: tuple[Value, ...] = ()) -> list[Row]:
        """Return all rows. The statement must limit their number."""
        self.prepare()
        return self.look_up(statement, values)

    def look_up(self, statement: str, values: tuple[Value, ...] = ()) -> list[Row]:
        """As `rows`, without `before_use`. No row in memory may affect the result, or the caller adds those itself."""
        if self.begins_at_use:
            self.begin()
        try:
            return self._connection.execute(statement, values).fetchall()
        except self._failures as error:
            raise self._translate(error) from error

    def row(self, statement: str, values: tuple[Value, ...] = ()) -> Row | None:
        """Return the only row, or None."""
        rows = self.rows(statement, values)
        return rows[0] if rows else None

    def each(self, statement: str, values: tuple[Value, ...] = ()) -> Generator[Row]:
        """Yield the rows one by one. The caller must read it to the end or close it."""
        self.prepare()
        yield from self.look_up_each(statement, values)

    def look_up_each(self, statement: str, values: tuple[Value, ...] = ()) -> Generator[Row]:
        """As `each`, under the conditions of `look_up`."""
        if self.begins_at_use:
            self.begin()
        try:
            cursor = self._connection.execute(statement, values)
            try:
                yield from cursor
            finally:
                cursor.close()
        except self._failures as error:
            raise self._translate(error) from error

    def copy_to(self, target: Path, step_pages: int, between: Callable[[], None]) -> None:
        """Copy the database into a new file, without syncing it. `between` is called between the steps.

        In a folder with keys, the copy has a new key.

        Raises:
            any error of `between`. After this or any other error the file is incomplete.
        """
        try:
            make_private(target)
            with closing(self._open_copy(target)) as copy:
                # The caller syncs the file, or removes it after an error, so SQLite needs no journal.
                copy.execute("PRAGMA journal_mode = OFF").close()
                copy.execute("PRAGMA synchronous = OFF").close()
                self._connection.backup(copy, pages=step_pages, progress=lambda *_: between())
            if self._data_keys is not None and not self._is_encrypted:  # pages are copied only between equal kinds
                sqlcipher.convert(target, None, self._new_key())
        except self._failures as error:
            raise self._translate(error) from error

    def _open_copy(self, target: Path) -> sqlite3.Connection:
        if self._data_keys is None:
            return sqlite3.connect(target, isolation_level=None)
        return sqlcipher.connect(target, self._new_key() if self._is_encrypted else None, isolation_level=None)

    def vacuum_into(self, target: Path) -> None:
        """Write the database without its free pages into a new file, which has a new key in a folder with keys."""
        make_private(target)
        if self._data_keys is None:
            self.execute("VACUUM INTO ?", (target.absolute().as_uri(),))
            return
        try:
            sqlcipher.export(self._connection, target, self._new_key())
        except self._failures as error:
            raise self._translate(error) from error

    @contextmanager
    def interruptible(self, should_stop: Callable[[], bool]) -> Iterator[None]:
        """End the statements of a block with `InterruptedError` once `should_stop` returns True."""
        self._connection.set_progress_handler(should_stop, _STEPS_PER_CHECK)
        try:
            yield
        except self._failures as error:
            if sqlcipher.error_code(error) != sqlite3.SQLITE_INTERRUPT:
                raise
            raise InterruptedError(errno.EINTR, "stopped", str(self.path)) from None
        finally:
            self._connection.set_progress_handler(None, 0)

    def close(self) -> None:
        """Close the connection. Closing the last one of a database also moves its WAL into the database."""
        try:
            self._connection.close()
        except self._failures as error:
            raise self._translate(error) from error

    def _translate(self, error: Exception) -> Exception:
        return translate(error, self.path)


def sqlcipher_failures() -> tuple[type[Exception], ...]:
    """Return the errors of sqlcipher3 that `translate` takes."""
    return (sqlcipher.library().Error, UnicodeDecodeError)


def translate(error: Exception, path: Path) -> Exception:
    """Return the error of the storage for one of sqlite3 or sqlcipher3, or the same error if it is a bug."""
    code = sqlcipher.error_code(error)
    if code is None:
        # sqlite3 failed to decode text, of a row or of an error message, as UTF-8.
        unreadable = isinstance(error, UnicodeDecodeError) or type(error).__name__ == "OperationalError"
        return DatabaseDamagedError(path, str(error)) if unreadable else error
    if code & _PRIMARY_CODE == sqlite3.SQLITE_FULL:
        return DiskFullError(errno.ENOSPC, "no space on the disk for the database", str(path))
    message = f"{error} [SQLite error {code}]"
    if code & _PRIMARY_CODE in _DAMAGE or code == sqlite3.SQLITE_IOERR_SHORT_READ or str(error) in _DAMAGE_SENTENCES:
        return DatabaseDamagedError(path, message, is_certain=False)
    if code & _PRIMARY_CODE in _REFUSED:
        return disk_error(
            path,
            message,
            is_content_unsure=code in _UNSURE,
            is_space_short=code == sqlite3.SQLITE_IOERR_SHMSIZE,
        )
    return error


class Closable(Protocol):
    """An object with a `close` method."""

    def close(self) -> None:
        """Close the object."""
        ...


@contextmanager
def close_on_error[ClosableT: Closable](opened: ClosableT) -> Iterator[ClosableT]:
    """Close the object if the block raises. Otherwise the caller of the block has to close it.

    Example:
        with close_on_error(SqliteConnection(path, busy_timeout_s=1)) as sql:
            prepare(sql)
            return sql
    """
    is_good = False
    try:
        yield opened
        is_good = True
    finally:
        if not is_good:
            opened.close()
