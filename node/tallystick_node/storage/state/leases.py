"""Tables and queries of leases in SQLite.

- Each append looks up a lease, so they are cached, and changed rows are buffered in memory. Lookups by name search the
  buffered rows first, any other query writes them first.
- The verification compares the sum of all lease epochs (fencing tokens) with the acquisitions in `events`. Otherwise a
  missing row would go unnoticed: the lease would start again at epoch 1, and an old holder could write again.
- In a restored cluster, epochs continue above a floor. It is in a row of `keys` with the log number 0, as the number of
  erasures is. Epochs have gaps there, so the verification looks up the lease of each acquisition instead.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from contextlib import closing
from typing import Final, cast

from tallystick_node.core.leases import LeaseChange, LeaseEvent, LeaseRecord
from tallystick_node.core.types import Target
from tallystick_node.storage.checksums import check_sum, row_sum_for
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import ALL_NAMES, NameRange, Page
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value
from tallystick_node.storage.state.events import decode_event
from tallystick_node.storage.state.receipts import load_number, save_number

LEASES_KEPT: Final = 16_384
"""Names in the cache, including those without a lease. The least recently used ones are dropped first."""

_FLOOR_KEY: Final = "epoch_floor"
_BEFORE_ANY: Final = Target("", "", "")

LEASE_TABLES: Final = (
    """CREATE TABLE leases (
        namespace TEXT NOT NULL, agent TEXT NOT NULL, branch TEXT NOT NULL,
        epoch INTEGER NOT NULL, holder TEXT NOT NULL, ttl_ms INTEGER NOT NULL, change INTEGER NOT NULL,
        mark INTEGER NOT NULL, acquired_unix_ms INTEGER NOT NULL, changed_unix_ms INTEGER NOT NULL,
        position INTEGER NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (namespace, agent, branch)) STRICT, WITHOUT ROWID""",
    "CREATE INDEX held_leases ON leases (namespace, agent, branch) WHERE change = 1",
)
"""Tables of leases."""

LEASE_SELECT: Final = (
    "SELECT namespace, agent, branch, epoch, holder, ttl_ms, change, mark, acquired_unix_ms, changed_unix_ms,"
    " position, sum FROM leases"
)
"""Start of each query whose rows `lease_of` reads. Only with `change = 1` it uses the partial index."""

_LEASE_UPSERT: Final = "INSERT OR REPLACE INTO leases VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_lease_sum: Final = row_sum_for(str, str, str, int, str, *[int] * 6)


class SqlLeaseTables:
    """SQLite implementation of `tallystick_node.core.state_machine.LeaseTables`.

    Attributes:
        held_count: number of leases held now.
        epoch_floor: new epochs are above it; 0 unless the cluster was restored.
    """

    held_count: int
    epoch_floor: int = 0

    def __init__(self, sql: SqliteConnection) -> None:
        self._sql = sql
        self._known: OrderedDict[Target, LeaseRecord | None] = OrderedDict()
        self._gathered: dict[Target, LeaseRecord] = {}

    @property
    def buffered(self) -> dict[Target, LeaseRecord]:
        """A copy of the buffered rows."""
        return self._gathered.copy()

    def forget(self) -> None:
        """Clear the cache, but keep the buffered rows."""
        self._known.clear()

    def put_back(self, waiting: dict[Target, LeaseRecord], held_count: int) -> None:
        """Restore buffered rows after a failed transaction."""
        self._gathered, self.held_count = waiting, held_count

    def count_held(self) -> int:
        """Return the number of held leases in the database."""
        row = self._sql.row("SELECT count(*) FROM leases WHERE change = 1")
        return int(row[0]) if row is not None else 0

    def flush(self) -> None:
        """Write buffered rows to the database."""
        self._sql.prepare()
        if self._gathered:
            self._sql.execute_many(_LEASE_UPSERT, [_lease_row(record) for record in self._gathered.values()])
            self._gathered.clear()

    def lease(self, target: Target) -> LeaseRecord | None:
        try:
            record = self._known[target]
        except KeyError:
            record = self.stored(target)
            self._keep(target, record)
        else:
            self._known.move_to_end(target)
        return record

    def stored(self, target: Target) -> LeaseRecord | None:
        """Return a lease without changing the cache."""
        if target in self._known:
            return self._known[target]
        if target in self._gathered:
            return self._gathered[target]
        rows = self._sql.look_up(f"{LEASE_SELECT} WHERE namespace = ? AND agent = ? AND branch = ?", tuple(target))
        if not rows:
            return None
        record = lease_of(self._sql, rows[0])
        if record.target != target:
            raise DatabaseDamagedError(
                self._sql.path, f"a lookup of the lease of {target} returned that of {record.target}"
            )
        return record

    def held_of_agent(self, namespace: str, agent: str) -> Sequence[LeaseRecord]:
        self.flush()
        rows = self._sql.rows(
            f"{LEASE_SELECT} WHERE change = 1 AND namespace = ? AND agent = ? ORDER BY branch", (namespace, agent)
        )
        return [lease_of(self._sql, row) for row in rows]

    def save(self, record: LeaseRecord) -> None:
        before = self.lease(record.target)
        self.held_count += record.is_held - (before is not None and before.is_held)
        self._gathered[record.target] = record
        self._keep(record.target, record)

    def _keep(self, target: Target, record: LeaseRecord | None) -> None:
        self._known[target] = record
        self._known.move_to_end(target)
        if len(self._known) > LEASES_KEPT:
            self._known.popitem(last=False)


class LeaseQueries:
    """Queries of leases, on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, tables: SqlLeaseTables) -> None:
        self._sql = sql
        self._tables = tables

    @property
    def held_count(self) -> int:
        """Number of leases held now, in all namespaces."""
        return self._tables.held_count

    @property
    def epoch_floor(self) -> int:
        """New epochs of leases and claims are above it; 0 unless the cluster was restored."""
        return self._tables.epoch_floor

    def lease(self, target: Target) -> LeaseRecord | None:
        """Return the lease of a log, or None if it was never acquired."""
        return self._tables.stored(target)

    def leases(
        self, namespace: str, prefix: str, after: Target | None, limit: int, within: NameRange = ALL_NAMES
    ) -> Page[LeaseRecord]:
        """Return the leases of agents whose names start with `prefix`, by agent and branch, after the log `after`."""
        _, agent, branch = after or _BEFORE_ANY
        rows = self._sql.rows(
            f"{LEASE_SELECT} WHERE namespace = ? AND agent >= ? AND agent < ? AND (agent, branch) > (?, ?)"
            " ORDER BY agent, branch LIMIT ?",
            (namespace, *within.cut(*NameRange.with_prefix(prefix)), agent, branch, limit + 1),
        )
        return self._page(rows, limit)

    def held(self, after: Target | None, limit: int) -> Page[LeaseRecord]:
        """Return the held leases of all namespaces, by name."""
        rows = self._sql.rows(
            f"{LEASE_SELECT} WHERE change = 1 AND (namespace, agent, branch) > (?, ?, ?)"
            " ORDER BY namespace, agent, branch LIMIT ?",
            (*(after or _BEFORE_ANY), limit + 1),
        )
        page = self._page(rows, limit)
        if not all(record.is_held for record in page.items):
            raise DatabaseDamagedError(self._sql.path, "a lookup of held leases returned other leases")
        return page

    def _page(self, rows: list[Row], limit: int) -> Page[LeaseRecord]:
        return Page([lease_of(self._sql, row) for row in rows[:limit]], len(rows) > limit)


