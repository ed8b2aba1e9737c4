"""The files of the audit log.

    audit-00000012.jsonl   lines
    .audit.lock            locked with flock while a node uses the folder; hidden, so that `mv audit/*` leaves it
    audit-head.json        in the data folder: the last line that was synced, for a start without the newest file

All methods raise `OSError`.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from tallystick._common.system import lock_file, sync_data, sync_folder
from tallystick_node.access.audit.lines import Head
from tallystick_node.storage.errors import DataFolderInUseError
from tallystick_node.storage.files import RealFiles

FOLDER_NAME: Final = "audit"
LOCK_NAME: Final = ".audit.lock"
HEAD_NAME: Final = "audit-head.json"

_FILE_NAME: Final = re.compile(r"audit-(?!0{8})([0-9]{8})\.jsonl")
_HASH: Final = re.compile("[0-9a-f]{64}")
_HEAD_BYTES: Final = 256
_PRIVATE: Final = 0o600


def file_name(number: int) -> str:
    """Return the name of a file of lines. Numbers start at 1."""
    return f"audit-{number:08}.jsonl"


def numbered_files(folder: Path) -> dict[int, Path]:
    """Return the files of lines by their numbers, oldest first."""
    return {int(found[1]): path for path in sorted(folder.iterdir()) if (found := _FILE_NAME.fullmatch(path.name))}


class Position(NamedTuple):
    """The end of a chain.

    Attributes:
        file: number of the file with the last line; 0 before the first one.
        deleted: as in `Header`.
    """

    head: Head = Head()
    file: int = 0
    deleted: int = 0


def load_position(path: Path) -> Position:
    """Return a saved position; the start of a chain if the file is missing or damaged."""
    with contextlib.suppress(FileNotFoundError, ValueError, KeyError, TypeError):
        saved = json.loads(path.read_bytes())
        n, h, file, deleted = (saved[name] for name in ("n", "h", "file", "deleted"))
        if _HASH.fullmatch(h) and all(type(number) is int and number >= 0 for number in (n, file, deleted)):
            return Position(Head(n, h), file, deleted)
    return Position()


def save_position(path: Path, position: Position) -> None:
    """Overwrite the file in place, which needs no free space. It is not synced: the lines are."""
    text = json.dumps({**position.head._asdict(), "file": position.file, "deleted": position.deleted})
    fd = os.open(path, os.O_WRONLY | os.O_CREAT, _PRIVATE)
    try:
        os.pwrite(fd, text.ljust(_HEAD_BYTES - 1).encode() + b"\n", 0)
    finally:
        os.close(fd)


class FolderLock:
    """Keeps other nodes out of a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._fd: int | None = None

    def take(self) -> None:
        """Create the folder and lock it, unless that was done and nobody has moved it since.

        Raises:
            DataFolderInUseError: another node has locked it.
        """
        path = self._folder / LOCK_NAME
        with contextlib.suppress(FileNotFoundError):
            if self._fd is not None and os.path.samestat(os.fstat(self._fd), path.stat()):
                return
        self.release()
        RealFiles().make_folder(self._folder)
        with contextlib.ExitStack() as undo:
            fd = os.open(path, os.O_RDWR | os.O_CREAT, _PRIVATE)
            undo.callback(os.close, fd)
            try:
                lock_file(fd)
            except BlockingIOError:
                raise DataFolderInUseError(
                    f"another node writes its audit log to {self._folder}: give each node an audit_folder of its own"
                ) from None
            undo.pop_all()
        self._fd = fd

    def release(self) -> None:
        """Unlock the folder. Further calls do nothing."""
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)


class LineFile:
    """The file that lines are added to. After a failure, the next call opens it again and repairs its end."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self._stat = path.stat()
        self.size_bytes = self._stat.st_size
        self._fd: int | None = None
        self._unsynced = bytearray()
        self._has_leftover = False
        self._has_failed_sync = False

    @classmethod
    def create(cls, path: Path, first_line: bytes) -> LineFile:
        """Create a file with a line, and sync it. After a failure there is no file."""
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _PRIVATE))
        with contextlib.ExitStack() as undo:
            undo.callback(path.unlink)
            file = cls(path)
            undo.callback(file.close)
            file.append(first_line)
            file.sync()
            sync_folder(path.parent)
            undo.pop_all()
        return file

    @property
    def is_synced(self) -> bool:
        """Whether all that was appended is on the disk."""
        return not self._unsynced

    def is_in_place(self) -> bool:
        """Return False if another program has moved, deleted, replaced, shortened or extended the file."""
        try:
            now = self.path.stat()
        except FileNotFoundError:
            return False
        has_size = now.st_size == self.size_bytes or (self._has_leftover and now.st_size > self.size_bytes)
        return has_size and os.path.samestat(now, self._stat)

    def append(self, lines: bytes) -> None:
        """Add all of the lines, or none."""
        fd = self._open()
        try:
            _write_at(fd, lines, self.size_bytes)
        except OSError:
            self._has_leftover = True
            with contextlib.suppress(OSError):
                self._remove_leftover(fd)
            self.close()
            raise
        self.size_bytes += len(lines)
        self._unsynced += lines

    def sync(self) -> None:
        """Return once all lines are on the disk."""
        fd = self._open()
        try:
            if self._has_failed_sync:  # the kernel may have marked pages as clean that never reached the disk
                _write_at(fd, bytes(self._unsynced), self.size_bytes - len(self._unsynced))
            sync_data(fd)
        except OSError:
            self._has_failed_sync = True
            self.close()
            raise
        self._has_failed_sync = False
        self._unsynced.clear()

    def leave(self) -> None:
        """Close a file that is not in place, and sync it wherever it is now."""
        if self._fd is not None:
            with contextlib.suppress(OSError):
                sync_data(self._fd)
        self.close()

    def close(self) -> None:
        """Close the file without a sync."""
        fd, self._fd = self._fd, None
        if fd is not None:
            with contextlib.suppress(OSError):  # NFS repeats the error of a write
                os.close(fd)

    def _open(self) -> int:
        if self._fd is None:
            self._fd = os.open(self.path, os.O_WRONLY)
        if self._has_leftover:
            self._remove_leftover(self._fd)
        return self._fd

    def _remove_leftover(self, fd: int) -> None:
        os.ftruncate(fd, self.size_bytes)
        self._has_leftover = False


def _write_at(fd: int, data: bytes, offset: int) -> None:
    left = memoryview(data)
    while left:
        written = os.pwrite(fd, left, offset)
        left, offset = left[written:], offset + written
