"""SQLite databases that SQLCipher encrypts: open them, and convert them in place. Nodes use it too.

- A `key` is 32 bytes, followed by the 16 bytes of the file's salt if the caller chooses it. None means a plain file.
- Never have one file open by both sqlite3 and sqlcipher3 in a process: they release each other's locks.
- Errors of sqlcipher3 are no `sqlite3.Error`, and `error_code` has their code. A wrong key gives SQLITE_NOTADB.
- A damaged page is read as zeros. If it is the last of a long value, SQLite reports no error: rows need a checksum.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import os
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from tallystick._common.extras import install_advice
from tallystick._common.private_files import make_private
from tallystick._common.system import IS_WINDOWS, SQLITE_FULL_SYNC, sync_file, sync_folder

PLAIN_START: Final = b"SQLite format 3\0"
"""The first bytes of a plain database. An encrypted one has its salt there."""
CONVERTING_SUFFIX: Final = ".converting"
"""Of the new file during a conversion. The next conversion removes one that a crash left."""

EXTENDED_CODES: Final = 0x02000006
"""`flags` of `connect` for extended error codes, as sqlite3 has them. Errors that have one are plain DatabaseErrors."""

_CODES: Final = {
    "database or disk is full": sqlite3.SQLITE_FULL,
    "disk I/O error": sqlite3.SQLITE_IOERR,
    "database disk image is malformed": sqlite3.SQLITE_CORRUPT,
    "file is not a database": sqlite3.SQLITE_NOTADB,
    "database is locked": sqlite3.SQLITE_BUSY,
    "locking protocol": sqlite3.SQLITE_PROTOCOL,
    "unable to open database file": sqlite3.SQLITE_CANTOPEN,
    "attempt to write a readonly database": sqlite3.SQLITE_READONLY,
    "access permission denied": sqlite3.SQLITE_PERM,
    "out of memory": sqlite3.SQLITE_NOMEM,
    "interrupted": sqlite3.SQLITE_INTERRUPT,
}
_BESIDE: Final = ("-wal", "-shm", "-journal")
_GROWTH: Final = 1.05
"""An encrypted page has 80 of its 4,096 bytes less for data."""


def library() -> Any:
    """Return the module sqlcipher3. Raises ImportError, which says how to install it."""
    try:
        return importlib.import_module("sqlcipher3")
    except ImportError as error:
        raise ImportError(f"encrypted databases need sqlcipher3: {install_advice('encryption')}") from error


def connect(database: Path | str, key: bytes | None, **options: Any) -> sqlite3.Connection:
    """Connect as `sqlite3.connect` does, with sqlcipher3. The key is not checked before the first read."""
    connection: sqlite3.Connection = library().connect(str(database), **options)
    try:
        connection.execute("PRAGMA cipher_log_level = NONE").close()  # it would write to stderr
        if key is not None:
            connection.execute(f'PRAGMA key = "{_literal(key)}"').close()
            connection.execute("PRAGMA cipher_compatibility = 4").close()
        connection.execute("PRAGMA temp_store = MEMORY").close()  # temporary files are not encrypted
        connection.execute("PRAGMA secure_delete = ON").close()  # without a key it is off by default
    except BaseException:
        connection.close()
        raise
    return connection


def error_code(error: Exception) -> int | None:
    """Return SQLite's code of an error of either library. Of a backup or an export, sqlcipher3 has only the message."""
    code: int | None = getattr(error, "sqlite_errorcode", None)
    return _CODES.get(str(error), code) if code in {None, sqlite3.SQLITE_ERROR} else code


def _literal(key: bytes | None) -> str:
    return "" if key is None else f"x'{key.hex()}'"


def read_salt(path: Path) -> bytes:
    """Return the first 16 bytes of a database, or nothing if it is missing or shorter.

    SQLCipher reads them, because closing a file in any other way releases the locks that the process has on it.

    Raises:
        OSError, sqlcipher3.Error: the file cannot be read.
    """
    try:
        if path.stat().st_size < len(PLAIN_START):
            return b""
    except FileNotFoundError:
        return b""
    first, second = _ask_for_salt(path), _ask_for_salt(path)
    if first != second:  # after a failed read SQLCipher makes up a salt
        raise OSError(errno.EIO, "its first bytes cannot be read", str(path))
    return first


