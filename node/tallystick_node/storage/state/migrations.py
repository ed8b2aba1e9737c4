"""Migrate the formats of earlier releases to the current one, in one transaction.

Each format only adds tables and indexes to the one before. After a crash or on a full disk, the database still has its
old format.

Formats 4 to 6 also showed how far workflows had been used, which affects some commands. `Stage` does that now.
"""

from __future__ import annotations

from typing import Final

from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.ended_questions import ENDED_QUESTIONS_INDEX
from tallystick_node.storage.state.erasures import RUN_WRITES_TABLES
from tallystick_node.storage.state.run_tags import TAG_TABLES
from tallystick_node.storage.state.workflow_schema import (
    INDEXED_TABLES,
    STAGE_TABLE,
    WORKFLOW_TABLES,
    Stage,
    load_stage,
    save_stage,
)

OLDEST_FORMAT: Final = 4
"""The format of release 0.1.0."""

ADDED: Final = {
    5: WORKFLOW_TABLES,
    6: INDEXED_TABLES,
    7: (
        ENDED_QUESTIONS_INDEX,
        STAGE_TABLE,
        *RUN_WRITES_TABLES,
        *TAG_TABLES,
    ),
}
"""The statements that each later format adds."""

FORMAT: Final = max(ADDED)


def migrate(sql: SqliteConnection, found: int) -> None:
    """Add what a database of an older format lacks. Requires an open transaction.

    Raises:
        DiskFullError: there is no space.
    """
    for number in range(found + 1, FORMAT + 1):
        for statement in ADDED[number]:
            sql.execute(statement)
    save_stage(sql, Stage(found - OLDEST_FORMAT))
    sql.execute(f"PRAGMA user_version = {FORMAT}")


def revert(sql: SqliteConnection) -> None:
    """Give a copy the format that a node of 0.4.0 has after the same entries. What that format lacks has no rows."""
    older = OLDEST_FORMAT + load_stage(sql)
    sql.execute("BEGIN IMMEDIATE")
    for number in range(FORMAT, older, -1):
        for statement in reversed(ADDED[number]):
            _, kind, name = statement.replace("CREATE UNIQUE", "CREATE").split()[:3]
            sql.execute(f"DROP {kind} {name}")
    sql.execute(f"PRAGMA user_version = {older}")
    sql.execute("COMMIT")
