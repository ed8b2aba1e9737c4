"""Interface to the disk, which simulations replace.

- A lack of space (ENOSPC, EDQUOT) raises `DiskFullError`; any other failure raises the original OSError.
- Data is on disk after `fdatasync`; a created, renamed or removed name is on disk after `sync_folder`.
"""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path
from typing import Final, Protocol

from tallystick._common.system import sync_data, sync_folder
from tallystick_node.host.system import drop_cached
from tallystick_node.storage.errors import DiskFullError

_NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})


class AppendFile(Protocol):
    """A file open for appending."""

    def write(self, data: bytes) -> None:
        """Append all of `data`; after an error, any part of it may have been appended."""

    def fdatasync(self) -> None:
        """Return once all written data is on disk."""

    def truncate(self, size_bytes: int) -> None:
        """Shorten the file to `size_bytes`."""

    def close(self) -> None:
        """Close the file without syncing it."""


class FileSystem(Protocol):
    """Disk operations of the storage. All raise OSError, or `DiskFullError` if there is no free space."""

    def list_names(self, folder: Path) -> list[str]:
        """Return the names in a folder, sorted."""

    def make_folder(self, folder: Path) -> None:
        """Create the folder and its missing parents, and sync them."""

    def open_append(self, path: Path) -> AppendFile:
        """Open a file for appending, and create it if it is missing."""

    def read(self, path: Path) -> bytes:
        """Return the content of the file, read from the disk and not from the page cache where possible."""

    def read_at(self, path: Path, offset: int, size_bytes: int) -> bytes:
        """Return a part of the file, which is shorter if the file ends before."""

    def replace(self, source: Path, target: Path) -> None:
        """Rename a file atomically, replacing an existing `target`."""

    def remove(self, path: Path) -> None:
        """Remove a file."""

    def sync_folder(self, folder: Path) -> None:
        """Return once the names in the folder are on disk."""

    def size(self, path: Path) -> int:
        """Return the size of the file in bytes."""

    def free_bytes(self, folder: Path) -> int:
        """Return the free space of the folder's disk that this process may use, in bytes."""


def write_whole(files: FileSystem, path: Path, data: bytes) -> None:
    """Replace a small file atomically: after a crash it has the old content or the new one.

    Raises:
        DiskFullError, OSError: the write failed; the old content is still there.
    """
    unfinished = path.with_name(path.name + ".new")
    with contextlib.closing(files.open_append(unfinished)) as file:
        file.truncate(0)
        file.write(data)
        file.fdatasync()
    files.replace(unfinished, path)
    files.sync_folder(path.parent)


class _DiskFullErrors:
    """Context in which an error for lack of space becomes `DiskFullError`. It's cheap, since each sync enters it."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, OSError) and error.errno in _NO_SPACE:
            raise DiskFullError(error.errno, error.strerror, error.filename) from error


_DISK_FULL_ERRORS: Final = _DiskFullErrors()


class RealFile:
    """`AppendFile` of the operating system."""

    def __init__(self, path: Path) -> None:
        with _DISK_FULL_ERRORS:
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)

    def write(self, data: bytes) -> None:
        left = memoryview(data)
        with _DISK_FULL_ERRORS:
            while left:
                left = left[os.write(self._fd, left) :]

    def fdatasync(self) -> None:
        with _DISK_FULL_ERRORS:
            sync_data(self._fd)

    def truncate(self, size_bytes: int) -> None:
        with _DISK_FULL_ERRORS:
            os.ftruncate(self._fd, size_bytes)

    def close(self) -> None:
        os.close(self._fd)


class RealFiles:
    """`FileSystem` of the operating system."""

    def list_names(self, folder: Path) -> list[str]:
        return sorted(os.listdir(folder))  # noqa: PTH208  names, not paths

    def make_folder(self, folder: Path) -> None:
        if folder.is_dir():
            return
        self.make_folder(folder.parent)
        with _DISK_FULL_ERRORS:
            folder.mkdir(mode=0o700, exist_ok=True)
        self.sync_folder(folder.parent)

    def open_append(self, path: Path) -> AppendFile:
        return RealFile(path)

    def read(self, path: Path) -> bytes:
        fd = os.open(path, os.O_RDONLY)
        with os.fdopen(fd, "rb") as file:
            # After a failed sync the kernel may mark cached pages as clean that never reached the disk.
            drop_cached(fd)
            return file.read()

    def read_at(self, path: Path, offset: int, size_bytes: int) -> bytes:
        fd = os.open(path, os.O_RDONLY)
        try:
            data = os.pread(fd, size_bytes, offset)
            while len(data) < size_bytes and (more := os.pread(fd, size_bytes - len(data), offset + len(data))):
                data += more
            return data
        finally:
            os.close(fd)

    def replace(self, source: Path, target: Path) -> None:
        with _DISK_FULL_ERRORS:
            source.replace(target)

    def remove(self, path: Path) -> None:
        path.unlink()

    def sync_folder(self, folder: Path) -> None:
        with _DISK_FULL_ERRORS:
            sync_folder(folder)

    def size(self, path: Path) -> int:
        return path.stat().st_size

    def free_bytes(self, folder: Path) -> int:
        space = os.statvfs(folder)
        return space.f_bavail * space.f_frsize