def _ask_for_salt(path: Path) -> bytes:
    with closing(connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", bytes(32), uri=True)) as connection:
        return bytes.fromhex(connection.execute("PRAGMA cipher_salt").fetchall()[0][0])


def export(connection: sqlite3.Connection, target: Path, key: bytes | None) -> None:
    """Write all tables and `user_version` into a new file, without free pages. It is not synced."""
    make_private(target)
    connection.execute("ATTACH ? AS target KEY ?", (str(target.absolute()), _literal(key))).close()
    try:
        if key is not None:
            connection.execute("PRAGMA target.cipher_compatibility = 4").close()
        # The caller syncs the file, or removes it after an error, so SQLite needs no journal.
        connection.execute("PRAGMA target.journal_mode = OFF").close()
        connection.execute("PRAGMA target.synchronous = OFF").close()
        connection.execute("SELECT sqlcipher_export('target')").fetchall()
        for name in ("user_version", "application_id"):
            connection.execute(f"PRAGMA target.{name} = {_number(connection, name)}").close()
    finally:
        with contextlib.suppress(library().Error):  # after an error, which says more
            connection.execute("DETACH target").close()


def convert(
    path: Path, source: bytes | None, target: bytes | None, after_step: Callable[[str], None] = lambda _: None
) -> None:
    """Give a database that is not open another key. After an error or a crash it has its data, with either key.

    Raises:
        OSError: ENOSPC if there is no space for a copy, EBUSY if another program has the database open, or another.
        sqlcipher3.Error, UnicodeDecodeError: it is damaged, `source` is not its key, it is locked, or the disk fails.
    """
    path = path.resolve(strict=True)  # replacing a link would leave the old file
    copy = path.with_name(path.name + CONVERTING_SUFFIX)
    remove(copy)
    try:
        with closing(connect(path, source, isolation_level=None, timeout=0)) as connection:
            connection.execute(SQLITE_FULL_SYNC).close()
            _check_space(connection, path)
            # A WAL of the old file would be applied to the new one, and destroy it.
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            after_step("checkpointed")
            connection.execute("PRAGMA journal_mode = DELETE").fetchall()
            after_step("left WAL mode")
            _check_content(connection)  # the export skips the rows that a damaged table hides
            export(connection, copy, target)
            after_step("exported")
        with closing(connect(copy, target, isolation_level=None)) as connection:
            _check_content(connection)
        after_step("verified")
        _check_no_wal(path)
        replace(path, copy, after_step)
    finally:
        remove(copy)


def _number(connection: sqlite3.Connection, pragma: str) -> int:
    return int(connection.execute(f"PRAGMA main.{pragma}").fetchall()[0][0])


def _check_space(connection: sqlite3.Connection, path: Path) -> None:
    pages, free, size = (_number(connection, name) for name in ("page_count", "freelist_count", "page_size"))
    needed_bytes = int((pages - free) * size * _GROWTH) + max(0, pages * size - path.stat().st_size)
    if shutil.disk_usage(path.parent).free < needed_bytes:
        raise OSError(errno.ENOSPC, f"the disk has no space for a copy of {needed_bytes:,} bytes", str(path))


def _check_content(connection: sqlite3.Connection) -> None:
    if connection.execute("PRAGMA integrity_check(1)").fetchall() != [("ok",)]:
        error = library().DatabaseError("SQLite's integrity check failed")
        error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
        raise error


def _check_no_wal(path: Path) -> None:
    """Raise OSError with EBUSY if a database has a WAL, which the last connection removes. It would damage another."""
    if Path(f"{path}-wal").exists():
        raise OSError(errno.EBUSY, "another program has the database open", str(path))


def replace(path: Path, copy: Path, after_step: Callable[[str], None] = lambda _: None) -> None:
    """Sync a copy, and give it the name, owner and mode of a file that is not open."""
    old = path.stat()
    if not IS_WINDOWS and os.geteuid() == 0:  # the database may belong to another user
        os.chown(copy, old.st_uid, old.st_gid)
    copy.chmod(old.st_mode)
    with copy.open("rb+") as file:
        sync_file(file.fileno())
    after_step("synced")
    sync_folder(path.parent)  # a removed WAL must not come back after a power cut
    copy.replace(path)
    after_step("renamed")
    sync_folder(path.parent)


def remove(path: Path) -> None:
    """Remove a database, and the files that SQLite keeps beside it."""
    for suffix in (*_BESIDE, ""):
        Path(f"{path}{suffix}").unlink(missing_ok=True)
