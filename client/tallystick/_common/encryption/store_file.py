"""The SQLite file of an outbox or a local context: plain, or encrypted by SQLCipher with the client's store key.

An encrypted file begins with its salt: `TSK1`, 8 random bytes, and 4 bytes that are derived from those and the store
key. So a wrong key is recognized before SQLite reads the file, and never looks like damage. The file's key is derived
from the store key and the salt.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Final

from tallystick._common.encryption import sqlcipher
from tallystick._common.encryption.store_keys import StoreKeys
from tallystick._common.private_files import make_private
from tallystick._common.system import IS_WINDOWS, OPEN_OR_CREATE, lock_file
from tallystick.errors import Conflict, Corrupt, Invalid, Overloaded, Reason, TallystickError, Unavailable

MAGIC: Final = b"TSK1"
_RANDOM_END: Final = 12
_SALT_BYTES: Final = 16

_opened: Final[weakref.WeakValueDictionary[tuple[int, int], StoreFile]] = weakref.WeakValueDictionary()
"""The open files of this process, by device and inode. Reading one a second time would release SQLite's lock on it."""
_opened_lock: Final = threading.Lock()


class StoreFile:
    """Opens the file, and first converts it if it is plain or has the old key.

    Args:
        is_locked: the caller locks `<file>.lock`. Otherwise this class does, if it has a key.
        on_copy: called with the converted copy and its path, before that replaces the file.

    Attributes:
        library: sqlite3 or sqlcipher3, whose errors the connection raises.
    """

    def __init__(
        self,
        path: Path,
        keys: StoreKeys,
        *,
        is_locked: bool = False,
        on_copy: Callable[[sqlite3.Connection, Path], None] = lambda *_: None,
    ) -> None:
        self._path, self._keys, self._is_locked, self._on_copy = path, keys, is_locked, on_copy
        self.library: Any = _library() if keys.key is not None else sqlite3
        self._held = ExitStack()

    def connect(self, **options: Any) -> sqlite3.Connection:
        """Connect as `sqlite3.connect` does. Call `release` after closing the connection.

        Raises:
            Denied: `WRONG_KEY`; no file has changed.
            Conflict: the file is open.
            Corrupt, Overloaded, Unavailable: it cannot be converted, and keeps its data.
        """
        try:
            make_private(self._path)
            self._claim()
            key = self._prepare()
            if key is not None:
                return sqlcipher.connect(self._path, key, **options)
            plain: sqlite3.Connection = sqlite3.connect(self._path, **options)
        except BaseException:
            self.release()
            raise
        return plain

    def release(self) -> None:
        """Let others open the file."""
        self._held.close()
        self._forget()

    def _claim(self) -> None:
        self._forget()
        with suppress(OSError), _opened_lock:  # SQLite reports why the file is missing
            found = self._path.stat()
            if _opened.setdefault((found.st_dev, found.st_ino), self) is not self:
                raise self._in_use()

    def _forget(self) -> None:
        with _opened_lock:
            for identity in [identity for identity, file in _opened.items() if file is self]:
                del _opened[identity]

    def _prepare(self) -> bytes | None:
        """Give the file the store key, and return its own key; None if it is plain."""
        if not self._keys.opening:
            with suppress(OSError):  # SQLite reports it
                self._key_of(self._start())
            return None
        library = _library()
        try:
            self._key_of(self._start())  # before a lock file is made
            self._lock()
            start = self._start()
            key, source = self._key_of(start)
            sqlcipher.remove(self._copy)  # a crash may have left a plain one
            if start and key == self._keys.key:
                return source
            target = None if self._keys.key is None else _file_key(self._keys.key, _new_salt(self._keys.key))
            if start:
                self._convert(source, target)
                self._claim()
        except (OSError, UnicodeDecodeError, library.Error) as error:
            raise self._failure(error) from error
        return target

    def _start(self) -> bytes:
        with self._path.open("rb") as file:
            return file.read(_SALT_BYTES)

    def _key_of(self, start: bytes) -> tuple[bytes | None, bytes | None]:
        """Return the store key and the file's key. A file without the mark is plain, or damaged."""
        if len(start) < _SALT_BYTES or not start.startswith(MAGIC):
            return None, None
        for key in self._keys.opening:
            if _salt(key, start[:_RANDOM_END]) == start:
                return key, _file_key(key, start)
        raise self._keys.refusal(self._path)

    @property
    def _copy(self) -> Path:
        return Path(f"{self._path.resolve()}{sqlcipher.CONVERTING_SUFFIX}")

    def _lock(self) -> None:
        """Keep two programs from creating or converting the file at once."""
        if self._is_locked:
            return
        descriptor = os.open(f"{self._path.resolve()}.lock", OPEN_OR_CREATE, 0o600)
        self._held.callback(os.close, descriptor)
        try:
            lock_file(descriptor)
        except OSError as error:
            raise self._in_use() from error

    def _convert(self, source: bytes | None, target: bytes | None) -> None:
        with ExitStack() as held:

            def after_step(step: str) -> None:
                if step == "exported" and not IS_WINDOWS:  # there an open file cannot be replaced
                    # A program without a key could write entries that the copy lacks. It would turn on the WAL first.
                    old = held.enter_context(closing(sqlcipher.connect(self._path, source, timeout=0)))
                    old.execute("BEGIN EXCLUSIVE")
                    if old.execute("PRAGMA journal_mode").fetchall() != [("delete",)]:
                        raise self._in_use()
                elif step == "verified":
                    with closing(sqlcipher.connect(self._copy, target, isolation_level=None)) as copy:
                        self._on_copy(copy, self._copy)

            sqlcipher.convert(self._path, source, target, after_step)

    def _in_use(self) -> Conflict:
        return Conflict(f"{self._path} is open in another process, or in this one", reason=Reason.WRITER_IN_USE)

    def _failure(self, error: Exception) -> TallystickError:
        code = (sqlcipher.error_code(error) or 0) & 0xFF
        number = error.errno if isinstance(error, OSError) else None
        if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED) or number == errno.EBUSY:
            return self._in_use()
        if code == sqlite3.SQLITE_FULL or number in (errno.ENOSPC, errno.EDQUOT):
            problem = f"the disk has no space for a copy of {self._path} with the new key. The file keeps its data"
            return Overloaded(problem, reason=Reason.DISK_FULL)
        metadata = {"path": str(self._path)}
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or isinstance(error, UnicodeDecodeError):
            return Corrupt(f"{self._path} is damaged, and was not converted", metadata=metadata)
        return Unavailable(f"cannot use {self._path}: {error}. It keeps its data; retry later", metadata=metadata)


def _library() -> Any:
    try:
        return sqlcipher.library()
    except ImportError as error:
        raise Invalid(str(error), metadata={"field": "store_key"}) from error


def _new_salt(key: bytes) -> bytes:
    return _salt(key, MAGIC + os.urandom(_RANDOM_END - len(MAGIC)))


def _salt(key: bytes, start: bytes) -> bytes:
    from tallystick._common.encryption.keys import derive  # loads cryptography, which few programs need

    return (start + derive(key, "store check", start))[:_SALT_BYTES]


def _file_key(key: bytes, salt: bytes) -> bytes:
    from tallystick._common.encryption.keys import derive

    return derive(key, "store file", salt) + salt
