"""A file whose locks end with this program, and are not kept by its forks."""

from __future__ import annotations

import fcntl
import os
import weakref
from pathlib import Path
from typing import Final

from tallystick._connection.folder.files import CLIENTS_NAME, is_at


class LockFile:
    """An open file that is locked with `flock`. It is closed when it is no longer referenced."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.fd: Final = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self.close: Final = weakref.finalize(self, os.close, self.fd)
        """Release the lock. Further calls do nothing."""
        _opened.add(self)

    def try_lock(self, kind: int) -> bool:
        """Take a lock (`fcntl.LOCK_SH` or `LOCK_EX`) if no other process prevents it, and return whether it did."""
        try:
            fcntl.flock(self.fd, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    @property
    def is_at_its_path(self) -> bool:
        """Whether the file was neither moved nor deleted."""
        return is_at(self._path, self.fd)


def has_clients(folder: Path) -> bool:
    """Return whether programs use a store. False if its node is ending, which has the lock of clients alone."""
    lock = LockFile(folder / CLIENTS_NAME)
    try:
        # The node may take the lock between two of these steps, so the shared one is tried last.
        return not lock.try_lock(fcntl.LOCK_EX) and lock.try_lock(fcntl.LOCK_SH)
    finally:
        lock.close()


_opened: Final[weakref.WeakSet[LockFile]] = weakref.WeakSet()


def _close_in_fork() -> None:
    """Close the files of the parent process, which keeps its locks. Unlocking here would end them."""
    for file in list(_opened):
        file.close()


os.register_at_fork(after_in_child=_close_in_fork)
