"""A real machine whose clock and disk the test kit changes. Only imported if `TALLYSTICK_TEST_MACHINE` is set.

`tallystick.testing.node_machine` is the kit's side, and describes the files in the folder that the variable names. They
are read at each use, so that a fault applies at once.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import struct
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from tallystick_node.config.values import ConfigError
from tallystick_node.config.variable_checks import TEST_MACHINE
from tallystick_node.runtime.real_host import RealHost
from tallystick_node.storage.errors import DiskFullError
from tallystick_node.storage.files import AppendFile, RealFile, RealFiles

log = logging.getLogger(__name__)

_SYNCED: Final = struct.Struct(">QQ")


class _Faults(NamedTuple):
    clock_offset_s: float = 0.0
    journal_max_bytes: int | None = None


class FaultHost(RealHost):
    """`RealHost` with the faults that are named in `folder`. Raises `ConfigError` if the kit did not prepare that."""

    def __init__(self, folder: Path, data_folder: Path, key_settings: Iterable[str | None] = ()) -> None:
        super().__init__(key_settings)
        self._path = folder / "faults.json"
        self._known = _Faults()
        self.files = _Files(data_folder / "journal", folder / "synced", lambda: self._faults().journal_max_bytes)
        try:
            self._read()
        except (OSError, ValueError, TypeError) as error:
            problem = f"is only for the test kit, and {self._path} is not a file of it; remove the variable"
            raise ConfigError(TEST_MACHINE, problem) from error
        log.info(
            "a test can change the clock and the disk of this node",
            extra={"event": "test_machine", "folder": str(folder)},
        )

    def unix_ms(self) -> int:
        return super().unix_ms() + round(self._faults().clock_offset_s * 1000)

    def _faults(self) -> _Faults:
        with contextlib.suppress(OSError):  # tests also remove folders, and use up file descriptors
            self._read()
        return self._known

    def _read(self) -> None:
        faults = _Faults(**json.loads(self._path.read_bytes()))
        if faults != self._known:
            self._known = faults
            log.warning(
                "a test changed the clock or the disk of this node",
                extra={
                    "event": "test_machine_changed",
                    "clock_offset_s": faults.clock_offset_s,
                    "journal_max_bytes": faults.journal_max_bytes,
                },
            )


class _Files(RealFiles):
    """Real files. Those of the journal have a limit, and their synced size is recorded."""

    def __init__(self, journal: Path, record: Path, max_bytes: Callable[[], int | None]) -> None:
        self._journal = journal
        self._record = record
        self._max_bytes = max_bytes

    def open_append(self, path: Path) -> AppendFile:
        if path.parent != self._journal:
            return super().open_append(path)
        return _JournalFile(path, self._record, self._room_bytes)

    def free_bytes(self, folder: Path) -> int:
        free_bytes, room_bytes = super().free_bytes(folder), self._room_bytes()
        return free_bytes if room_bytes is None else min(free_bytes, room_bytes)

    def _room_bytes(self) -> int | None:
        room_bytes = self._max_bytes()
        if room_bytes is None:
            return None
        for path in self._journal.glob("*"):
            with contextlib.suppress(FileNotFoundError):  # another thread removes and renames segments
                room_bytes -= path.stat().st_size
        return max(0, room_bytes)


class _JournalFile(RealFile):
    """A segment. The journal syncs each one before it writes to the next, so one record is enough."""

    def __init__(self, path: Path, record: Path, room_bytes: Callable[[], int | None]) -> None:
        super().__init__(path)
        self._room_bytes = room_bytes
        found = os.fstat(self._fd)
        self._inode, self._synced_bytes = found.st_ino, found.st_size
        self._record_fd = os.open(record, os.O_WRONLY | os.O_CREAT, 0o600)
        self._note_synced(found.st_size)  # a new file may have the inode of a removed one

    def write(self, data: bytes) -> None:
        room_bytes = self._room_bytes()
        if room_bytes is not None and len(data) > room_bytes:
            raise DiskFullError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._note_synced(self._synced_bytes)  # the record may be that of a segment whose creation failed
        super().write(data)

    def fdatasync(self) -> None:
        size_bytes = os.fstat(self._fd).st_size
        super().fdatasync()
        self._note_synced(size_bytes)

    def truncate(self, size_bytes: int) -> None:
        super().truncate(size_bytes)
        self._synced_bytes = min(self._synced_bytes, size_bytes)

    def close(self) -> None:
        os.close(self._record_fd)
        super().close()

    def _note_synced(self, size_bytes: int) -> None:
        self._synced_bytes = size_bytes
        os.pwrite(self._record_fd, _SYNCED.pack(self._inode, size_bytes), 0)
