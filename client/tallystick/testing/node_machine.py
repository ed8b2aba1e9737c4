"""The clock and the disk of one node process. `tallystick_node.cli.fault_host` is the node's side.

`VARIABLE` names a folder with two files:

    faults.json   written here: `clock_offset_s`, and `journal_max_bytes` or null
    synced        written by the node: inode and synced size of the journal file that it writes, 8 bytes each
"""

from __future__ import annotations

import contextlib
import json
import os
import struct
from pathlib import Path
from typing import Final

VARIABLE: Final = "TALLYSTICK_TEST_MACHINE"
FAULTS_NAME: Final = "faults.json"
SYNCED_NAME: Final = "synced"
SYNCED: Final = struct.Struct(">QQ")

# https://sqlite.org/walformat.html
_WAL_HEADER: Final = struct.Struct(">8xI4x8s8x")
"""Page size and salts."""
_WAL_INDEX: Final = struct.Struct("=32x8s56xI28xI")
"""Salts, `nBackfill` and `nBackfillAttempted`."""
_FRAME_HEADER_BYTES: Final = 24
_YEAR_9999_S: Final = 253_370_764_800


def check_clock(now_s: float, offset_s: float) -> None:
    """Raise `ValueError` if the offset moves a clock, in seconds since 1970, out of the years 1970 to 9998."""
    if not -now_s <= offset_s < _YEAR_9999_S - now_s:
        raise ValueError(f"the clock must be in the years 1970 to 9998, but offset_s is {offset_s}")


class NodeMachine:
    """Faults of one node's clock and disk. They apply at once, and to later runs of the node."""

    def __init__(self, folder: Path, data_folder: Path) -> None:
        self._folder = folder
        self._data_folder = data_folder
        self._clock_offset_s = 0.0
        self._journal_max_bytes: int | None = None

    def prepare(self) -> dict[str, str]:
        """Prepare a start of the node, and return its environment variables. All existing data counts as synced."""
        self._write_faults()  # an earlier cluster in this folder may have left others
        (self._folder / SYNCED_NAME).unlink(missing_ok=True)
        return {VARIABLE: str(self._folder)}

    def set_clock(self, offset_s: float) -> None:
        """Set the offset of the wall clock."""
        self._clock_offset_s = float(offset_s)
        self._write_faults()

    def set_room(self, room_bytes: int | None) -> None:
        """Let the journal grow by this much from now on; None ends the limit."""
        used_bytes = sum(found.st_size for found in self._journal_files().values())
        self._journal_max_bytes = None if room_bytes is None else used_bytes + room_bytes
        self._write_faults()

    def lose_unsynced(self) -> None:
        """Remove unsynced data from the journal and the state database. The node must have exited."""
        with contextlib.suppress(FileNotFoundError, struct.error):  # it has not written to the journal yet
            inode, synced_bytes = SYNCED.unpack((self._folder / SYNCED_NAME).read_bytes())
            for path, found in self._journal_files().items():
                if found.st_ino == inode:
                    _shorten(path, synced_bytes)
        with contextlib.suppress(FileNotFoundError, struct.error):  # the database is not open, or its WAL is empty
            _cut_wal(self._data_folder / "state.db-wal", self._data_folder / "state.db-shm")
        for name in ("state.db-shm", "state.db-applied"):  # never synced
            (self._data_folder / name).unlink(missing_ok=True)

    def _journal_files(self) -> dict[Path, os.stat_result]:
        files = {}
        for path in self._data_folder.glob("journal/*"):
            with contextlib.suppress(FileNotFoundError):  # a running node removes and renames files
                files[path] = path.stat()
        return files

    def _write_faults(self) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        unfinished = self._folder / f"{FAULTS_NAME}.new"
        faults = {"clock_offset_s": self._clock_offset_s, "journal_max_bytes": self._journal_max_bytes}
        unfinished.write_text(json.dumps(faults))
        unfinished.replace(self._folder / FAULTS_NAME)


def _cut_wal(wal: Path, index: Path) -> None:
    """Remove the commits after the last checkpoint that has begun.

    A checkpoint notes its last frame in the index, syncs the WAL, and then changes the database. So the frames up to
    that one must stay even if it did not finish.
    """
    with wal.open("rb") as file:
        page_bytes, salts = _WAL_HEADER.unpack(file.read(_WAL_HEADER.size))
    index_salts, moved, attempted = _WAL_INDEX.unpack_from(index.read_bytes())
    if index_salts == salts:  # else SQLite was restarting the WAL or rebuilding the index
        _shorten(wal, _WAL_HEADER.size + max(moved, attempted) * (_FRAME_HEADER_BYTES + page_bytes))


def _shorten(path: Path, size_bytes: int) -> None:
    os.truncate(path, min(size_bytes, path.stat().st_size))
