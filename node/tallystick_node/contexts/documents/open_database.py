"""Opens `contexts.db`, detects old copies of it, and replaces a damaged one.

    contexts.db        name of the update logs, and a token
    contexts.opening   the same token

- Each opening writes a new token to both files. If they differ, the database is an old copy or a new one and would use
  numbers again, so its update logs get a new name. A copy of the whole folder is not detected.
- A crash between the two writes costs only a new name.
- Damage that SQLite finds while it runs is marked with a file, since the next opening may not notice it.
- A damaged database is renamed, never deleted; only the newest one is kept. Other nodes have the documents.
- The new database that follows starts its numbers at a high random value, so that a number without the name of its log
  does not match another edit.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tallystick._common.private_files import open_private
from tallystick._common.system import sync_file, sync_folder
from tallystick_node.contexts.documents.database import DocumentDatabase, RowDamagedError
from tallystick_node.contexts.documents.digest_ranges import DigestRanges
from tallystick_node.contexts.documents.lost_database import BESIDE_NAME, mark_created
from tallystick_node.contexts.documents.sql_schema import FILE_NAME
from tallystick_node.storage.disk_failures import diagnose
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, DiskFullError

_NAME_BYTES: Final = 8


def assign_log_name(rows: DocumentDatabase, folder: Path, random_bytes: Callable[[int], bytes]) -> bytes:
    """Return the name of the update logs while this database is open. If the disk is full, the name is not stored."""
    path = folder / BESIDE_NAME
    beside = b""
    with contextlib.suppress(OSError):
        beside = path.read_bytes()
    stored = None
    with contextlib.suppress(RowDamagedError):
        stored = rows.log_name()
    is_last = stored is not None and stored[1] == beside
    name = stored[0] if stored is not None and is_last else random_bytes(_NAME_BYTES)
    opening = random_bytes(_NAME_BYTES)
    try:
        rows.put_log_name(name, opening)
        rows.commit()
    except DiskFullError:
        rows.roll_back()
        return name
    with contextlib.suppress(OSError):
        _write(path, opening)
    return name


def _write(path: Path, data: bytes) -> None:
    unfinished = path.with_name(path.name + ".new")
    with open_private(unfinished, "wb") as file:
        file.write(data)
        file.flush()
        sync_file(file.fileno())
    unfinished.replace(path)


_MARK: Final = FILE_NAME + ".is-damaged"
_DAMAGED_NAME: Final = FILE_NAME + ".damaged"
_FLOOR: Final = 2**24
_FLOOR_BYTES: Final = 3
"""Numbers start between 2**24 and 2**25, of 2**32 that a document can use."""
_PARTS: Final = ("", "-wal", "-shm")


def open_rows(folder: Path, random_bytes: Callable[[int], bytes]) -> tuple[DocumentDatabase, DigestRanges, bytes]:
    """Open the database; return it with the digests of its documents and the name of its update logs.

    Raises:
        DatabaseDamagedError, UnknownFormatError, DiskFullError, DiskFailedError: as `DocumentStore`.
    """
    try:
        return _open_rows(folder, random_bytes)
    except (DatabaseDamagedError, DiskFailedError) as error:
        raise diagnose(error) from error


def _open_rows(folder: Path, random_bytes: Callable[[int], bytes]) -> tuple[DocumentDatabase, DigestRanges, bytes]:
    path = folder / FILE_NAME
    if (folder / _MARK).exists():
        raise DatabaseDamagedError(path, "it was found damaged when it was last used")
    rows = DocumentDatabase(folder)
    opened = False
    try:
        digests = DigestRanges(rows.each_digest())
        if (folder / _DAMAGED_NAME).exists() and not rows.floor():
            rows.raise_floor(_FLOOR + int.from_bytes(random_bytes(_FLOOR_BYTES), "big"))
            rows.commit()
        name = assign_log_name(rows, folder, random_bytes)
        mark_created(folder)
        opened = True
    finally:
        if not opened:
            rows.close()
    return rows, digests, name


def mark(folder: Path) -> None:
    """Mark the database as damaged, for the next opening."""
    with contextlib.suppress(OSError):
        (folder / _MARK).touch()


def move_damaged_database(folder: Path) -> Path:
    """Rename the database and its journal files, so that the next opening creates an empty one; return the new path."""
    for part in _PARTS:
        (folder / (_DAMAGED_NAME + part)).unlink(missing_ok=True)
        with contextlib.suppress(FileNotFoundError):
            (folder / (FILE_NAME + part)).rename(folder / (_DAMAGED_NAME + part))
    (folder / _DAMAGED_NAME).touch()
    (folder / _MARK).unlink(missing_ok=True)
    sync_folder(folder)
    return folder / _DAMAGED_NAME
