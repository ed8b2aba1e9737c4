"""The disk of a simulated node: a file system in memory, and what a crash leaves of the real SQLite database.

The file system loses unsynced data in a power cut, and can be slow, stuck, full or damaged.

- The end of a process loses no written data. A power cut keeps synced data and a random prefix of the rest; with
  `tears`, sectors of that prefix may be missing.
- Renames and new files are persistent only after `sync_folder`, as on ext4.
"""

from __future__ import annotations

import errno
import random
import struct
from pathlib import Path
from typing import Final

from msgspec import Struct

from tallystick_node.storage.errors import DiskFullError
from tallystick_node.storage.files import AppendFile, FileSystem, RealFiles
from tallystick_node.storage.state.committing import SUFFIX as MARK_SUFFIX
from tallystick_node.storage.state.database import Database

SECTOR_BYTES: Final = 512
JOURNAL_FOLDER: Final = "journal"
"""Name of the journal's folder in a data folder."""
_HOLE_SHARE: Final = 0.3
_PLENTY_BYTES: Final = 1 << 40

_WAL_HEADER: Final = struct.Struct(">IIII8sII")
_FREE_BYTES: Final = 1 << 40
_MARK_LOST: Final = 0.5
"""Probability that a power cut loses the record of the last applied entry, which is never synced."""
_FRAME_HEADER: Final = struct.Struct(">II8sII")


class _File(Struct):
    data: bytearray
    synced_bytes: int = 0
    settled_bytes: int = 0
    """Size that was synced before the last sync."""


class SimFile:
    """Implements `AppendFile` for `SimFiles`."""

    def __init__(self, file: _File, disk: SimFiles) -> None:
        self._file = file
        self._disk = disk

    def write(self, data: bytes) -> None:
        self._disk.allocate(len(data))
        self._file.data += data

    def fdatasync(self) -> None:
        if self._disk.can_sync:
            self._file.settled_bytes = self._file.synced_bytes
            self._file.synced_bytes = len(self._file.data)

    def truncate(self, size_bytes: int) -> None:
        self._disk.release_space(max(0, len(self._file.data) - size_bytes))
        del self._file.data[size_bytes:]
        self._file.synced_bytes = min(self._file.synced_bytes, size_bytes)
        self._file.settled_bytes = min(self._file.settled_bytes, size_bytes)

    def close(self) -> None:
        """Do nothing."""


