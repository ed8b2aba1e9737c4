"""Table and events of branches.

A branch also has a row in `logs`, like any log; `rows/logs.py` reads both together. The event of its creation has the
name of the parent in its body. The event of its deletion has a row in `deletions`, like that of an agent.
"""

from __future__ import annotations

from typing import Final

from tallystick_node.core.types import LogRecord
from tallystick_node.storage.checksums import row_sum
from tallystick_node.storage.sqlite import Value

BRANCH_TABLES: Final = (
    """CREATE TABLE branches (
        log INTEGER PRIMARY KEY,
        parent INTEGER NOT NULL, fork_seq INTEGER NOT NULL, fork_position INTEGER NOT NULL, sum INTEGER NOT NULL)
        STRICT""",
    "CREATE INDEX branches_by_parent ON branches (parent, log)",
)
"""Tables of branches, added in format 4."""

BRANCH_INSERT: Final = "INSERT INTO branches VALUES (?, ?, ?, ?, ?)"


def branch_row(log: LogRecord) -> tuple[Value, ...]:
    row = (log.number, log.parent, log.fork_seq, log.fork_position)
    return (*row, row_sum(*row))
