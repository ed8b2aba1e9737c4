"""Find out whether the holder of a lease is alive, so that the lease of a killed program need not expire.

Each program locks one byte of a file for each lease, at an offset made of the holder's name. The system releases the
lock when the program ends, however it ends. These are locks of the open file, not of the process, so that two clients
in one process see each other's.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path

from tallystick._folder.files import HOLDERS_NAME, prepare_folder, refused
from tallystick._folder.lock_file import LockFile
from tallystick._os.system import is_byte_free, lock_byte


class HolderLocks:
    """The lease holders of one client."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file: LockFile | None = None
        self._own: set[str] = set()  # the system does not report locks of the same open file

    def add(self, holder: str) -> None:
        """Lock the byte of a holder, before it acquires its lease."""
        self._own.add(holder)
        self._lock(holder, is_locked=True)

    def remove(self, holder: str) -> None:
        """Unlock the byte of a holder that no longer uses its lease."""
        if holder in self._own:
            self._own.remove(holder)
            self._lock(holder, is_locked=False)

    def is_dead(self, holder: str) -> bool:
        """Return whether no program has locked the byte of this holder. False if the system cannot say."""
        try:
            return holder not in self._own and is_byte_free(self._open(), _offset(holder))
        except OSError:
            return False

    def close(self) -> None:
        """Release all locks."""
        if self._file is not None:
            self._file.close()

    def _lock(self, holder: str, *, is_locked: bool) -> None:
        with suppress(OSError):  # a disk without such locks: `is_dead` cannot say either
            lock_byte(self._open(), _offset(holder), is_locked=is_locked)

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