class SimFiles:
    """Implements `FileSystem` in memory.

    Attributes:
        room_bytes: free space; set it to fill or empty the disk.
        can_sync: False while the power fails, so that data written then is not synced.
        tears: whether a power cut may lose any unsynced sector, even before others.
    """

    def __init__(self, rng: random.Random, *, tears: bool = False) -> None:
        self._rng = rng
        self._files: dict[Path, _File] = {}
        self._synced_names: dict[Path, _File] = {}
        self.room_bytes = _PLENTY_BYTES
        self.can_sync = True
        self.tears = tears
        self._kept: dict[Path, bytes] = {}

    def clear(self) -> None:
        """Replace the disk by an empty one."""
        self._files, self._synced_names = {}, {}
        self.refill()

    def keep(self) -> None:
        """Copy all files, and replace the previous copy."""
        self._kept = {path: bytes(file.data) for path, file in self._files.items()}

    def bring_back(self) -> None:
        """Restore all files from the copy."""
        self._files = {path: _File(bytearray(data), len(data), len(data)) for path, data in self._kept.items()}
        self._synced_names = dict(self._files)

    def crash(self) -> None:
        """Simulate a power cut."""
        self.can_sync = True
        self._files = dict(self._synced_names)
        for file in self._files.values():
            unsynced = len(file.data) - file.synced_bytes
            del file.data[file.synced_bytes + self._rng.randint(0, unsynced) :]
            if self.tears:
                self._tear(file)
            file.synced_bytes = len(file.data)  # data that survived is persistent

    def _tear(self, file: _File) -> None:
        """Zero some unsynced sectors, since a disk writes complete sectors in any order."""
        begins = file.synced_bytes
        while begins < len(file.data):
            ends = min((begins // SECTOR_BYTES + 1) * SECTOR_BYTES, len(file.data))
            if self._rng.random() < _HOLE_SHARE:
                file.data[begins:ends] = bytes(ends - begins)
            begins = ends

    def rot(self) -> str:
        """Flip a bit that was synced before the last sync; return its file and offset, or "" if there is none."""
        settled = [(path, file) for path, file in sorted(self._files.items()) if file.settled_bytes]
        if not settled:
            return ""
        path, file = self._rng.choice(settled)
        place = self._rng.randrange(file.settled_bytes)
        file.data[place] ^= 1 << self._rng.randrange(8)
        return f"{path.name}:{place}"

    def allocate(self, size_bytes: int) -> None:
        """Reduce the free space. Raises `DiskFullError` if it is too small."""
        if size_bytes > self.room_bytes:
            raise DiskFullError(errno.ENOSPC, "no room")
        self.room_bytes -= size_bytes

    def release_space(self, size_bytes: int) -> None:
        """Increase the free space."""
        self.room_bytes += size_bytes

    def refill(self) -> None:
        """Reset the free space."""
        self.room_bytes = _PLENTY_BYTES

    # `FileSystem`.

    def list_names(self, folder: Path) -> list[str]:
        return sorted(path.name for path in self._files if path.parent == folder)

    def make_folder(self, folder: Path) -> None:
        """Do nothing: all folders exist."""

    def open_append(self, path: Path) -> SimFile:
        return SimFile(self._files.setdefault(path, _File(bytearray())), self)

    def read(self, path: Path) -> bytes:
        return bytes(self._file(path).data)

    def read_at(self, path: Path, offset: int, size_bytes: int) -> bytes:
        return bytes(self._file(path).data[offset : offset + size_bytes])

    def replace(self, source: Path, target: Path) -> None:
        self._files[target] = self._file(source)
        del self._files[source]

    def remove(self, path: Path) -> None:
        self.release_space(len(self._file(path).data))
        del self._files[path]

    def sync_folder(self, folder: Path) -> None:
        if self.can_sync:
            others = {path: file for path, file in self._synced_names.items() if path.parent != folder}
            mine = {path: file for path, file in self._files.items() if path.parent == folder}
            self._synced_names = {**others, **mine}

    def size(self, path: Path) -> int:
        return len(self._file(path).data)

    def free_bytes(self, folder: Path) -> int:
        """Return the free space, which all folders share."""
        del folder
        return self.room_bytes

    def _file(self, path: Path) -> _File:
        try:
            return self._files[path]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, "no such file", str(path)) from None


class SimDisk:
    """`FileSystem` of a node: the journal is in memory, and all other files (SQLite's) in a temporary folder.

    `free_bytes` is that of the journal's disk for both.
    """

    def __init__(self, journal: SimFiles) -> None:
        self._journal = journal
        self._scratch = RealFiles()

    def list_names(self, folder: Path) -> list[str]:
        return self._of_folder(folder).list_names(folder)

    def make_folder(self, folder: Path) -> None:
        self._of_folder(folder).make_folder(folder)

    def open_append(self, path: Path) -> AppendFile:
        return self._of(path).open_append(path)

    def read(self, path: Path) -> bytes:
        return self._of(path).read(path)

    def read_at(self, path: Path, offset: int, size_bytes: int) -> bytes:
        return self._of(path).read_at(path, offset, size_bytes)

    def replace(self, source: Path, target: Path) -> None:
        self._of(source).replace(source, target)

    def remove(self, path: Path) -> None:
        self._of(path).remove(path)

    def sync_folder(self, folder: Path) -> None:
        self._of_folder(folder).sync_folder(folder)

    def size(self, path: Path) -> int:
        return self._of(path).size(path)

    def free_bytes(self, folder: Path) -> int:
        return self._journal.free_bytes(folder)

    def _of(self, path: Path) -> FileSystem:
        return self._of_folder(path.parent)

    def _of_folder(self, folder: Path) -> FileSystem:
        return self._journal if folder.name == JOURNAL_FOLDER else self._scratch


class _Wal(Struct, frozen=True):
    """Frames of the write-ahead log since it last restarted."""

    salts: bytes = b""
    frames: int = 0
    frame_bytes: int = 0

    def end_of(self, frames: int) -> int:
        """Return the offset at which this number of frames ends."""
        return _WAL_HEADER.size + frames * self.frame_bytes if self.salts else 0


class SimDatabase(Database):
    """Database that records which of its frames are synced.

    The database is a real one in a temporary folder. SQLite appends commits to the write-ahead log without a sync; a
    checkpoint syncs the log and copies it into the database file. So a killed process leaves both files unchanged. A
    power cut leaves the log with all frames that a checkpoint synced, and a random number of later ones.

    The salts of the log change when it restarts, which distinguishes its frames from older ones.
    """

    synced: _Wal = _Wal()

    def checkpoint(self) -> None:
        """Run a checkpoint, and record the synced frames."""
        super().checkpoint()
        self.synced = _read_wal(_wal_path(self.path))

    def _free_bytes(self) -> int:
        """Return a constant, since the temporary folder is not on the simulated disk."""
        return _FREE_BYTES

    def kill(self, rng: random.Random | None) -> None:
        """End the database as a killed process would or, with `rng`, as a power cut would."""
        wal_path = _wal_path(self.path)
        if not self.path.exists():  # it was found damaged and renamed, and has no replacement yet
            self.close()
            return
        main_file = self.path.read_bytes()
        wal = wal_path.read_bytes() if wal_path.exists() else b""
        found = _read_wal(wal_path)
        self.close()  # runs a checkpoint, which is undone below
        if rng is not None:
            kept = self.synced.frames if self.synced.salts == found.salts else 0
            wal = wal[: found.end_of(rng.randint(min(kept, found.frames), found.frames))]
            if rng.random() < _MARK_LOST:
                self.path.with_name(self.path.name + MARK_SUFFIX).unlink(missing_ok=True)
        self.path.write_bytes(main_file)
        if wal:
            wal_path.write_bytes(wal)
        self.path.with_name(self.path.name + "-shm").unlink(missing_ok=True)


def _wal_path(path: Path) -> Path:
    return path.with_name(path.name + "-wal")


def _read_wal(path: Path) -> _Wal:
    if not path.exists():
        return _Wal()
    data = path.read_bytes()
    if len(data) < _WAL_HEADER.size:
        return _Wal()
    _, _, page_bytes, _, salts, _, _ = _WAL_HEADER.unpack_from(data)
    frame_bytes = _FRAME_HEADER.size + page_bytes
    frames = 0
    while (at := _WAL_HEADER.size + frames * frame_bytes) + frame_bytes <= len(data):
        if _FRAME_HEADER.unpack_from(data, at)[2] != salts:
            break
        frames += 1
    return _Wal(salts, frames, frame_bytes)
