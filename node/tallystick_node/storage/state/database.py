"""The state machine in SQLite: applies committed entries and returns their results.

- One `apply` is committed as a whole, with applied index and digest, either at once or later together with others
  (`committing.py`). If it fails, neither the database nor memory has changed, and its entries can be applied again.
- A commit is not synced. The journal must keep the entries above `durable_index`, which `checkpoint` raises.
- `apply`, `adopt` and `reads` belong to the thread that opened the database. `checkpoint` and `export` run on other
  threads, one call of each at a time, with their own connections.
- No connection is open while the file is replaced: closing one later would remove the WAL of the new file.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from tallystick_node.core.state_machine import Command, apply, extend_digest
from tallystick_node.core.types import Applied, LogRecord
from tallystick_node.storage import limits
from tallystick_node.storage.disk_failures import forget_cached
from tallystick_node.storage.errors import DiskFullError, StorageError
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.sqlite import SqliteConnection, close_on_error
from tallystick_node.storage.state.committing import AppliedEntry, AppliedMark, Committer, Reached
from tallystick_node.storage.state.export import ExportStoppedError, SnapshotFile, export, rewrite
from tallystick_node.storage.state.lost_events import EventMark, newest_events
from tallystick_node.storage.state.meta import RecentDigests, load_members, load_meta, save_members
from tallystick_node.storage.state.past_states import PastStates, changed_logs, rebuild_cost, rebuild_state
from tallystick_node.storage.state.queries import StateQueries
from tallystick_node.storage.state.rebuild import RebuiltState
from tallystick_node.storage.state.sql_schema import open_sql, prepare
from tallystick_node.storage.state.tables import SqlTables
from tallystick_node.storage.state.verify import verify
from tallystick_node.storage.state.wal_checkpoint import WalCheckpoint

CHECKED_WHEN_OPENED_BYTES: Final = 16 * 1024 * 1024
"""A database up to this size is verified completely when it is opened. Of a larger one, only rows that are read are."""

type Entry = tuple[int, int, Sequence[Command], bytes | None]
"""Index, term and commands of a Raft log entry, and the encoded members if it changes them."""

_BUSY_TIMEOUT_S: Final = 30.0
_EXPORT_BUSY_TIMEOUT_S: Final = 1.0

_FREE_PER_WAL: Final = 4
"""The WAL may use one byte for this many bytes of free disk space."""


class Database:
    """The SQLite state machine of a Raft group.

    Attributes:
        reads: queries of the state.
        applied_index, applied_term: the last applied entry; 0 before the first.
        digest: running digest of all committed events. Replicas have the same digest at the same applied index.
        members: the encoded members from the last entry that changed them; None before the first.
        kept_index: `durable_index` stays at or below it, so that the journal keeps the entries after it.
    """

    applied_index: int
    applied_term: int
    digest: bytes
    members: bytes | None

    def __init__(
        self,
        path: Path,
        sql: SqliteConnection,
        state_cache_bytes: int,
        waiting_commands: int,
        mark: AppliedMark | None,
    ) -> None:
        self.path = path
        self._sql = sql
        self._tables = SqlTables(sql, state_cache_bytes=state_cache_bytes)
        self.reads = StateQueries(sql, self._tables, PastStates(self.rebuild))
        self._digests = RecentDigests()
        self._background = _BackgroundWork()
        self._exporting = threading.Lock()
        self._checkpointing = WalCheckpoint(path)
        self._one_checkpoint = threading.Lock()
        self.kept_index: int | None = None
        self._durable_index = 0
        self._mark = mark
        self._committer = Committer(sql, self._tables, self._checkpointing.committing, waiting_commands, mark)
        self._load()

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        state_cache_bytes: int = limits.STATE_CACHE_BYTES,
        checked_bytes: int = CHECKED_WHEN_OPENED_BYTES,
        waiting_commands: int = 1,
    ) -> Database:
        """Open the database, or create it, and sync the data that a previous process left unsynced.

        Args:
            waiting_commands: number of applied commands that are committed together; 1 commits each `apply`.

        Raises:
            UnknownFormatError: a newer version wrote it.
            DatabaseDamagedError: it is damaged.
            DiskFullError: there is no space to create or sync it.
            DiskFailedError: the disk or the system refuses another operation. All methods that raise
                `DatabaseDamagedError` raise it too.
        """
        forget_cached(path)
        with close_on_error(open_sql(path, busy_timeout_s=_BUSY_TIMEOUT_S)) as sql, ExitStack() as opened:
            mark = None
            if waiting_commands > 1:
                mark = AppliedMark(path)
                opened.callback(mark.close)
            database = cls(path, sql, state_cache_bytes, waiting_commands, mark)
            if database.size_bytes <= checked_bytes:
                verify(sql)
            database.begin()
            opened.pop_all()
            return database

    @property
    def position(self) -> int:
        """Global position of the newest event; 0 before the first."""
        return self._tables.position

    @property
    def durable_index(self) -> int:
        """All entries up to this index are applied and synced."""
        return self._durable_index if self.kept_index is None else min(self._durable_index, self.kept_index)

    @property
    def recorded_entry(self) -> AppliedEntry | None:
        """The last entry recorded as applied, perhaps by an earlier process. The database may not have it."""
        return None if self._mark is None else self._mark.read()

    @property
    def replayed_mutations(self) -> int:
        """Number of mutations replayed to rebuild states, since the database was opened."""
        return self._tables.replayed

    @property
    def wal_bytes(self) -> int:
        """Size of the WAL."""
        return _file_size(self._wal_path)

    @property
    def size_bytes(self) -> int:
        """Size of the database including its WAL."""
        return _file_size(self.path) + self.wal_bytes

    @property
    def used_bytes(self) -> int:
        """Size of the database without its free pages."""
        pages, free, size = (
            int(self._sql.rows(f"PRAGMA {name}")[0][0]) for name in ("page_count", "freelist_count", "page_size")
        )
        return (pages - free) * size

    @property
    def is_exporting(self) -> bool:
        """Whether `pause_and_wait` may stop a copy now."""
        return self._exporting.locked()

    @property
    def needs_checkpoint(self) -> bool:
        """Whether `checkpoint` has something to do."""
        return self._durable_index != self.applied_index or self._is_wal_long

    def apply(self, entries: Sequence[Entry]) -> list[list[Applied]]:
        """Apply entries with ascending indexes, and return the results by entry and command.

        Raises:
            ValueError: the index of an entry is not above the applied index.
            DiskFullError: there is no space; nothing was applied, retry later.
            DatabaseDamagedError: the database is damaged; the node must stop.
        """
        if not entries:
            return []
        with self._checkpointing.committing:
            return self._apply(entries)

    def _apply(self, entries: Sequence[Entry]) -> list[list[Applied]]:
        before, is_done = self._committer.begin(), False
        try:
            results, digests = self._apply_all(entries)
            index, term, _, _ = entries[-1]
            members = self._save_members(entries)
            commands = sum([len(commands) or 1 for _, _, commands, _ in entries])
            self._committer.end(Reached(index, term, digests[-1]), commands)
            is_done = True
        finally:
            if not is_done:
                self._committer.undo(before)
        self.applied_index, self.applied_term, self.digest, self.members = index, term, digests[-1], members
        for entry, digest in zip(entries, digests, strict=True):
            self._digests.put(entry[0], digest)
        return results

    def commit(self) -> None:
        """Commit applied entries that are still in memory. `checkpoint` and `export` only see committed ones.

        Raises:
            DiskFullError: there is no space; they stay in memory.
            DatabaseDamagedError: the database is damaged; the node must stop.
        """
        self._committer.commit()

    def newest_events(self) -> list[EventMark]:
        """Commit, and return the newest events for `lost_events.lacks_events`. Raises as `commit`."""
        self.commit()
        return newest_events(self._sql)

    def digest_at(self, index: int) -> bytes | None:
        """Return the running digest after the entry at `index`, or None if it is not in memory, as after a restart."""
        return self._digests.at(index)

    def checkpoint(self) -> None:
        """Sync the committed data and move it from the WAL into the database. Raises `durable_index`.

        Does nothing between `pause_and_wait` and `adopt`. While an export runs, the WAL is not emptied.

        Raises:
            DiskFullError: there is no space; the data stays in the WAL.
            DatabaseDamagedError: the database is damaged; the node must stop.
        """
        with self._background.track() as may_work, self._one_checkpoint:
            if may_work:
                self._checkpoint()

    def export(self, target: Path, *, is_for_older: bool = False) -> SnapshotFile:
        """Copy the current database into a file and sync that. `apply` can run in the meantime.

        Raises:
            ExportStopped: `pause_and_wait` was called before or during the copy.
            DiskFullError: there is no space for the copy.
            DatabaseDamagedError: the database is damaged.
        """
        with self._copying() as sql:
            return export(sql, target, lambda: self._background.is_paused, is_for_older=is_for_older)

    def rewrite(self, target: Path) -> None:
        """As `export`, but copy only the rows, without anything that is left of deleted ones."""
        with self._copying() as sql:
            rewrite(sql, target, lambda: self._background.is_paused)

    @contextmanager
    def _copying(self) -> Iterator[SqliteConnection]:
        with self._background.track() as may_work, self._exporting:
            if not may_work:
                raise ExportStoppedError(f"{self.path} is being replaced")
            with closing(open_sql(self.path, busy_timeout_s=_EXPORT_BUSY_TIMEOUT_S)) as sql:
                yield sql

    def missing_states(self, commands: Iterable[Command]) -> list[LogRecord]:
        """Return the logs whose states the commands need, if these are not in memory and take long to rebuild."""
        tables, wanted = self._tables, dict[int, LogRecord]()
        for command in commands:
            for target in changed_logs(command):
                log = tables.log(target)
                if log is not None and tables.cached_document(log) is None:
                    wanted[log.number] = log
        if any(tables.has_buffered_rows(log) for log in wanted.values()):
            self.commit()
        return [log for log in wanted.values() if rebuild_cost(self._sql, log) > limits.REBUILT_AT_ONCE_BYTES]

    def keep_state(self, log: LogRecord, rebuilt: RebuiltState) -> None:
        """Cache the state of a log that `rebuild` returned, unless the log has changed since."""
        if self._tables.log(log.target) == log:
            self._tables.keep_document(log, rebuilt)

    def rebuild(self, log_number: int, seq: int, hash_: bytes) -> RebuiltState | None:
        """Return the state of a log after the mutation at `seq`, which has this hash.

        Any thread may call it, even during `apply`.

        Returns:
            None if the log or the state was removed, or if `pause_and_wait` was called.

        Raises:
            DatabaseDamagedError: the database is damaged.
        """
        with self._background.track() as may_work:
            if not may_work:
                return None
            with closing(open_sql(self.path, busy_timeout_s=_EXPORT_BUSY_TIMEOUT_S)) as sql:
                return rebuild_state(sql, log_number, seq, hash_, lambda: self._background.is_paused)

    def pause_and_wait(self) -> None:
        """Stop exports and wait for a running checkpoint. New ones are refused until `adopt` or `resume`.

        `adopt` does the same; calling this on another thread first avoids blocking the event loop.
        """
        self._background.pause_and_wait()

    def resume(self) -> None:
        """Allow exports and checkpoints again."""
        self._background.resume()

    def adopt(self, move: Callable[[], None]) -> None:
        """Replace the database file by calling `move`, and open the new one. `reads` stays the same object.

        The new file's applied index should be higher than the current one; only callers depend on that.

        Raises:
            any error of `move` or `open`. The database is closed then.
        """
        self.pause_and_wait()
        self._checkpointing.end()
        self._committer.forget()
        self._sql.close()
        move()
        self._sql.reopen()
        with close_on_error(self._sql):
            prepare(self._sql)
            self._durable_index = 0
            self._tables.reset()
            self._load()
            self.begin()
        self.resume()

    def begin(self) -> None:
        """Sync the data of a previous process or another node, before other threads use the file. Raises as `open`."""
        self._durable_index = self._checkpointing.empty(busy_timeout_s=_EXPORT_BUSY_TIMEOUT_S)

    def close(self) -> None:
        """Close the database after a running checkpoint or export has ended."""
        self.pause_and_wait()
        self._checkpointing.end()
        with suppress(DiskFullError, StorageError):  # the next start applies the entries from the journal again
            self.commit()
        self._committer.forget()
        self._sql.close()
        if self._mark is not None:
            self._mark.close()
            self._mark = None

    @property
    def _wal_path(self) -> Path:
        return self.path.with_name(self.path.name + "-wal")

    def _load(self) -> None:
        meta = load_meta(self._sql)
        self.applied_index, self.applied_term, self.digest = meta.applied_index, meta.applied_term, meta.digest
        self.members = load_members(self._sql)
        self._digests.begin_with(self.applied_index, self.digest)

    def _checkpoint(self) -> None:
        self._durable_index = max(self._durable_index, self._checkpointing.move())
        if self._is_wal_long and self._exporting.acquire(blocking=False):
            try:
                self._checkpointing.move()  # commits wait while the log is emptied, so move as much as possible before
                self._durable_index = max(self._durable_index, self._checkpointing.empty())
            finally:
                self._exporting.release()

    @property
    def _is_wal_long(self) -> bool:
        wal_bytes = self.wal_bytes
        if wal_bytes <= limits.WAL_MIN_BYTES:
            return False
        return wal_bytes > limits.WAL_BYTES or wal_bytes > self._free_bytes() // _FREE_PER_WAL

    def _free_bytes(self) -> int:
        """Return the free space of the disk."""
        return RealFiles().free_bytes(self.path.parent)

    def _save_members(self, entries: Sequence[Entry]) -> bytes | None:
        changes = [members for _, _, _, members in entries if members is not None]
        if not changes:
            return self.members
        save_members(self._sql, changes[-1])
        return changes[-1]

    def _apply_all(self, entries: Sequence[Entry]) -> tuple[list[list[Applied]], list[bytes]]:
        """Return the results, and the digest after each entry."""
        results: list[list[Applied]] = []
        digests: list[bytes] = []
        applied_index, digest = self.applied_index, self.digest
        for index, _, commands, _ in entries:
            if index <= applied_index:
                raise ValueError(f"entry {index} comes after entry {applied_index}")
            applied = [apply(self._tables, command) for command in commands]
            digest = extend_digest(digest, index, applied)
            applied_index = index
            results.append(applied)
            digests.append(digest)
        return results, digests


class _BackgroundWork:
    """Counts the threads that use a database, to pause them while its file is replaced. It is thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._running = 0
        self._is_paused = False

    @property
    def is_paused(self) -> bool:
        """Whether running work should stop."""
        return self._is_paused

    @contextmanager
    def track(self) -> Iterator[bool]:
        """Count the block as running work. Yields False if it must not start."""
        with self._changed:
            may_work = not self._is_paused
            self._running += may_work
        try:
            yield may_work
        finally:
            with self._changed:
                self._running -= may_work
                self._changed.notify_all()

    def pause_and_wait(self) -> None:
        """Refuse new work, and wait until none is running."""
        with self._changed:
            self._is_paused = True
            self._changed.wait_for(lambda: self._running == 0)

    def resume(self) -> None:
        """Allow work again."""
        with self._changed:
            self._is_paused = False


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
