"""Receipts in SQLite.

They are rows of `keys` with the log number 0, which needs no new format: no older node is left when the first one is
written. `mutations` has the number of a receipt's events, negated if it left more work. The row with the empty key
counts the receipts. Other numbers that the format has no table for are kept in such rows too.
"""

from __future__ import annotations

from typing import Final

from tallystick_node.core.idempotency import Receipt
from tallystick_node.storage.checksums import check_sum, key_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection

_NO_LOG: Final = 0
_COUNTER: Final = ""


class SqlReceiptTables:
    """SQLite implementation of `tallystick_node.core.idempotency.ReceiptTables`."""

    def __init__(self, sql: SqliteConnection) -> None:
        self._sql = sql

    def find(self, name: str) -> Receipt | None:
        row = self._row(name)
        if row is None:
            return None
        _, fingerprint, position, events = row
        return Receipt(fingerprint, position - abs(events), position, more=events < 0)

    def add(self, name: str, receipt: Receipt) -> int:
        counter = self._row(_COUNTER)
        number = int(counter[0]) if counter is not None else 0
        events = receipt.position - receipt.before
        rows = [
            (_NO_LOG, name, number, receipt.fingerprint, receipt.position, -events if receipt.more else events),
            (_NO_LOG, _COUNTER, number + 1, b"", 0, 0),
        ]
        self._sql.execute_many(
            "INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?, ?)", [(*row, key_sum(*row)) for row in rows]
        )
        return number + 1

    def forget(self, count: int) -> None:
        self._sql.execute("DELETE FROM keys WHERE log = ? AND number < ?", (_NO_LOG, count))

    def _row(self, name: str) -> Row | None:
        """Return the columns of a row after its key."""
        rows = self._sql.look_up("SELECT * FROM keys WHERE log = ? AND key = ?", (_NO_LOG, name))
        if not rows:
            return None
        *columns, stored = rows[0]
        check_sum(self._sql.path, "a receipt", stored, *columns)
        if columns[:2] != [_NO_LOG, name]:
            raise DatabaseDamagedError(self._sql.path, "a lookup of a receipt returned another row")
        return tuple(columns[2:])


def load_number(sql: SqliteConnection, key: str, what: str) -> int:
    """Return the number under a key, or 0. Raises DatabaseDamagedError, which names `what`, if its row is damaged."""
    row = sql.row("SELECT * FROM keys WHERE log = ? AND key = ?", (_NO_LOG, key))
    if row is None:
        return 0
    *columns, stored = row
    check_sum(sql.path, what, stored, *columns)
    return int(columns[-1])


def save_number(sql: SqliteConnection, key: str, number: int) -> None:
    """Store a number under a key."""
    row = (_NO_LOG, key, MAX_INTEGER, b"", 0, number)  # MAX_INTEGER keeps it from being removed with old receipts
    sql.execute("INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?, ?)", (*row, key_sum(*row)))
