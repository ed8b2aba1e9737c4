"""Queries for erasures in SQLite.

The number of erasures is in a row of `keys` with the log number 0, as the position of the access document is. The
header of the file (`application_id`) has the number after which the file was last rewritten: copies of its pages,
which have its free pages too, keep that.

The hashes of erased idempotency keys are rows of `keys` with the log number -1; `number` is the time of their expiry.

`run_writes` has a row with empty names once its pairs are stored.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from itertools import islice
from typing import Final

from tallystick_node.core import limits
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.idempotency import KEPT
from tallystick_node.core.payloads import PayloadRecord
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.storage.checksums import check_sum, key_sum, row_sum
from tallystick_node.storage.pages import AFTER_ANY_NAME
from tallystick_node.storage.sqlite import SqliteConnection, Value
from tallystick_node.storage.state.logs import LOG_SELECT, log_of
from tallystick_node.storage.state.payloads import PAYLOAD_SELECT, payload_of
from tallystick_node.storage.state.receipts import load_number, save_number
from tallystick_node.storage.state.workflow_schema import checked_row, portable

RUN_WRITES_TABLES: Final = (
    """CREATE TABLE run_writes (
        namespace TEXT NOT NULL, writer TEXT NOT NULL, agent TEXT NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (namespace, writer, agent)) STRICT, WITHOUT ROWID""",
    "CREATE INDEX run_writes_by_agent ON run_writes (namespace, agent)",
)

_COUNT_KEY: Final = "erasures"
_ERASED_KEYS: Final = -1

_IS_OWN: Final = "(agent = ?2 OR (agent >= ?3 AND agent < ?4))"
_OWN: Final = f"namespace = ?1 AND {_IS_OWN}"
_LOGS: Final = f"SELECT number FROM logs WHERE {_OWN}"  # noqa: S608
_DELETED: Final = "SELECT time_unix_ms FROM deletions CROSS JOIN events USING (position) WHERE"
_BY_ERASURE: Final = ("key GLOB 'receipt:*'", "key GLOB 'erased:*'")
"""The keys of the deletions that an erasure made or found. Those of `DeleteAgents` look like the first kind too."""
_RELEASED: Final = "refs = 0 AND namespace = ?1 AND touched_unix_ms > created_unix_ms"
_REMOVALS: Final = (
    f"{_DELETED} {_OWN} UNION SELECT time_unix_ms FROM retention_events AS r"  # noqa: S608
    f" CROSS JOIN events USING (position) WHERE r.log IN ({_LOGS})"
)
"""The times at which references were removed. Finding deletions takes a scan of their table."""
_RELEASES: Final = "SELECT time_unix_ms FROM payload_releases WHERE namespace = ?1 AND agent = ?2"
"""The same for the references of runs, messages and schedules."""


class SqlErasureTables:
    """SQLite implementation of `tallystick_node.core.erasures.ErasureTables`.

    Attributes:
        rewritten: the number of erasures that the file had when it was last rewritten.
    """

    def __init__(self, sql: SqliteConnection, flush: Callable[[], None]) -> None:
        self._sql = sql
        self._flush = flush
        self.count = 0
        self.rewritten = 0
        self.keeps_writes = False

    def reset(self) -> None:
        """Load the numbers from the database."""
        self.count = stored_count(self._sql)
        self.rewritten = int(self._sql.rows("PRAGMA application_id")[0][0])
        self.keeps_writes = self._sql.row("SELECT 1 FROM run_writes LIMIT 1") is not None

    def add(self) -> None:
        save_number(self._sql, _COUNT_KEY, self.count + 1)
        self.count += 1

    def keep_writes(self) -> None:
        self.add_write("", Target("", ""))
        self.keeps_writes = True

    def add_write(self, writer: str, target: Target) -> None:
        row = (target.namespace, writer, target.agent)
        self._sql.execute("INSERT OR IGNORE INTO run_writes VALUES (?, ?, ?, ?)", (*row, row_sum(*portable(row))))

    def remove_writes_to(self, target: Target) -> None:
        """Remove the pairs of an agent that is being deleted."""
        if self.keeps_writes:
            self._sql.execute("DELETE FROM run_writes WHERE namespace = ? AND agent = ?", target[:2])

    def written_by(self, writer: Target, kept: Collection[str]) -> list[str]:
        """Return a page of the agents that an agent's runs have written to, but for `kept` names and folders."""
        names, folders = set(kept), tuple([each for each in kept if each.endswith("/")])
        query = "SELECT * FROM run_writes WHERE namespace = ? AND writer = ? ORDER BY agent"
        with closing(self._sql.each(query, writer[:2])) as rows:
            agents = (checked_row(self._sql, "run_writes", row)[2] for row in rows)
            wanted = (each for each in agents if each not in names and not each.startswith(folders))
            return list(islice(wanted, limits.PAGE_ITEMS))

    def logs(self, command: EraseAgent) -> Sequence[LogRecord]:
        rows = self._sql.rows(f"{LOG_SELECT} WHERE {_OWN}", self._names(command))
        return [log_of(self._sql, row).record for row in rows]

    def newest_deletion_unix_ms(self, command: EraseAgent) -> int | None:
        row = self._sql.row(f"{_DELETED} {_OWN} ORDER BY time_unix_ms DESC LIMIT 1", self._names(command))
        return None if row is None else int(row[0])

    def deletion_times(self, namespace: str, since_unix_ms: int) -> Collection[int]:
        self._flush()
        return {
            row[0]
            for row in self._sql.rows(f"{_DELETED} namespace = ? AND time_unix_ms > ?", (namespace, since_unix_ms))
        }

    def payloads(self, command: EraseAgent) -> Sequence[PayloadRecord]:
        names = self._names(command)
        referred = f"position IN (SELECT payload FROM payload_refs WHERE log IN ({_LOGS}))"  # noqa: S608
        released = f"{_RELEASED} AND touched_unix_ms IN ({_REMOVALS} UNION {_RELEASES})"
        return [
            payload_of(self._sql, row)
            for which in (referred, released)
            for row in self._sql.rows(f"{PAYLOAD_SELECT} WHERE {which} ORDER BY position", names)
        ]

    def team_checkpoints(self, command: EraseAgent, *, is_alone: bool) -> Sequence[str]:
        rows = self._sql.rows(
            f"SELECT name FROM team_checkpoints AS t WHERE position IN (SELECT position FROM cut_points WHERE {_OWN})"  # noqa: S608
            f" AND ?5 <> EXISTS (SELECT 1 FROM cut_points AS c WHERE c.position = t.position AND NOT {_IS_OWN})"
            " ORDER BY position",
            (*self._names(command), int(is_alone)),
        )
        return [row[0] for row in rows]

    def hash_deletion_keys(self, command: EraseAgent) -> None:
        rows = self._sql.rows(
            f"SELECT * FROM deletions WHERE {_OWN} AND length(key) <= {limits.KEY_BYTES}",  # noqa: S608
            self._names(command),
        )
        for *columns, stored in rows:
            check_sum(self._sql.path, f"the deletion at position {columns[0]}", stored, *columns)
            columns[4] = hashed_key(columns[4])
            self._sql.execute(
                "UPDATE deletions SET key = ?, sum = ? WHERE position = ?", (columns[4], row_sum(*columns), columns[0])
            )

    def keys_of(self, log: LogRecord) -> Sequence[str]:
        self._flush()
        rows = self._sql.rows("SELECT * FROM keys WHERE log = ? AND key < ?", (log.number, KEPT))
        for *columns, stored in rows:
            check_sum(self._sql.path, f"log {log.number}: a key", stored, *columns)
        return [row[1] for row in rows]

    def add_keys(self, hashes: Sequence[str], expiry_unix_ms: int) -> None:
        rows = [(_ERASED_KEYS, hashed, expiry_unix_ms, b"", 0, 0) for hashed in hashes]
        self._sql.execute_many(
            "INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?, ?)", [(*row, key_sum(*row)) for row in rows]
        )

    def key_expiry_unix_ms(self, hashed: str) -> int:
        row = self._sql.row("SELECT * FROM keys WHERE log = ? AND key = ?", (_ERASED_KEYS, hashed))
        if row is None:
            return 0
        *columns, stored = row
        check_sum(self._sql.path, "an erased key", stored, *columns)
        return int(columns[2])

    def remove_expired_keys(self, now_unix_ms: int) -> None:
        self._sql.execute("DELETE FROM keys WHERE log = ? AND number <= ?", (_ERASED_KEYS, now_unix_ms))

    def is_erased_since(self, target: Target, since_unix_ms: int) -> bool:
        """Return whether an erased agent of this name was deleted after a time. It may exist again."""
        query = f"{_DELETED} namespace = ? AND agent = ? AND time_unix_ms > ?"
        return any(self._sql.row(f"{query} AND {key} LIMIT 1", (*target[:2], since_unix_ms)) for key in _BY_ERASURE)

    def is_any_erased_since(self, since_unix_ms: int) -> bool:
        """Return the same for any agent. It takes a scan of the deletions."""
        query = f"{_DELETED} ({' OR '.join(_BY_ERASURE)}) AND time_unix_ms > ? ORDER BY position DESC LIMIT 1"
        return self._sql.row(query, (since_unix_ms,)) is not None

    def unreferenced_payloads(self, namespace: str) -> int:
        """Count the payloads of a namespace that nothing refers to."""
        return int(self._sql.rows("SELECT count(*) FROM payloads WHERE refs = 0 AND namespace = ?", (namespace,))[0][0])

    def _names(self, command: EraseAgent) -> tuple[Value, ...]:
        """Write buffered rows, and return the values for `_OWN`."""
        self._flush()
        return (command.target.namespace, command.target.agent, command.questions, command.questions + AFTER_ANY_NAME)


def hashed_key(key: str) -> str:
    """Return the form of a deletion's idempotency key after an erasure. It is longer than a client's key can be."""
    return f"erased:{hashlib.sha256(key.encode()).hexdigest()}"


def stored_count(sql: SqliteConnection) -> int:
    """Return the number of erasures. Raises DatabaseDamagedError if its row is damaged."""
    return load_number(sql, _COUNT_KEY, "the number of erasures")
