"""Copies the data folder of a stopped node for a restore, and applies its journal to the end.

- The source is only read. Its lock is held meanwhile, so that the node cannot start.
- All journal entries are applied, because some of the last ones may have been acknowledged.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from tallystick_node.consensus.entries import UnreadableEntryError
from tallystick_node.contexts.documents.sql_schema import FILE_NAME as DOCUMENTS_NAME
from tallystick_node.contexts.runtime import DOCUMENTS_NAME as DOCUMENTS_FOLDER
from tallystick_node.encoding.errors import WireError
from tallystick_node.services.applier import apply_journal
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.errors import DataFolderInUseError, StorageError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import IDENTITY_NAME, LOCK_NAME
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.quarantine import check_not_quarantined
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.install import NEXT_NAME, STATE_NAME, finish_interrupted_install

JOURNAL_NAME: Final = "journal"
_PARTS: Final = ("", "-wal")


def cluster_of(source: Path) -> str:
    """Return the cluster id of a node's data folder, or an empty string if the folder does not contain it.

    Raises:
        StorageError: it is not a data folder.
    """
    if not (source / JOURNAL_NAME).is_dir():
        raise StorageError(f"{source} is neither a backup nor the data folder of a node")
    try:
        found: object = json.loads((source / IDENTITY_NAME).read_bytes())
    except (FileNotFoundError, ValueError):
        return ""
    return str(found.get("cluster_id", "")) if isinstance(found, dict) else ""


def copy_data(source: Path, folder: Path, data_keys: DataKeys | None) -> None:
    """Copy state, journal and documents of a stopped node into an empty folder, and apply the journal to the state.

    `folder` then has `state.db` and, if there are documents, `contexts.db`. They keep the source's `data_keys`, for
    which the caller opens `encrypted_databases`.

    Raises:
        DataFolderInUseError: the node is running.
        Quarantined: the folder was closed because its state differed from that of the other nodes.
        StorageError: the folder is damaged or incomplete, or waits for a copy of the state from another node.
    """
    check_not_quarantined(source)
    with _lock_source(source):
        shutil.copytree(source / JOURNAL_NAME, folder / JOURNAL_NAME)
        for name in (STATE_NAME, NEXT_NAME):
            _copy_database(source / name, folder / name)
        _copy_database(source / DOCUMENTS_FOLDER / DOCUMENTS_NAME, folder / DOCUMENTS_NAME)
    if (folder / DOCUMENTS_NAME).exists():
        with closing(SqliteConnection(folder / DOCUMENTS_NAME, busy_timeout_s=0)) as sql:
            sql.rows("PRAGMA wal_checkpoint(TRUNCATE)")  # move the write-ahead log into the file
    with closing(Journal.open(RealFiles(), folder / JOURNAL_NAME, data_keys=data_keys)) as journal:
        finish_interrupted_install(folder, journal)
        with closing(Database.open(folder / STATE_NAME)) as database:
            _apply(source, journal, database)
            database.checkpoint()
    shutil.rmtree(folder / JOURNAL_NAME)


def _copy_database(source: Path, target: Path) -> None:
    for part in _PARTS:
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(f"{source}{part}", f"{target}{part}")


@contextlib.contextmanager
def _lock_source(source: Path) -> Iterator[None]:
    """Hold the lock of a folder, which may be read-only."""
    try:
        lock_fd = os.open(source / LOCK_NAME, os.O_RDONLY)
    except FileNotFoundError:  # a copy without the lock file
        yield
        return
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        message = f"the node of {source} is running: stop it, or make a backup of it with `tallystick backup`"
        raise DataFolderInUseError(message) from None
    finally:
        os.close(lock_fd)


def _apply(source: Path, journal: Journal, database: Database) -> None:
    if not journal.base_index <= database.applied_index <= journal.last_index:
        raise StorageError(
            f"{source}: the state has applied entry {database.applied_index}, but the journal has "
            f"entries {journal.first_index} to {journal.last_index}: use the folder of another node"
        )
    try:
        apply_journal(database, journal, journal.last_index)
    except (UnreadableEntryError, WireError) as error:
        raise StorageError(f"{source}: {error}") from error
