"""Find out whether the holder of a lease is alive, so that the lease of a killed program need not expire.

Each program locks one byte of a file for each lease, at an offset made of the holder's name. The system releases the
lock when the program ends, however it ends. These are locks of the open file, not of the process, so that two clients
in one process see each other's.

A program in another language takes leases without such a lock. So a holder also declares its lock, by writing the
offset into a table in the same file. Only a declared holder counts as dead; the leases of others have to expire.
"""

from __future__ import annotations

import hashlib
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from tallystick._common.system import is_byte_free, lock_byte
from tallystick._connection.folder.files import HOLDERS_NAME, prepare_folder, refused
from tallystick._connection.folder.limits import DECLARED_HOLDERS
from tallystick._connection.folder.lock_file import LockFile

_ENTRY: Final = struct.Struct(">Q")
_BUCKET_BYTES: Final = 8 * _ENTRY.size
_OFFSETS: Final = 1 << 56


class HolderLocks:
    """The lease holders of one client."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file: LockFile | None = None
        self._own: set[int] = set()  # offsets; the system does not report locks of the same open file

    def add(self, holder: str) -> None:
        """Lock the byte of a holder and declare that, before it acquires its lease."""
        offset = _offset(holder)
        self._own.add(offset)
        with suppress(OSError):  # a full disk, or one without such locks: then the holder never counts as dead
            lock_byte(self._open(), offset, is_locked=True)
            self._declare(offset)

    def remove(self, holder: str) -> None:
        """Unlock the byte of a holder that no longer uses its lease."""
        if (offset := _offset(holder)) in self._own:
            self._own.remove(offset)
            with suppress(OSError):
                lock_byte(self._open(), offset, is_locked=False)

    def is_dead(self, holder: str) -> bool:
        """Return whether a holder has declared a lock that no program has. False if the system cannot say."""
        offset = _offset(holder)
        try:
            return self._is_free(offset) and offset in self._bucket(offset)
        except OSError:
            return False

    def close(self) -> None:
        """Release all locks."""
        if self._file is not None:
            self._file.close()

    def _declare(self, offset: int) -> None:
        """Write an offset into an empty entry of its bucket, or else over that of a holder that has gone."""
        entries = self._bucket(offset)
        if offset in entries:
            return
        unused = (place for place, entry in enumerate(entries) if self._is_free(entry))
        place = entries.index(0) if 0 in entries else next(unused, None)
        if place is not None:
            os.pwrite(self._open(), _ENTRY.pack(offset), _start_of_bucket(offset) + place * _ENTRY.size)

    def _bucket(self, offset: int) -> list[int]:
        data = os.pread(self._open(), _BUCKET_BYTES, _start_of_bucket(offset)).ljust(_BUCKET_BYTES, b"\0")
        return [entry % _OFFSETS for (entry,) in _ENTRY.iter_unpack(data)]

    def _is_free(self, offset: int) -> bool:
        return offset not in self._own and is_byte_free(self._open(), offset)

    def _open(self) -> int:
        if self._file is None:
            prepare_folder(self._folder)
            try:
                self._file = LockFile(self._folder / HOLDERS_NAME)
            except OSError as error:
                raise refused(self._folder, f"{self._folder} cannot be used: {error.strerror}") from error
        if not self._file.close.alive:  # Its number may be that of another file by now.
            raise OSError("the file of the holders is closed")
        return self._file.fd


def _offset(holder: str) -> int:
    return int.from_bytes(hashlib.sha256(holder.encode()).digest()[:7])


def _start_of_bucket(offset: int) -> int:
    return offset % (DECLARED_HOLDERS * _ENTRY.size // _BUCKET_BYTES) * _BUCKET_BYTES
