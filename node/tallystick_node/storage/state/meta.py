"""The applied position and the members, which have one row each, and the running digests of recent entries."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, NamedTuple

from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import SqliteConnection

_ID: Final = 1


class AppliedState(NamedTuple):
    """The last applied entry and the counters after it."""

    applied_index: int
    applied_term: int
    position: int
    digest: bytes
    last_log: int
    agents: int


def load_meta(sql: SqliteConnection) -> AppliedState:
    """Return the stored `AppliedState`. Raises DatabaseDamagedError if it is missing or damaged."""
    row = sql.row("SELECT * FROM meta WHERE id = 1")
    if row is None:
        raise DatabaseDamagedError(sql.path, "its first row is missing")
    *columns, stored = row
    check_sum(sql.path, "the row with its applied position", stored, *columns)
    return AppliedState(*columns[1:])


def save_meta(sql: SqliteConnection, meta: AppliedState) -> None:
    """Store `AppliedState`, in the transaction that it describes."""
    sql.execute("INSERT OR REPLACE INTO meta VALUES (?, ?, ?, ?, ?, ?, ?, ?)", (_ID, *meta, row_sum(_ID, *meta)))


def load_members(sql: SqliteConnection) -> bytes | None:
    """Return the encoded members from the last entry that changed them, or None. Raises as `load_meta`."""
    row = sql.row("SELECT members, sum FROM members WHERE id = 1")
    if row is None:
        raise DatabaseDamagedError(sql.path, "the row with the members is missing")
    members: bytes | None = row[0]
    stored = row[1]
    check_sum(sql.path, "the row with the members", stored, _ID, members)
    return members


def save_members(sql: SqliteConnection, members: bytes | None) -> None:
    """Store the encoded members, in the transaction of the entry that changes them."""
    sql.execute("INSERT OR REPLACE INTO members VALUES (?, ?, ?)", (_ID, members, row_sum(_ID, members)))


DIGESTS_KEPT: Final = 4096
"""Number of recent entries at which the digests of replicas can be compared."""


class RecentDigests:
    """Digests by index, of the newest `DIGESTS_KEPT` entries that this process applied."""

    def __init__(self) -> None:
        self._digests = OrderedDict[int, bytes]()  # ascending

    def put(self, index: int, digest: bytes) -> None:
        """Store the digest after a newer entry."""
        self._digests[index] = digest
        if len(self._digests) > DIGESTS_KEPT:
            self._digests.popitem(last=False)

    def at(self, index: int) -> bytes | None:
        """Return the digest after the entry at `index`, or None if it is not stored."""
        return self._digests.get(index)

    def begin_with(self, index: int, digest: bytes) -> None:
        """Replace all digests by this one."""
        self._digests = OrderedDict({index: digest})
