"""Tables of `contexts.db`.

- `PRAGMA user_version` is the format. A newer one is refused; every change of the tables increases it. Format 2
  adds `seals` and `late_edits`. A database gets it when they are first written, which is after all nodes are upgraded.
- Each commit is synced to disk.
- Each row has a checksum of its other columns. A mismatch affects one document; an error of SQLite affects all of them.
- `life` identifies a stored document in one epoch. A document that is deleted and stored again gets a new one.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tallystick_node.storage.disk_failures import forget_cached
from tallystick_node.storage.errors import DatabaseDamagedError, UnknownFormatError
from tallystick_node.storage.sqlite import SqliteConnection, close_on_error

FORMAT: Final = 2
_FIRST_FORMAT: Final = 1
FILE_NAME: Final = "contexts.db"
FOLDER_NAME: Final = "contexts"
"""Folder of the documents, within the data folder."""

_LOOK_AT_ALL_BYTES: Final = 16 * 1024 * 1024
"""Database size up to which SQLite checks it completely when it is opened."""
_PAGE_CACHE_KIB: Final = 8 * 1024
_BUSY_TIMEOUT_S: Final = 5.0

_PRAGMAS: Final = (
    "PRAGMA synchronous = FULL",
    f"PRAGMA cache_size = -{_PAGE_CACHE_KIB}",
    "PRAGMA cell_size_check = ON",
    "PRAGMA temp_store = MEMORY",
    "PRAGMA wal_autocheckpoint = 4000",
    "PRAGMA journal_size_limit = 67108864",
)

_LOG_TABLE: Final = """CREATE TABLE log (
        id INTEGER PRIMARY KEY CHECK (id = 1), name BLOB NOT NULL, opening BLOB NOT NULL,
        sum INTEGER NOT NULL) STRICT"""
"""See `open_database`."""

_TABLES: Final = (
    _LOG_TABLE,
    # floor: numbers of new documents start after it, so that none is used twice.
    "CREATE TABLE meta (id INTEGER PRIMARY KEY CHECK (id = 1), floor INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT",
    """CREATE TABLE documents (
        life INTEGER PRIMARY KEY AUTOINCREMENT, guid BLOB NOT NULL UNIQUE, epoch INTEGER NOT NULL,
        bucket INTEGER NOT NULL, number INTEGER NOT NULL, base_number INTEGER NOT NULL, log_bytes INTEGER NOT NULL,
        merged_unix_ms INTEGER NOT NULL, digest BLOB, sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX documents_by_bucket ON documents (bucket, guid)",
    "CREATE INDEX documents_stale ON documents (life) WHERE digest IS NULL",
    # place: life * 2**32 + number
    """CREATE TABLE updates (
        place INTEGER PRIMARY KEY, actor TEXT NOT NULL, merged_unix_ms INTEGER NOT NULL,
        edit BLOB NOT NULL, data BLOB, sum INTEGER NOT NULL) STRICT""",
    "CREATE TABLE states (place INTEGER PRIMARY KEY, state BLOB NOT NULL, sum INTEGER NOT NULL) STRICT",
    """CREATE TABLE epochs (
        life INTEGER PRIMARY KEY, old_state BLOB NOT NULL, base BLOB NOT NULL, sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE carried (
        life INTEGER NOT NULL, writer INTEGER NOT NULL, turn INTEGER NOT NULL,
        old_update BLOB NOT NULL, new_update BLOB NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (life, writer, turn)) STRICT""",
    # place: of the later edit; second_writer is 0 if that only deletes
    """CREATE TABLE overlaps (
        place INTEGER NOT NULL, turn INTEGER NOT NULL, kind TEXT NOT NULL, first_number INTEGER NOT NULL,
        first_writer INTEGER NOT NULL, first_clock INTEGER NOT NULL, second_writer INTEGER NOT NULL,
        second_clock INTEGER NOT NULL, sum INTEGER NOT NULL, PRIMARY KEY (place, turn)) STRICT""",
)

_LATE_TABLES: Final = (
    # epoch: the one that ended. deletes: NULL if this node does not know them.
    """CREATE TABLE seals (
        guid BLOB NOT NULL, epoch INTEGER NOT NULL, vector BLOB NOT NULL, deletes BLOB, sum INTEGER NOT NULL,
        PRIMARY KEY (guid, epoch)) STRICT""",
    """CREATE TABLE late_edits (
        number INTEGER PRIMARY KEY AUTOINCREMENT, guid BLOB NOT NULL, edit BLOB NOT NULL,
        sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX late_edits_by_guid ON late_edits (guid, number)",
)
UPGRADE: Final = (*_LATE_TABLES, f"PRAGMA user_version = {FORMAT}")
"""Statements that turn format 1 into format 2."""


def open_sql(folder: Path) -> SqliteConnection:
    """Open the database of a folder, and create it if it does not exist.

    Raises:
        UnknownFormatError: a newer version wrote it.
        DatabaseDamagedError: it has other tables, or SQLite finds damage.
        DiskFullError: there is no space to create it.
        DiskFailedError: another disk or system error.
    """
    path = folder / FILE_NAME
    forget_cached(path)
    with close_on_error(SqliteConnection(path, busy_timeout_s=_BUSY_TIMEOUT_S)) as sql:
        _prepare(sql)
        if path.stat().st_size <= _LOOK_AT_ALL_BYTES and sql.rows("PRAGMA quick_check(1)") != [("ok",)]:
            raise DatabaseDamagedError(path, "SQLite's integrity check failed", is_certain=False)
        return sql


def _prepare(sql: SqliteConnection) -> None:
    found = sql.format
    if found > FORMAT:
        raise UnknownFormatError(f"{sql.path} has format {found}, but this version reads formats up to {FORMAT}")
    sql.set_up(_PRAGMAS)
    if found == 0:
        if sql.row("SELECT name FROM sqlite_schema LIMIT 1") is not None:
            raise DatabaseDamagedError(sql.path, "it has tables but no format")
        sql.execute("BEGIN IMMEDIATE")
        for statement in _TABLES:
            sql.execute(statement)
        sql.execute(f"PRAGMA user_version = {_FIRST_FORMAT}")
        sql.execute("COMMIT")
    # Early databases of format 1 lack this table. One whose definition is damaged is refused below.
    sql.execute(_LOG_TABLE.replace("TABLE", "TABLE IF NOT EXISTS", 1))
    known = {row[0] for row in sql.rows("SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL")}
    if not known.issuperset((*_TABLES, *_LATE_TABLES) if found == FORMAT else _TABLES):
        raise DatabaseDamagedError(sql.path, "its tables do not match its format")
