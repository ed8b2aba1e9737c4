"""Encrypted databases of a node: their keys, and their conversion from plain, to plain, and from key to key.

Each file says by its first bytes which key it has, so a conversion that a crash ended continues when it is run again.
"""

from __future__ import annotations

import contextlib
import errno
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO, Final

from tallystick._common.encryption import sqlcipher
from tallystick._common.private_files import open_private
from tallystick_node.storage.disk_failures import forget_cached
from tallystick_node.storage.encryption.data_keys import ID_BYTES, SALT_BYTES, DataKey, DataKeys, FileKey, WrappedKey
from tallystick_node.storage.encryption.database_keys import (
    check_sqlcipher,
    encrypted_databases,
    key_for_salt,
    keys_for,
    raw_key,
)
from tallystick_node.storage.encryption.encrypted_file import (
    MAGIC,
    PIECE_BYTES,
    EncryptedFileDamagedError,
    Encryptor,
    decrypt,
)
from tallystick_node.storage.encryption.errors import KeyUnavailableError, WrongKeyError
from tallystick_node.storage.errors import DatabaseDamagedError, DataFolderInUseError, DiskFullError, UnknownFormatError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.sqlite import sqlcipher_failures, translate

__all__ = ["convert_database", "convert_databases", "database_key", "encrypted_databases", "is_encrypted_database"]

DATABASE_NAMES: Final = ("state.db", "state.db.next", "contexts/contexts.db")
KEPT_PATTERNS: Final = ("state.db.damaged*", "contexts/contexts.db.damaged*", "contexts/aside/*")
_LEFT_BY_CRASH: Final = (
    "state.db.incoming-*",
    "state.db.export-*",
    "contexts.db.export-*",
    *(pattern + sqlcipher.CONVERTING_SUFFIX for pattern in KEPT_PATTERNS),
)

_PAGE_BYTES: Final = 4096
_RESERVED_BYTES: Final = 80
_IV_BYTES: Final = 16
"""A page of SQLCipher 4 is encrypted by AES-CBC, except for its reserved end: the IV and an HMAC."""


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
    return len(start) == SALT_BYTES and any(start) and start != sqlcipher.PLAIN_START


def _first_bytes(path: Path) -> bytes:
    if keys_for(path) is not None:
        with _translating(path):
            return sqlcipher.read_salt(path)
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
    if start == (sqlcipher.PLAIN_START if target is None else target.salt):
        return
    if (start if _is_salt(start) else None) != (None if source is None else source.salt):
        raise WrongKeyError(f"{path} has another key than the one that is given, or its first bytes are damaged")
    forget_cached(path)
    with _translating(path):
        sqlcipher.convert(path, raw_key(source), raw_key(target), after_step)


@contextmanager
def _translating(path: Path) -> Iterator[None]:
    in_use = f"another program has {path} open: end it"
    try:
        yield
    except sqlcipher_failures() as error:
        if sqlcipher.error_code(error) == sqlite3.SQLITE_BUSY:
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
                _convert_kept_file(path, data_keys, target)


def _has_encrypted_frames(path: Path, target: DataKey | None) -> bool:
    """Return whether this is a file of SQLite beside a database that has the target key."""
    if target is None or not path.name.endswith(("-wal", "-shm")):
        return False
    return _first_bytes(path.with_name(path.name.rpartition("-")[0])).startswith(target.stored.key_id)


def _convert_to(path: Path, source: FileKey | None, target: DataKey | None) -> None:
    sqlcipher.remove(Path(f"{path.resolve()}{sqlcipher.CONVERTING_SUFFIX}"))
    if not path.exists() or path.stat().st_size == 0:
        sqlcipher.remove(path)  # SQLite would drop a WAL that has no database
    elif target is None:
        convert_database(path, source, None)
    elif source is None or source.salt[:ID_BYTES] != target.stored.key_id:
        convert_database(path, source, target.file_key("database"))


class _Unchanged(Exception):
    """The file has the target key, or one that only its header knows."""


def _convert_kept_file(path: Path, data_keys: DataKeys | None, target: DataKey | None) -> None:
    """Convert a file, if it exists and has content. After an error or a crash it has either key.

    SQLite cannot export a damaged database, so its bytes become the content of an encrypted file (`encrypted_file.py`)
    of the same name. If SQLCipher encrypted it, its pages are decrypted first, since their data key may be dropped.

    Raises:
        DiskFullError, OSError: there is no space for a copy, or the disk refuses an operation.
    """
    known = {key.stored.key_id: key for key in (data_keys.keys if data_keys else ())}
    target_id = None if target is None else target.stored.key_id

    def open_key(wrapped: WrappedKey) -> DataKey:
        if wrapped.key_id == target_id or wrapped.key_id not in known:
            raise _Unchanged
        return known[wrapped.key_id]

    if not path.is_file() or path.stat().st_size == 0:
        return
    with path.open("rb") as file:
        start = file.read(SALT_BYTES)
    if start[:ID_BYTES] == target_id:
        return
    if start[:ID_BYTES] in known and len(start) == SALT_BYTES:
        _convert_pages(path, known[start[:ID_BYTES]].file_key("database", start), target)
        return
    with path.open("rb") as file, contextlib.suppress(_Unchanged):
        if start.startswith(MAGIC):
            with contextlib.suppress(EncryptedFileDamagedError, UnknownFormatError):  # an update may begin like that
                _rewrite(path, _pieces(decrypt(file, open_key, path)), target)
                return
        if target is not None:
            file.seek(0)
            _rewrite(path, _pieces(file), target)


def _convert_pages(path: Path, key: FileKey, target: DataKey | None) -> None:
    """The WAL fits only the encrypted pages: as much of it as SQLite can read is moved into the file first."""
    with contextlib.suppress(*sqlcipher_failures()), closing(sqlcipher.connect(path, raw_key(key))) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    for suffix in ("-wal", "-shm"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)
    with path.open("rb") as file:
        _rewrite(path, _decrypted_pages(file, key), target)


def _decrypted_pages(file: IO[bytes], key: FileKey) -> Iterator[bytes]:
    """Yield a plain database. No HMAC is checked, so that the damage is kept."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # Plain nodes start without it.

    start = sqlcipher.PLAIN_START
    while len(page := file.read(_PAGE_BYTES)) == _PAGE_BYTES:
        content, reserved = page[len(start) : -_RESERVED_BYTES], page[-_RESERVED_BYTES:]
        decryptor = Cipher(algorithms.AES(key.key), modes.CBC(reserved[:_IV_BYTES])).decryptor()
        yield start + decryptor.update(content) + bytes(_RESERVED_BYTES)
        start = b""


def _pieces(file: IO[bytes]) -> Iterator[bytes]:
    return iter(lambda: file.read(PIECE_BYTES), b"")


def _rewrite(path: Path, content: Iterable[bytes], target: DataKey | None) -> None:
    size_bytes = path.stat().st_size
    if RealFiles().free_bytes(path.parent) < size_bytes:
        problem = f"the disk has no space for a copy of {size_bytes:,} bytes; the node doesn't need this file"
        raise DiskFullError(errno.ENOSPC, problem, str(path))
    copy = path.with_name(path.name + sqlcipher.CONVERTING_SUFFIX)
    encryptor = None if target is None else Encryptor(target)
    try:
        with open_private(copy, "wb") as file:
            file.writelines(content if encryptor is None else map(encryptor.update, content))
            file.write(b"" if encryptor is None else encryptor.finish())
        sqlcipher.replace(path, copy)
    finally:
        copy.unlink(missing_ok=True)
