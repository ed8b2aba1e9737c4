"""Convert the files that a node keeps only for inspection: damaged databases, and quarantined updates.

SQLite cannot export a damaged database, so its bytes become the content of an encrypted file (`encrypted_file.py`) of
the same name. If SQLCipher encrypted it, its pages are decrypted first, since their data key may be dropped.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import IO, Final

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from tallystick import _sqlcipher
from tallystick._private_files import open_private
from tallystick_node.storage.encryption.data_keys import ID_BYTES, SALT_BYTES, DataKey, DataKeys, FileKey, WrappedKey
from tallystick_node.storage.encryption.database_keys import raw_key
from tallystick_node.storage.encryption.encrypted_file import (
    MAGIC,
    PIECE_BYTES,
    EncryptedFileDamagedError,
    Encryptor,
    decrypt,
)
from tallystick_node.storage.errors import DiskFullError, UnknownFormatError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.sqlite import sqlcipher_failures

_PAGE_BYTES: Final = 4096
_RESERVED_BYTES: Final = 80
_IV_BYTES: Final = 16
"""A page of SQLCipher 4 is encrypted by AES-CBC, except for its reserved end: the IV and an HMAC."""


class _Unchanged(Exception):
    """The file has the target key, or one that only its header knows."""


def convert_kept_file(path: Path, data_keys: DataKeys | None, target: DataKey | None) -> None:
    """Convert a file, if it exists and has content. After an error or a crash it has either key.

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
    with contextlib.suppress(*sqlcipher_failures()), closing(_sqlcipher.connect(path, raw_key(key))) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    for suffix in ("-wal", "-shm"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)
    with path.open("rb") as file:
        _rewrite(path, _decrypted_pages(file, key), target)


def _decrypted_pages(file: IO[bytes], key: FileKey) -> Iterator[bytes]:
    """Yield a plain database. No HMAC is checked, so that the damage is kept."""
    start = _sqlcipher.PLAIN_START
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
    copy = path.with_name(path.name + _sqlcipher.CONVERTING_SUFFIX)
    encryptor = None if target is None else Encryptor(target)
    try:
        with open_private(copy, "wb") as file:
            file.writelines(content if encryptor is None else map(encryptor.update, content))
            file.write(b"" if encryptor is None else encryptor.finish())
        _sqlcipher.replace(path, copy)
    finally:
        copy.unlink(missing_ok=True)
