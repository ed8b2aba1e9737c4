"""The folders whose databases this process encrypts, and the key of each database in them.

The path decides which library opens a file, so that sqlite3 and sqlcipher3 never have the same file open.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from msgspec import Struct

from tallystick._common.encryption import sqlcipher
from tallystick_node.storage.encryption.data_keys import DataKeys, FileKey
from tallystick_node.storage.errors import UnsuitableLibraryError


class _Folder(Struct, frozen=True, eq=False):
    paths: frozenset[Path]
    data_keys: DataKeys


_folders: Final[list[_Folder]] = []
_lock: Final = threading.Lock()


@contextmanager
def encrypted_databases(folder: Path, data_keys: DataKeys | None) -> Iterator[None]:
    """Open the databases below a folder with these keys during a block. Does nothing without keys.

    An encrypted file is opened with the key that its salt names, a plain one without. New files and copies get a new
    key. No connection to a database in the folder may be open when the block begins or ends.

    Raises:
        UnsuitableLibraryError: sqlcipher3 is not installed.
    """
    if data_keys is None:
        yield
        return
    check_sqlcipher()
    entry = _Folder(_spellings(folder), data_keys)
    with _lock:
        _folders.append(entry)
    try:
        yield
    finally:
        with _lock:
            _folders.remove(entry)


def check_sqlcipher() -> None:
    """Raise `UnsuitableLibraryError` if sqlcipher3 is not installed."""
    try:
        sqlcipher.library()
    except ImportError as error:
        raise UnsuitableLibraryError(str(error)) from error


def keys_for(path: Path) -> DataKeys | None:
    """Return the keys of the folder that a path is in, or None. Of several folders, the last opened one counts."""
    with _lock:
        folders = _folders[::-1]
    if not folders:
        return None
    parents = {parent for spelling in _spellings(path) for parent in spelling.parents}
    return next((folder.data_keys for folder in folders if folder.paths & parents), None)


def _spellings(path: Path) -> frozenset[Path]:
    """A link may lead into the folder, or from the folder to another disk."""
    return frozenset({Path(os.path.abspath(path)), Path(os.path.realpath(path))})  # noqa: PTH100 - keeps links


def key_for_salt(salt: bytes, data_keys: DataKeys, path: Path) -> FileKey | None:
    """Return the key of a database that begins with these bytes: None if it is plain, a new one if it is empty.

    Raises:
        KeyringMissingError: none of the data keys is that of the file.
    """
    if salt == sqlcipher.PLAIN_START:
        return None
    if not any(salt):  # zeros: damage, or a power cut during the first write, which SQLite undoes
        return data_keys.newest.file_key("database")
    return data_keys.file_key("database", salt, path)


def raw_key(key: FileKey | None) -> bytes | None:
    """Return a key in the form that `tallystick._common.encryption.sqlcipher` takes."""
    return None if key is None else key.key + key.salt
