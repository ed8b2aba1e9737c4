"""Commit applied entries at once, or several together.

Rows that are not committed yet are buffered in memory (`SqlTables`), and no transaction is open between two calls of
`apply`. So checkpoints and copies can run; they include everything up to the last commit.

- Look-ups (`SqliteConnection.look_up`) read buffered rows from memory. Any other use of the connection commits them
  first. During an `apply`, it writes those of runs first.
- If an `apply` writes rows that cannot be buffered, it is committed with everything that was buffered.
- A failed `apply` does not affect earlier ones: their rows stay buffered.
- Each `apply` that is not committed records its last entry (`AppliedMark`), so that a killed node applies the same
  entries again when it starts. Otherwise it would not notice if the other nodes lost them.
- Reads work on a full disk too: they see the buffered rows in a transaction that is rolled back before the next
  `apply`.
"""

from __future__ import annotations

import os
import struct
import threading
import zlib
from pathlib import Path
from typing import Final, NamedTuple

from tallystick_node.storage import limits
from tallystick_node.storage.errors import DiskFailedError, DiskFullError
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.meta import AppliedState, save_meta
from tallystick_node.storage.state.tables import BufferedRows, SqlTables

SUFFIX: Final = "-applied"
"""Added to the name of the database."""

_ENTRY: Final = struct.Struct(">QQ")
_SUM: Final = struct.Struct(">I")


class Reached(NamedTuple):
    """Index and term of the last applied entry, and the running digest after it."""

    entry_index: int
    term: int
    digest: bytes


class AppliedEntry(NamedTuple):
    """Index and term of a Raft entry."""

    entry_index: int
    term: int


class AppliedMark:
    """A small file beside the database that names the last applied entry. It is never synced, like the database.

        8 bytes   index of the entry, big-endian
        8 bytes   its term
        4 bytes   CRC-32 of the 16 bytes before

    Its methods raise OSError; the constructor raises as `Database.open`.
    """

    def __init__(self, database: Path) -> None:
        path = database.with_name(database.name + SUFFIX)
        try:
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise DiskFailedError(path, error.strerror or str(error)) from error

    def read(self) -> AppliedEntry | None:
        """Return the recorded entry, or None if the file is new or damaged."""
        data = os.pread(self._fd, _ENTRY.size + _SUM.size, 0)
        entry = data[: _ENTRY.size]
        if data[_ENTRY.size :] != _SUM.pack(zlib.crc32(entry)) or len(entry) < _ENTRY.size:
            return None
        return AppliedEntry(*_ENTRY.unpack(entry))

    def write(self, entry_index: int, term: int) -> None:
        """Replace the recorded entry. The file keeps it when the process is killed."""
        entry = _ENTRY.pack(entry_index, term)
        os.pwrite(self._fd, entry + _SUM.pack(zlib.crc32(entry)), 0)

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)


class Committer:
    """The transactions of the thread that applies entries.

    Args:
        lock: held by each transaction that writes.
        most_commands: number of applied commands that are committed together.
        mark: records what is applied and not committed; None commits each `apply`.
    """

    def __init__(
        self,
        sql: SqliteConnection,
        tables: SqlTables,
        lock: threading.Lock,
        most_commands: int,
        mark: AppliedMark | None,
    ) -> None:
        self._sql = sql
        self._tables = tables
        self._lock = lock
        self._most_commands = most_commands
        self._mark = mark
        self._reached = Reached(0, 0, b"")
        self._commands = 0
        """Number of commands applied since the last commit."""
        self._shown: BufferedRows | None = None
        """The buffered rows, while an open transaction that will be rolled back shows them to reads."""

    def begin(self) -> BufferedRows:
        """Start an `apply`, and return the rows buffered before it, for `undo`. The caller holds the lock."""
        if self._shown is not None:
            self._roll_back()
            self._tables.put_back(self._shown)
            self._shown = None
        self._sql.begins_at_use, self._sql.before_use = True, self._tables.workflows.flush
        return self._tables.buffered_rows()

    def end(self, reached: Reached, commands: int) -> None:
        """Commit the rows of the `apply`, or keep them buffered. Raises as `Database.apply`; call `undo` then."""
        commands += self._commands
        if (
            self._sql.has_written
            or commands >= self._most_commands
            or self._tables.buffered_bytes + self._tables.workflows.buffered.text_bytes >= limits.WAITING_BYTES
            or not self._record(reached)
        ):
            self._commit(reached)
            commands = 0
        else:
            self._sql.begins_at_use, self._sql.before_use = False, None
            if self._sql.in_transaction:
                self._sql.execute("COMMIT")  # there were only reads
            self._sql.before_use = self._before_others
        self._reached, self._commands = reached, commands

    def undo(self, before: BufferedRows) -> None:
        """Roll back the `apply` and restore the rows buffered before it."""
        self._roll_back()
        self._tables.reset(before)
        self._sql.before_use = self._before_others if self._commands else None

    def commit(self) -> None:
        """Commit the buffered rows. Raises as `Database.apply`; the rows stay buffered then."""
        if not self._commands:
            return
        with self._lock:
            before = self.begin()
            is_committed = False
            try:
                self._commit(self._reached)
                is_committed = True
            finally:
                if not is_committed:
                    self._keep_buffered(before)
            self._commands = 0

    def forget(self) -> None:
        """Drop the buffered state, because another database replaces this one."""
        self._sql.before_use, self._commands, self._shown = None, 0, None

    def _record(self, reached: Reached) -> bool:
        """Record the last applied entry outside the database. Return False if it must be committed instead."""
        if self._mark is None:
            return False
        try:
            self._mark.write(reached.entry_index, reached.term)
        except OSError:  # such as a full disk that copies on write; the commit reports it
            return False
        return True

    def _commit(self, reached: Reached) -> None:
        tables = self._tables
        tables.flush()
        index, term, digest = reached
        save_meta(self._sql, AppliedState(index, term, tables.position, digest, tables.last_log, tables.agents))
        self._sql.execute("COMMIT")

    def _roll_back(self) -> None:
        self._sql.begins_at_use, self._sql.before_use = False, None
        if self._sql.in_transaction:
            self._sql.execute("ROLLBACK")

    def _keep_buffered(self, before: BufferedRows) -> None:
        self._roll_back()
        self._tables.put_back(before)
        self._sql.before_use = self._before_others

    def _before_others(self) -> None:
        try:
            self.commit()
        except DiskFullError:
            self._show()

    def _show(self) -> None:
        before = self._tables.buffered_rows()
        self._sql.begins_at_use, self._sql.before_use = True, None
        is_shown = False
        try:
            self._tables.flush()
            is_shown = True
        finally:
            if not is_shown:
                self._keep_buffered(before)
        self._shown = before
