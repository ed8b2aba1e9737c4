"""Encrypted databases of a node: their keys, and their conversion from plain, to plain, and from key to key.

Each file says by its first bytes which key it has, so a conversion that a crash ended continues when it is run again.
"""

from __future__ import annotations

import errno
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tallystick import _sqlcipher
from tallystick_node.storage.disk_failures import forget_cached
from tallystick_node.storage.encryption.data_keys import ID_BYTES, SALT_BYTES, DataKey, DataKeys, FileKey
from tallystick_node.storage.encryption.database_keys import (
    check_sqlcipher,
    encrypted_databases,
    key_for_salt,
    keys_for,
    raw_key,
)
from tallystick_node.storage.encryption.errors import KeyUnavailableError, WrongKeyError
from tallystick_node.storage.encryption.kept_files import convert_kept_file
from tallystick_node.storage.errors import DatabaseDamagedError, DataFolderInUseError, DiskFullError
from tallystick_node.storage.sqlite import sqlcipher_failures, translate

__all__ = ["convert_database", "convert_databases", "database_key", "encrypted_databases", "is_encrypted_database"]

DATABASE_NAMES: Final = ("state.db", "state.db.next", "contexts/contexts.db")
KEPT_PATTERNS: Final = ("state.db.damaged*", "contexts/contexts.db.damaged*", "contexts/aside/*")
_LEFT_BY_CRASH: Final = (
    "state.db.incoming-*",
    "state.db.export-*",
    "contexts.db.export-*",
    *(pattern + _sqlcipher.CONVERTING_SUFFIX for pattern in KEPT_PATTERNS),
)


def is_encrypted_database(path: Path) -> bool:
    """Return whether a file has content and doesn't begin like a plain database.

    Outside of `encrypted_databases`, this process must not have the database open.
    """
    return _is_salt(_first_bytes(path))


def database_key(path: Path) -> FileKey | None:
    """Return the key of a database below a folder of `encrypted_databases`, or None if it is plain or empty.

    Raises:
        KeysError: it is encrypted with none of the folder's keys.
    """
    return _key(path, keys_for(path))


def _key(path: Path, data_keys: DataKeys | None) -> FileKey | None:
    salt = _first_bytes(path)
    if not _is_salt(salt):
        return None
    if data_keys is None:
        raise KeyUnavailableError(f"{path} is encrypted, or its first bytes are damaged, and no key is given")
    return key_for_salt(salt, data_keys, path)


def _is_salt(start: bytes) -> bool:
    return len(start) == SALT_BYTES and any(start) and start != _sqlcipher.PLAIN_START


def _first_bytes(path: Path) -> bytes:
    if keys_for(path) is not None:
        with _translating(path):
            return _sqlcipher.read_salt(path)
    try:
        with path.open("rb") as file:
            return file.read(SALT_BYTES)
    except FileNotFoundError:
        return b""


def convert_database(
    path: Path, source: FileKey | None, target: FileKey | None, after_step: Callable[[str], None] = lambda _: None
) -> None:
    """Give a database that is not open another key; None means plain. Needs free space for a copy.

    After an error or a crash the file has its data, with either key. It blocks for some seconds per 100 MB.

    Raises:
        WrongKeyError: the file has neither key.
        DiskFullError: there is no space for the copy.
        DataFolderInUseError: another program has the database open.
        DatabaseDamagedError, DiskFailedError, OSError: the database cannot be read, or the copy not written.
        UnsuitableLibraryError: sqlcipher3 is not installed.
    """
    if source == target:
        return
    check_sqlcipher()
    start = _first_bytes(path)
    if start == (_sqlcipher.PLAIN_START if target is None else target.salt):
        return
    if (start if _is_salt(start) else None) != (None if source is None else source.salt):
        raise WrongKeyError(f"{path} has another key than the one that is given, or its first bytes are damaged")
    forget_cached(path)
    with _translating(path):
        _sqlcipher.convert(path, raw_key(source), raw_key(target), after_step)


@contextmanager
def _translating(path: Path) -> Iterator[None]:
    in_use = f"another program has {path} open: end it"
    try:
        yield
    except sqlcipher_failures() as error:
        if _sqlcipher.error_code(error) == sqlite3.SQLITE_BUSY:
            raise DataFolderInUseError(in_use) from error
        raise translate(error, path) from error
    except OSError as error:
        if error.errno == errno.EBUSY:
            raise DataFolderInUseError(in_use) from error
        if error.errno in {errno.ENOSPC, errno.EDQUOT}:
            raise DiskFullError(errno.ENOSPC, error.strerror, str(path)) from error
        raise


def convert_databases(
    folder: Path,
    data_keys: DataKeys | None,
    *,
    target: DataKey | None,
    on_damage: Callable[[DatabaseDamagedError], None] | None = None,
) -> None:
    """Convert the databases of a locked data folder, of which none is open. Those that have `target` stay as they are.

    Damaged databases and quarantined updates are converted too. Copies that a crash left are removed.

    Args:
        data_keys: the keys that the files may have now.
        target: None makes them plain.
        on_damage: called for a damaged database, which cannot be converted. It must rename it to `NAME.damaged`, remove
            it, or raise. Without it, the error is raised.

    Raises:
        KeysError: a database has none of the keys. No file has changed.
        StorageError, OSError: as `convert_database`.
    """
    sources = {folder / name: _key(folder / name, data_keys) for name in DATABASE_NAMES}
    for pattern in _LEFT_BY_CRASH:
        for path in folder.glob(pattern):
            path.unlink()
    for path, source in sources.items():
        try:
            _convert_to(path, source, target)
        except DatabaseDamagedError as error:
            if on_damage is None:
                raise
            on_damage(error)
    for pattern in KEPT_PATTERNS:
        for path in sorted(folder.glob(pattern)):
            if not _has_encrypted_frames(path, target):
                convert_kept_file(path, data_keys, target)


def _has_encrypted_frames(path: Path, target: DataKey | None) -> bool:
    """Return whether this is a file of SQLite beside a database that has the target key."""
    if target is None or not path.name.endswith(("-wal", "-shm")):
        return False
    return _first_bytes(path.with_name(path.name.rpartition("-")[0])).startswith(target.stored.key_id)


def _convert_to(path: Path, source: FileKey | None, target: DataKey | None) -> None:
    _sqlcipher.remove(Path(f"{path.resolve()}{_sqlcipher.CONVERTING_SUFFIX}"))
    if not path.exists() or path.stat().st_size == 0:
        _sqlcipher.remove(path)  # SQLite would drop a WAL that has no database
    elif target is None:
        convert_database(path, source, None)
    elif source is None or source.salt[:ID_BYTES] != target.stored.key_id:
        convert_database(path, source, target.file_key("database"))
