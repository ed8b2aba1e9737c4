"""Distinguish a damaged database from a disk or system that refuses an operation temporarily.

SQLite reports "disk I/O error" for a full quota and for a read-only file system, it calls a database malformed after a
single failed read, and Python's sqlite3 has no errno. So this module writes and syncs a small file on the same disk.
Once no connection to the database is open, it also reads the whole database.

- A database is damaged only if its content is wrong, or cannot be read although the disk works otherwise.
- Files are read from the disk, not from the page cache: after a failed sync the cache may have pages that never reached
  the disk.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import sqlite3
import tempfile
from pathlib import Path
from typing import Final

from tallystick._common.encryption import sqlcipher
from tallystick._common.system import sync_file
from tallystick_node.host.system import UNREADABLE, drop_cached
from tallystick_node.storage.encryption.database_keys import key_for_salt, keys_for, raw_key
from tallystick_node.storage.encryption.errors import KeysError
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, DiskFullError

_PROBE_BYTES: Final = 64 * 1024
_READ_BYTES: Final = 1024 * 1024
_NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_PARTS: Final = ("", "-wal")


def disk_error(
    path: Path, message: str, *, is_content_unsure: bool = False, is_space_short: bool = False
) -> DiskFullError | DiskFailedError:
    """Return the error to raise after SQLite failed to open, read, write, sync or lock a database.

    Writes, syncs and removes a small file in the same folder.

    Args:
        message: the error message of SQLite.
        is_content_unsure: a read or sync failed, so the content of the file is unknown. The result is never
            `DiskFullError`.
        is_space_short: a file could not grow. The result is `DiskFullError`, unless another reason is found.
    """
    reason = _refusal(path)
    is_full = reason.errno in _NO_SPACE if reason is not None else is_space_short
    if is_full and not is_content_unsure:
        return DiskFullError(errno.ENOSPC, "no space on the disk for the database", str(path))
    if reason is None:
        return DiskFailedError(path, message, is_content_unsure=is_content_unsure)
    return DiskFailedError(path, f"{message}: {reason.strerror or reason}", is_content_unsure=is_content_unsure)


def diagnose(error: DatabaseDamagedError | DiskFailedError) -> DatabaseDamagedError | DiskFailedError:
    """Examine the database after an error, and return the actual error: damage, or a temporary failure of the disk.

    No connection to the database may be open: closing a file drops all locks that this process has on it. Reads the
    whole database, which may take long.
    """
    if isinstance(error, DatabaseDamagedError) and error.is_certain:
        return error
    message = error.what if isinstance(error, DatabaseDamagedError) else error.why
    refusal = _refusal(error.path)
    if refusal is not None:  # the whole disk fails, which does not mean that the content is damaged
        return DiskFailedError(error.path, f"{message}: {refusal.strerror or refusal}")
    for part in _PARTS:
        path = error.path.with_name(error.path.name + part)
        try:
            _read_through(path)
        except OSError as found:
            if found.errno in UNREADABLE:
                return DatabaseDamagedError(error.path, f"{path.name} cannot be read: {found.strerror}")
    if isinstance(error, DatabaseDamagedError) and _is_valid(error.path):
        return DiskFailedError(error.path, f"{message}, but a second read of the same place returned valid data")
    return error


def forget_cached(path: Path) -> None:
    """Drop the database from the page cache, so that it is read from the disk. No connection to it may be open."""
    for part in _PARTS:
        with contextlib.suppress(OSError):  # opening the database reports the same error
            descriptor = os.open(path.with_name(path.name + part), os.O_RDONLY)
            try:
                drop_cached(descriptor)
            finally:
                os.close(descriptor)


def _is_valid(path: Path) -> bool:
    """Return whether SQLite finds no damage in a database. Changes nothing."""
    uri, data_keys = f"{path.absolute().as_uri()}?mode=ro", keys_for(path)
    failure: type[Exception] = sqlite3.Error if data_keys is None else sqlcipher.library().Error
    try:
        if data_keys is None:
            connection = sqlite3.connect(uri, uri=True)
        else:
            key = key_for_salt(sqlcipher.read_salt(path), data_keys, path)
            connection = sqlcipher.connect(uri, raw_key(key), uri=True)
        with contextlib.closing(connection):
            return connection.execute("PRAGMA integrity_check(1)").fetchall() == [("ok",)]
    except failure, UnicodeDecodeError, OSError, KeysError:
        return False


def _read_through(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        drop_cached(descriptor)
        while os.read(descriptor, _READ_BYTES):
            pass
    finally:
        os.close(descriptor)


def _refusal(path: Path) -> OSError | None:
    """Return the error of writing a small file next to the database, or None if that works."""
    try:
        with tempfile.TemporaryFile(dir=path.parent, buffering=0) as file:
            file.write(bytes(_PROBE_BYTES))
            sync_file(file.fileno())
        found = path.stat()
    except OSError as error:
        return error
    if not os.access(path, os.R_OK | os.W_OK):
        return PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
    most_bytes, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if most_bytes != resource.RLIM_INFINITY and found.st_size + _PROBE_BYTES > most_bytes:
        return OSError(errno.EFBIG, f"the process may write files of at most {most_bytes} bytes (ulimit -f)", str(path))
    return None
