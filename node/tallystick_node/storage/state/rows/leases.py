"""Table and events of leases.

The body of an event repeats the names, so it can be read after the agent was deleted; its `events.log` is 0.
"""

from __future__ import annotations

from typing import Final

from tallystick_node.core.leases import LeaseChange, LeaseRecord
from tallystick_node.core.types import Target
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value

LEASE_TABLES: Final = (
    """CREATE TABLE leases (
        namespace TEXT NOT NULL, agent TEXT NOT NULL, branch TEXT NOT NULL,
        epoch INTEGER NOT NULL, holder TEXT NOT NULL, ttl_ms INTEGER NOT NULL, change INTEGER NOT NULL,
        mark INTEGER NOT NULL, acquired_unix_ms INTEGER NOT NULL, changed_unix_ms INTEGER NOT NULL,
        position INTEGER NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (namespace, agent, branch)) STRICT, WITHOUT ROWID""",
    "CREATE INDEX held_leases ON leases (namespace, agent, branch) WHERE change = 1",
)
"""Tables of leases, added in format 4."""

LEASE_SELECT: Final = (
    "SELECT namespace, agent, branch, epoch, holder, ttl_ms, change, mark, acquired_unix_ms, changed_unix_ms,"
    " position, sum FROM leases"
)
"""Start of each query whose rows `lease_of` reads. Only with `change = 1` it uses the partial index."""

LEASE_UPSERT: Final = "INSERT OR REPLACE INTO leases VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"


def lease_of(sql: SqliteConnection, row: Row) -> LeaseRecord:
    """Return a lease from its row. Raises DatabaseDamagedError if the row does not match its checksum."""
    *columns, stored = row
    check_sum(sql.path, "the record of a lease", stored, *columns)
    namespace, agent, branch, epoch, holder, ttl_ms, change, *rest = columns
    return LeaseRecord(Target(namespace, agent, branch), epoch, holder, ttl_ms, LeaseChange(change), *rest)


def lease_row(record: LeaseRecord) -> tuple[Value, ...]:
    row = (
        *record.target,
        record.epoch,
        record.holder,
        record.ttl_ms,
        int(record.change),
        record.mark,
        record.acquired_unix_ms,
        record.changed_unix_ms,
        record.position,
    )
    return (*row, row_sum(*row))
