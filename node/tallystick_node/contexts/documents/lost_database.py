"""Distinguishes a lost `contexts.db` from one that was never needed. SQLite would create a new one in both cases.

The empty file `contexts.created` records that there was a database. It is outside the folder `contexts`, so that it
outlasts the loss of that folder.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from tallystick_node.contexts.documents.sql_schema import FILE_NAME
from tallystick_node.storage.errors import DatabaseDamagedError

BESIDE_NAME: Final = "contexts.opening"
"""Written by each opening of the database. It is the only such record in folders of 0.4.0 and older."""


def mark_created(folder: Path) -> None:
    """Record that the folder of contexts has a database, if it does. After a disk error, the next start does so."""
    with contextlib.suppress(OSError):
        if _has_database(folder):
            _mark_of(folder).touch(0o600, exist_ok=False)


def check_not_lost(folder: Path) -> None:
    """Check that the folder of contexts still has its database, if it ever had one.

    Raises:
        DatabaseDamagedError: the database is missing or empty.
    """
    mark = _mark_of(folder)
    if not _has_database(folder) and (mark.exists() or (folder / BESIDE_NAME).exists()):
        raise DatabaseDamagedError(
            folder / FILE_NAME,
            "it is missing or empty, and with it the shared contexts. Put the file back, or restore a backup. To "
            f"continue with empty contexts, delete {mark} and {folder}",
        )


def _mark_of(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.created")


def _has_database(folder: Path) -> bool:
    try:
        return (folder / FILE_NAME).stat().st_size > 0
    except FileNotFoundError:
        return False
