"""Tables and format of the state database.

- `PRAGMA user_version` is the format. A newer one is refused, an older one is migrated when the database is opened. Any
  change of the tables needs a new format. Nodes of two versions install copies of each other's state, so a copy may
  have a new format only once every member reads it (`migrations.revert`).
- Each row has a checksum of its columns (`checksums.py`).
- Deleting an agent removes its rows and those of its branches, except for the event of the deletion and one row of
  `deletions`. Deleting a branch does the same for its rows.
- The content depends only on the committed entries, not on batches, caches or restarts.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Final

from tallystick_node.core.state_machine import START_DIGEST
from tallystick_node.storage.errors import DatabaseDamagedError, UnknownFormatError
from tallystick_node.storage.sqlite import SqliteConnection, close_on_error
from tallystick_node.storage.state.branches import BRANCH_TABLES
from tallystick_node.storage.state.causality import OBSERVATION_TABLES
from tallystick_node.storage.state.contexts import CONTEXT_TABLES
from tallystick_node.storage.state.leases import LEASE_TABLES
from tallystick_node.storage.state.meta import AppliedState, save_members, save_meta
from tallystick_node.storage.state.migrations import ADDED, FORMAT, OLDEST_FORMAT, migrate
from tallystick_node.storage.state.payloads import PAYLOAD_TABLES
from tallystick_node.storage.state.retention import RETENTION_TABLES
from tallystick_node.storage.state.schemas import SCHEMA_TABLES
from tallystick_node.storage.state.steps import STEP_TABLES
from tallystick_node.storage.state.teams import TEAM_TABLES

_PAGE_CACHE_KIB: Final = 8 * 1024

_PRAGMAS: Final = (
    "PRAGMA synchronous = NORMAL",  # commits are not synced: the journal has their entries until a checkpoint
    "PRAGMA wal_autocheckpoint = 0",  # checkpoints run on their own thread
    f"PRAGMA cache_size = -{_PAGE_CACHE_KIB}",
    "PRAGMA cell_size_check = ON",
    "PRAGMA temp_store = MEMORY",
)

_LOG_TABLES: Final = (
    """CREATE TABLE meta (
        id INTEGER PRIMARY KEY CHECK (id = 1),
        applied_index INTEGER NOT NULL, applied_term INTEGER NOT NULL,
        position INTEGER NOT NULL, digest BLOB NOT NULL,
        last_log INTEGER NOT NULL, agents INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE members (
        id INTEGER PRIMARY KEY CHECK (id = 1), members BLOB, sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE logs (
        number INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, agent TEXT NOT NULL, branch TEXT NOT NULL,
        seq INTEGER NOT NULL, hash BLOB NOT NULL, time_unix_ms INTEGER NOT NULL, position INTEGER NOT NULL,
        checkpoint TEXT NOT NULL, log_bytes INTEGER NOT NULL, state_bytes INTEGER NOT NULL,
        first_key INTEGER NOT NULL, next_key INTEGER NOT NULL,
        newest_seq INTEGER NOT NULL, newest_cost INTEGER NOT NULL,
        kept_seq INTEGER NOT NULL, kept_cost INTEGER NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (namespace, agent, branch)) STRICT""",
    """CREATE TABLE events (
        position INTEGER PRIMARY KEY,
        log INTEGER NOT NULL, kind INTEGER NOT NULL, seq INTEGER NOT NULL, time_unix_ms INTEGER NOT NULL,
        actor TEXT NOT NULL, hash BLOB NOT NULL, body BLOB NOT NULL, sum INTEGER NOT NULL) STRICT""",
    "CREATE UNIQUE INDEX mutations ON events (log, seq) WHERE kind = 1",
    """CREATE TABLE checkpoints (
        position INTEGER PRIMARY KEY,
        log INTEGER NOT NULL, seq INTEGER NOT NULL, name TEXT NOT NULL, step INTEGER NOT NULL,
        metadata BLOB NOT NULL, pending_calls BLOB NOT NULL, state_digest BLOB NOT NULL,
        sum INTEGER NOT NULL,
        UNIQUE (log, name)) STRICT""",
    "CREATE INDEX checkpoints_by_seq ON checkpoints (log, seq, position)",
    "CREATE INDEX checkpoints_by_position ON checkpoints (log, position)",
    """CREATE TABLE deletions (
        position INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, agent TEXT NOT NULL, branch TEXT NOT NULL, key TEXT, fingerprint BLOB,
        sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX deletions_by_key ON deletions (namespace, agent, key) WHERE key IS NOT NULL",
    """CREATE TABLE keys (
        log INTEGER NOT NULL, key TEXT NOT NULL, number INTEGER NOT NULL,
        fingerprint BLOB NOT NULL, position INTEGER NOT NULL, mutations INTEGER NOT NULL,
        sum INTEGER NOT NULL,
        PRIMARY KEY (log, key)) STRICT, WITHOUT ROWID""",
    """CREATE TABLE snapshots (
        log INTEGER NOT NULL, seq INTEGER NOT NULL, hash BLOB NOT NULL, digest BLOB NOT NULL, state BLOB NOT NULL,
        sum INTEGER NOT NULL,
        UNIQUE (log, seq)) STRICT""",
)

_TABLES: Final = (
    *_LOG_TABLES,
    *CONTEXT_TABLES,
    *LEASE_TABLES,
    *STEP_TABLES,
    *BRANCH_TABLES,
    *TEAM_TABLES,
    *PAYLOAD_TABLES,
    *OBSERVATION_TABLES,
    *RETENTION_TABLES,
    *SCHEMA_TABLES,
)
"""The tables of `OLDEST_FORMAT`. A database is compared with this exact text."""


def open_sql(path: Path, *, busy_timeout_s: float) -> SqliteConnection:
    """Connect to a database, and create its tables if it is new, or migrate them.

    Raises:
        UnknownFormatError: a newer version wrote it.
        DatabaseDamagedError: it is not a state database.
        DiskFullError: there is no space to create it.
    """
    with close_on_error(SqliteConnection(path, busy_timeout_s=busy_timeout_s)) as sql:
        prepare(sql)
        return sql


def migrate_copy(path: Path) -> None:
    """Migrate a copy with an older format to the current one. Leaves no other files next to it.

    Raises:
        DatabaseDamagedError: it is not a state database.
        DiskFullError: there is no space for the migration.
    """
    with closing(SqliteConnection(path, busy_timeout_s=0, is_frozen=True)) as sql:
        is_older = OLDEST_FORMAT <= sql.format < FORMAT
    if is_older:
        open_sql(path, busy_timeout_s=0).close()  # closing it moves the WAL into the file


def open_read_only(path: Path) -> SqliteConnection:
    """Connect to a database that nothing changes, without migrating it. Creates no other files next to it.

    Raises:
        UnknownFormatError: another version wrote it.
        DatabaseDamagedError: it is not a state database.
    """
    with close_on_error(SqliteConnection(path, busy_timeout_s=0, is_frozen=True)) as sql:
        _check_tables(sql)
        return sql


def prepare(sql: SqliteConnection) -> None:
    """Set up a new connection as `open_sql` does, and raise the same errors."""
    if found := sql.format:
        _check_format(sql, found)
    sql.set_up(_PRAGMAS)
    if found < FORMAT:
        sql.execute("BEGIN IMMEDIATE")
        if (found := sql.format) == 0:  # Another connection may have been faster.
            _create(sql)
        elif found < FORMAT:
            _check_tables(sql)
            migrate(sql, found)
        sql.execute("COMMIT")
    _check_tables(sql)


def _check_format(sql: SqliteConnection, found: int) -> None:
    if not OLDEST_FORMAT <= found <= FORMAT:
        raise UnknownFormatError(
            f"{sql.path} has format {found}, but this version reads formats {OLDEST_FORMAT} to {FORMAT}"
        )


def _check_tables(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if the database does not have exactly the tables and indexes of its format."""
    _check_format(sql, found := sql.format)
    wanted = [*_TABLES, *(each for number, added in ADDED.items() if number <= found for each in added)]
    if sorted(row[0] for row in sql.rows("SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL")) != sorted(wanted):
        raise DatabaseDamagedError(sql.path, "its tables do not match its format")


def _create(sql: SqliteConnection) -> None:
    if sql.row("SELECT name FROM sqlite_schema LIMIT 1") is not None:
        raise DatabaseDamagedError(sql.path, "it has tables but no format")
    for statement in _TABLES:
        sql.execute(statement)
    save_meta(sql, AppliedState(0, 0, 0, START_DIGEST, 0, 0))
    save_members(sql, None)
    migrate(sql, OLDEST_FORMAT)
