"""The access document in SQLite.

It is the body of its event, and a row of `keys` with the log number 0 has that event's position. This needs no new
format: no older node is left when the first one is written. The document is not in that row, since each lookup of an
idempotency key that passes a row of `keys` reads all of it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tallystick_node.core.access import AccessEvent
from tallystick_node.core.state_machine import EVENTS
from tallystick_node.storage.checksums import check_sum, key_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import MAX_INTEGER, SqliteConnection
from tallystick_node.storage.state.events import find_event

_ROW: Final = (0, "access")
"""Log number and key. The row's number is the highest possible, so that it is not removed with old receipts."""


class SqlAccessTables:
    """SQLite implementation of `tallystick_node.core.access.AccessTables`."""

    def __init__(self, sql: SqliteConnection, flush: Callable[[], None]) -> None:
        self._sql = sql
        self._flush = flush
        self.position = 0

    def reset(self) -> None:
        """Load the position from the database."""
        self.position = _stored_position(self._sql)

    def replace(self, event: AccessEvent) -> None:
        self._flush()
        self._sql.execute("DELETE FROM events WHERE position = ?", (self.position,))
        row = (*_ROW, MAX_INTEGER, b"", event.position, 0)
        self._sql.execute("INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?, ?)", (*row, key_sum(*row)))
        self.position = event.position

    def current(self) -> AccessEvent:
        """Return the event with the current document; an empty one at position 0 if there is none.

        Raises:
            DatabaseDamagedError: it is missing or damaged.
        """
        if not self.position:
            return AccessEvent(0, b"", 0, "")
        event = find_event(self._sql, self.position)
        if not isinstance(event, AccessEvent):
            raise DatabaseDamagedError(self._sql.path, f"the access document at position {self.position} is missing")
        return event


def check_access(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError unless the access document and the row with its position both exist, or neither."""
    position = _stored_position(sql)
    if sql.rows("SELECT position FROM events WHERE kind = ? LIMIT 2", (EVENTS[AccessEvent].kind,)) != (
        [(position,)] if position else []
    ):
        raise DatabaseDamagedError(sql.path, "the access document has no matching row in another table")


def _stored_position(sql: SqliteConnection) -> int:
    row = sql.row("SELECT * FROM keys WHERE log = ? AND key = ?", _ROW)
    if row is None:
        return 0
    *columns, stored = row
    check_sum(sql.path, "the position of the access document", stored, *columns)
    if tuple(columns[:2]) != _ROW:
        raise DatabaseDamagedError(sql.path, "a lookup of the access document returned another row")
    return int(columns[4])
