"""Replace the state database of this node by a copy from a peer.

    state.db.incoming-*   while it is received and converted; the next start removes it after a crash
    state.db.next         complete, verified and synced: it will be installed, even after a crash
    state.db              the state database
    state.db.export-*     a copy for a peer or a backup; the next start removes it after a crash
    contexts.db.export-*  the same for the documents
    state.db.damaged      a damaged database that `move_damaged_state` renamed

- Each step is on disk before the next starts, and `finish_install` can be repeated after any of them. So after a crash
  the disk has the old state, or one that the next start replaces by the new one.
- The journal always has the entries that the state lacks. It is reset before the state is replaced, but only if it does
  not have the copy's last entry. If it does, the entries after that stay, because this node may have acknowledged them.
- SQLite needs these files on the real disk; `files` exists for tests.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from tallystick_node.storage.encryption.data_keys import FileKey
from tallystick_node.storage.encryption.database_keys import keys_for
from tallystick_node.storage.encryption.databases import convert_database
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.files import FileSystem, RealFiles
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.export import SnapshotFile
from tallystick_node.storage.state.meta import load_meta
from tallystick_node.storage.state.sql_schema import migrate_copy, open_read_only
from tallystick_node.storage.state.verify import verify

STATE_NAME: Final = "state.db"
NEXT_NAME: Final = "state.db.next"
DAMAGED_NAME: Final = "state.db.damaged"
INCOMING_PREFIX: Final = "state.db.incoming-"
EXPORT_PREFIX: Final = "state.db.export-"
DOCUMENTS_EXPORT_PREFIX: Final = "contexts.db.export-"
"""The next start removes files with these prefixes."""

_BESIDE: Final = ("-wal", "-shm")
"""Suffixes of SQLite's own files. The WAL of another database would destroy the one that it is next to."""


def stage(
    folder: Path,
    incoming: Path,
    *,
    key: FileKey | None = None,
    check: Callable[[SqliteConnection], None] = lambda _copy: None,
    files: FileSystem | None = None,
) -> SnapshotFile:
    """Verify a received copy and make it the next state. Slow for a large copy, so call it on a thread.

    `incoming` must be in `folder`. A copy staged earlier and not installed is replaced. `key` is the sender's key of
    the copy. It is stored nowhere: the copy gets a new key of this folder, or becomes plain if the folder is.
    `check` gets the verified copy, and refuses it by raising an error.

    Raises:
        DatabaseDamagedError, WrongKeyError: the copy is damaged, or has another key. It stays where it is.
        UnknownFormatError: a newer version wrote it.
        DiskFullError, OSError: the disk refuses an operation. The copy stays where it is.
    """
    files = files or RealFiles()
    data_keys = keys_for(incoming)
    convert_database(incoming, key, None if data_keys is None else data_keys.newest.file_key("database"))
    migrate_copy(incoming)
    with closing(open_read_only(incoming)) as sql:
        verify(sql)
        check(sql)
        meta = load_meta(sql)
    with closing(files.open_append(incoming)) as file:
        file.fdatasync()
    files.replace(incoming, folder / NEXT_NAME)
    files.sync_folder(folder)
    return SnapshotFile(meta.applied_index, meta.applied_term, files.size(folder / NEXT_NAME))


def staged(folder: Path, *, files: FileSystem | None = None) -> SnapshotFile | None:
    """Return the copy that is ready to be installed, or None.

    Raises:
        DatabaseDamagedError, UnknownFormatError: it cannot be read.
    """
    files = files or RealFiles()
    if NEXT_NAME not in files.list_names(folder):
        return None
    with closing(open_read_only(folder / NEXT_NAME)) as sql:
        meta = load_meta(sql)
    return SnapshotFile(meta.applied_index, meta.applied_term, files.size(folder / NEXT_NAME))


def finish_install(folder: Path, journal: Journal, *, files: FileSystem | None = None) -> bool:
    """Install the staged copy, and return whether there was one to install.

    No connection to the state may be open (see `Database.adopt`), and no flush of the journal may be running. A copy
    that is older than the start of the journal is useless and removed.

    Raises:
        DatabaseDamagedError, UnknownFormatError: the copy cannot be read, or belongs to another history.
        DiskFullError, JournalBroken, OSError: the disk refuses an operation. Call it again, or restart.
    """
    files = files or RealFiles()
    copy = staged(folder, files=files)
    if copy is None:
        return False
    if copy.index < journal.base_index:
        files.remove(folder / NEXT_NAME)
        files.sync_folder(folder)
        return False
    if copy.index == journal.base_index and copy.term != journal.base_term:
        raise DatabaseDamagedError(folder / NEXT_NAME, f"entry {copy.index} has another term in this node's journal")
    _flush(journal)  # a crash would lose entries that are only in memory
    if not _holds(journal, copy):
        _restart(journal, copy)
    for suffix in _BESIDE:
        _remove(files, folder / (STATE_NAME + suffix))
    files.sync_folder(folder)
    files.replace(folder / NEXT_NAME, folder / STATE_NAME)
    files.sync_folder(folder)
    return True


def discard(folder: Path, *, files: FileSystem | None = None) -> None:
    """Remove the staged copy, because the state has caught up without it."""
    files = files or RealFiles()
    _remove(files, folder / NEXT_NAME)
    files.sync_folder(folder)


def finish_interrupted_install(folder: Path, journal: Journal, *, files: FileSystem | None = None) -> bool:
    """Remove files left by a crash, and install a staged copy. Called at every start, before the state is opened."""
    files = files or RealFiles()
    names = files.list_names(folder)
    for name in names:
        if name.startswith((INCOMING_PREFIX, EXPORT_PREFIX, DOCUMENTS_EXPORT_PREFIX)):
            files.remove(folder / name)
    if STATE_NAME not in names:
        for suffix in _BESIDE:
            _remove(files, folder / (STATE_NAME + suffix))
    return finish_install(folder, journal, files=files)


def move_damaged_state(folder: Path, *, files: FileSystem | None = None) -> Path:
    """Rename a damaged state database, so that the next start creates an empty one. Return its new path.

    Requires an intact journal and a peer that can send a copy, because the journal no longer has all applied entries.
    An older damaged database is replaced. No connection to the state may be open.
    """
    files = files or RealFiles()
    damaged = folder / DAMAGED_NAME
    for suffix in _BESIDE:
        _remove(files, folder / (DAMAGED_NAME + suffix))
    files.replace(folder / STATE_NAME, damaged)
    files.sync_folder(folder)
    with contextlib.suppress(FileNotFoundError):
        files.replace(folder / (STATE_NAME + "-wal"), folder / (DAMAGED_NAME + "-wal"))
    _remove(files, folder / (STATE_NAME + "-shm"))
    files.sync_folder(folder)
    return damaged


def _holds(journal: Journal, copy: SnapshotFile) -> bool:
    return copy.index <= journal.last_index and journal.term_at(copy.index) == copy.term


def _restart(journal: Journal, copy: SnapshotFile) -> None:
    if journal.hard_state.term < copy.term:
        journal.set_hard_state(copy.term, None)  # no entry may have a higher term than the node
    journal.restart_at(copy.index, copy.term)
    _flush(journal)


def _flush(journal: Journal) -> None:
    while (flush := journal.take_flush()) is not None:
        journal.write_flush(flush)
        journal.finish_flush(flush)


def _remove(files: FileSystem, path: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        files.remove(path)
