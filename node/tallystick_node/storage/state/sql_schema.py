"""Tables and format of the state database.

- `PRAGMA user_version` is the format. A newer one is refused, an older one is migrated when the database is opened. Any
  change of the tables needs a new format. Nodes of two versions install copies of each other's state, so a new format
  may be written only once the whole cluster runs a version that reads it (`Replica.version`).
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
from tallystick_node.storage.state.migrations import FORMAT_2, check_tables, from_1_to_2, from_2_to_3, from_3_to_4
from tallystick_node.storage.state.payloads import PAYLOAD_TABLES
from tallystick_node.storage.state.retention import RETENTION_TABLES
from tallystick_node.storage.state.schemas import SCHEMA_TABLES
from tallystick_node.storage.state.steps import STEP_TABLES
from tallystick_node.storage.state.teams import TEAM_TABLES
from tallystick_node.storage.state.workflow_schema import (
    INDEXED_FORMAT,
    INDEXED_TABLES,
    WORKFLOW_TABLES,
    WORKFLOWS_FORMAT,
)

FORMAT: Final = 4
"""The format of a database until its first run, message or schedule, which makes it `WORKFLOWS_FORMAT`."""
_PAGE_CACHE_KIB: Final = 8 * 1024

_PRAGMAS: Final = (
    "PRAGMA synchronous = NORMAL",  # commits are not synced: the journal has their entries until a checkpoint
    "PRAGMA wal_autocheckpoint = 0",  # checkpoints run on their own thread
    f"PRAGMA cache_size = -{_PAGE_CACHE_KIB}",
    "PRAGMA cell_size_check = ON",
    "PRAGMA temp_store = MEMORY",
)

FORMAT_3: Final = (*FORMAT_2, *CONTEXT_TABLES)
"""The tables of format 3."""

_NEW_TABLES: Final = (
    *LEASE_TABLES,
    *STEP_TABLES,
    *BRANCH_TABLES,
    *TEAM_TABLES,
    *PAYLOAD_TABLES,
    *OBSERVATION_TABLES,
    *RETENTION_TABLES,
    *SCHEMA_TABLES,
)
"""Tables that format 4 added."""

_TABLES: Final = (*FORMAT_3, *_NEW_TABLES)
_LATER_TABLES: Final = {
    WORKFLOWS_FORMAT: WORKFLOW_TABLES,
    INDEXED_FORMAT: (*WORKFLOW_TABLES, *INDEXED_TABLES),
}


def open_sql(path: Path, *, busy_timeout_s: float) -> SqliteConnection:
    """Connect to a database, and create its tables if it is new.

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
        is_older = 0 < sql.format < FORMAT
    if is_older:
        open_sql(path, busy_timeout_s=0).close()  # closing it moves the WAL into the file


def open_read_only(path: Path) -> SqliteConnection:
    """Connect to a database of the current format that nothing changes. Creates no other files next to it.

    Raises:
        UnknownFormatError: another version wrote it.
        DatabaseDamagedError: it is not a state database.
    """
    with close_on_error(SqliteConnection(path, busy_timeout_s=0, is_frozen=True)) as sql:
        found = sql.format
        if not FORMAT <= found <= INDEXED_FORMAT:
            raise UnknownFormatError(
                f"{path} has format {found}, but this version accepts copies of {FORMAT} to {INDEXED_FORMAT}"
            )
        _check_tables(sql)
        return sql


def prepare(sql: SqliteConnection) -> None:
    """Set up a new connection as `open_sql` does, and raise the same errors."""
    found = sql.format
    if found > INDEXED_FORMAT:
        raise UnknownFormatError(
            f"{sql.path} has format {found}, but this version reads formats up to {INDEXED_FORMAT}"
        )
    sql.set_up(_PRAGMAS)
    if found < FORMAT:
        sql.execute("BEGIN IMMEDIATE")
        _make(sql, sql.format)
        sql.execute(f"PRAGMA user_version = {FORMAT}")
        sql.execute("COMMIT")
    _check_tables(sql)


def _check_tables(sql: SqliteConnection) -> None:
    sql.execute("BEGIN")  # Another connection may add the tables of workflows between the two reads.
    try:
        check_tables(sql, (*_TABLES, *_LATER_TABLES.get(sql.format, ())))
    finally:
        if sql.in_transaction:
            sql.execute("ROLLBACK")


def _make(sql: SqliteConnection, found: int) -> None:
    """Create the tables, or migrate those of an older format. Does nothing if another connection was faster."""
    if found == 1:
        from_1_to_2(sql)
    if found in {1, 2}:
        from_2_to_3(sql, CONTEXT_TABLES)
    if found in {1, 2, 3}:
        from_3_to_4(sql, FORMAT_3, _NEW_TABLES)
    elif found == 0:
        if sql.row("SELECT name FROM sqlite_schema LIMIT 1") is not None:
            raise DatabaseDamagedError(sql.path, "it has tables but no format")
        for statement in _TABLES:
            sql.execute(statement)
        save_meta(sql, AppliedState(0, 0, 0, START_DIGEST, 0, 0))
        save_members(sql, None)