def load_epoch_floor(sql: SqliteConnection) -> int:
    """Return the number above which new epochs are. Raises DatabaseDamagedError if its row is damaged."""
    return load_number(sql, _FLOOR_KEY, "the floor of epochs")


def highest_epoch(sql: SqliteConnection) -> int:
    """Return the highest epoch of any lease, or the floor if that is higher."""
    return max(load_epoch_floor(sql), int(sql.rows("SELECT coalesce(max(epoch), 0) FROM leases")[0][0]))


def save_epoch_floor(sql: SqliteConnection, floor: int) -> None:
    """Store the floor of epochs in a database that no node has open."""
    save_number(sql, _FLOOR_KEY, floor)


# The JSON text of an acquisition starts with "[1,".
_ACQUISITIONS: Final = "FROM events WHERE kind = 6 AND substr(body, 1, 3) = x'5B312C'"


def lease_of(sql: SqliteConnection, row: Row) -> LeaseRecord:
    """Return a lease from its row. Raises DatabaseDamagedError if the row does not match its checksum."""
    *columns, stored = row
    check_sum(sql.path, "the record of a lease", stored, *columns)
    namespace, agent, branch, epoch, holder, ttl_ms, change, *rest = columns
    return LeaseRecord(Target(namespace, agent, branch), epoch, holder, ttl_ms, LeaseChange(change), *rest)


def check_leases(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if a lease is damaged or missing."""
    count = epochs = held = 0
    with closing(sql.each(LEASE_SELECT)) as rows:
        for row in rows:
            lease = lease_of(sql, row)
            count += 1
            epochs += lease.epoch
            held += lease.is_held
            if sql.row("SELECT kind FROM events WHERE position = ? AND kind = 6", (lease.position,)) is None:
                raise DatabaseDamagedError(sql.path, f"the lease of {lease.target} has no event")
    if load_epoch_floor(sql):
        is_complete = _has_newest_epochs(sql, count)
    else:
        is_complete = sql.row(f"SELECT count(*) {_ACQUISITIONS}") == (epochs,)
    if not is_complete:
        raise DatabaseDamagedError(sql.path, "a lease that was acquired is missing")
    if sql.row("SELECT count(*) FROM leases WHERE change = 1") != (held,):
        raise DatabaseDamagedError(sql.path, "a held lease is missing in its index")


def _lease_row(record: LeaseRecord) -> tuple[Value, ...]:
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
    return (*row, _lease_sum(row))


def _has_newest_epochs(sql: SqliteConnection, lease_count: int) -> bool:
    """Return whether each acquisition has a lease with at least its epoch, and each lease its last acquisition."""
    tables, last_ones = SqlLeaseTables(sql), 0
    with closing(sql.each(f"SELECT position, log, kind, seq, time_unix_ms, actor, hash, body {_ACQUISITIONS}")) as rows:
        for row in rows:
            event = cast("LeaseEvent", decode_event(row))
            lease = tables.lease(event.target)
            if lease is None or lease.epoch < event.epoch:
                return False
            last_ones += lease.epoch == event.epoch
    return last_ones == lease_count
