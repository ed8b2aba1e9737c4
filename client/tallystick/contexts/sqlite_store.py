"""`Store` in a SQLite file, one for each replica.

- Every commit is synced (WAL, `synchronous=FULL`). Writes added during a commit are part of the next one.
- SQLite runs on its own thread, so the event loop never waits for the disk. `is_behind` bounds the waiting writes.
- A copied file drops the id under which it claims tasks, because the original may use it (`_check_place`).
- A file that was restored in place can't be distinguished from the original.
- A lock on `<file>.lock` allows one open replica at a time, in this and other processes.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tallystick._common.encryption.store_file import StoreFile
from tallystick._common.encryption.store_keys import NO_KEYS, StoreKeys
from tallystick._common.private_files import make_private_folder
from tallystick._common.shield import shield
from tallystick._common.system import OPEN_OR_CREATE, SQLITE_FULL_SYNC, lock_file
from tallystick.contexts.changes import Change, ChangeKind
from tallystick.contexts.limits import BACKLOG_BYTES, LOG_BYTES, LOG_UPDATES
from tallystick.contexts.store import AckLevel, RefusedRow, Row, StoredReplica
from tallystick.errors import Conflict, Corrupt, Overloaded, Reason, Unavailable, error_for

FORMAT: Final = 1
"""Version of the file format. Files of other versions are refused."""

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS meta (name TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS sent (writer INTEGER PRIMARY KEY);
CREATE TABLE IF NOT EXISTS rows (
  id INTEGER PRIMARY KEY, content BLOB NOT NULL, is_local INTEGER NOT NULL, writer INTEGER NOT NULL,
  epoch INTEGER NOT NULL, time_unix_ms INTEGER NOT NULL, actor TEXT NOT NULL, cause TEXT NOT NULL,
  node_id TEXT NOT NULL, level INTEGER NOT NULL, in_base INTEGER NOT NULL DEFAULT 0
);
CREATE TABLE IF NOT EXISTS refused (
  id INTEGER PRIMARY KEY, error TEXT NOT NULL, cause TEXT NOT NULL, time_unix_ms INTEGER NOT NULL,
  content BLOB NOT NULL, changes TEXT NOT NULL, may_be_stored INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS pending ON rows (id) WHERE is_local AND level < 2;
"""
_ADD: Final = "INSERT OR REPLACE INTO rows VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_LOG: Final = "SELECT * FROM rows WHERE NOT in_base ORDER BY id"
_FORGET_SENT: Final = "DELETE FROM sent WHERE writer NOT IN (SELECT writer FROM rows WHERE is_local AND level < 2)"
_PENDING: Final = "SELECT * FROM rows WHERE is_local AND level < 2 ORDER BY id"

Statement = tuple[str, tuple[object, ...]]


class SqliteStore:
    """`Store` in a SQLite file.

    Args:
        path: the file; its folder is created.
        owner: namespace, context and actor of the replica. A file of another owner is refused.
        keys: encrypt the file.
    """

    is_durable = True

    def __init__(self, path: Path, owner: str, keys: StoreKeys = NO_KEYS) -> None:
        self.path, self._owner = path, owner
        self._file = StoreFile(path, keys, is_locked=True, on_copy=self._move_place)
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="tallystick-store")
        self._lock_fd: int | None = None
        self._db: sqlite3.Connection | None = None
        self._waiting: list[Statement] = []
        self._commit: asyncio.Task[None] | None = None
        self._sent_id: int | None = None
        self._added = self._committed = 0  # numbers of statements
        self._log_bytes = self._log_rows = 0
        self.backlog_bytes = 0

    @property
    def is_long(self) -> bool:
        return self._log_bytes > LOG_BYTES or self._log_rows > LOG_UPDATES

    @property
    def is_behind(self) -> bool:
        return self.backlog_bytes > BACKLOG_BYTES

    async def open(self) -> StoredReplica:
        try:
            return await self._on_thread(self._open)
        except BaseException:
            await self.close()
            raise

    async def history(self) -> StoredReplica:
        await self.synced()
        return await self._on_thread(self._load)

    async def claims_holder(self, new: str) -> str:
        self._write([("INSERT OR IGNORE INTO meta VALUES ('claims_holder', ?)", (new,))])
        await self.synced()
        find = "SELECT value FROM meta WHERE name = 'claims_holder'"
        return await self._on_thread(lambda: str(self._connection().execute(find).fetchone()[0]))

    def set_schema(self, schema: bytes) -> None:
        self._write([("INSERT OR REPLACE INTO meta VALUES ('schema', ?)", (schema,))])

    def begin_sending(self, writer: int) -> None:
        self._write([("INSERT OR IGNORE INTO sent VALUES (?)", (writer,))])

    def begin(self, guid: bytes, epoch: int, schema: bytes, base: bytes, pending: Sequence[Row]) -> None:
        meta = {"guid": guid, "epoch": epoch, "schema": schema, "base": base}
        self._write(
            [
                ("DELETE FROM rows", ()),
                *(("INSERT OR REPLACE INTO meta VALUES (?, ?)", item) for item in meta.items()),
                *((_ADD, (*_values(row), 1)) for row in pending),
            ]
        )
        self._log_bytes = self._log_rows = 0

    def add(self, row: Row) -> None:
        self._log_bytes += len(row.update)
        self._log_rows += 1
        self.backlog_bytes += len(row.update)
        self._write([(_ADD, (*_values(row), 0))])

    def reached(self, local_id: int, quorum_id: int) -> None:
        statements: list[Statement] = [
            ("UPDATE rows SET level = 1 WHERE is_local AND level < 1 AND id <= ?", (local_id,)),
            ("DELETE FROM rows WHERE is_local AND level < 2 AND in_base AND id <= ?", (quorum_id,)),
            ("UPDATE rows SET level = 2 WHERE is_local AND level < 2 AND id <= ?", (quorum_id,)),
        ]
        self._write(statements)

    def mark_sent(self, through_id: int) -> None:
        self._sent_id = through_id

    def add_refused(self, row: RefusedRow) -> None:
        error = json.dumps([row.error.reason.value, row.error.message, row.error.metadata])
        changes = json.dumps([[each.path, each.kind.value, each.old, each.new, each.count] for each in row.changes])
        values = (row.id, error, row.cause, row.time_unix_ms, row.update, changes, row.may_be_stored)
        self._write([("INSERT OR REPLACE INTO refused VALUES (?, ?, ?, ?, ?, ?, ?)", values)])

    def mark_reported(self, through_id: int) -> None:
        self._write([("INSERT OR REPLACE INTO meta VALUES ('reported_id', ?)", (through_id,))])

    def forget_refused(self, through_id: int) -> None:
        self._write([("DELETE FROM refused WHERE id <= ?", (through_id,))])

    def squash(self, base: bytes) -> None:
        self._write(
            [
                ("INSERT OR REPLACE INTO meta VALUES (?, ?)", ("base", base)),
                ("DELETE FROM rows WHERE NOT (is_local AND level < 2)", ()),
                ("UPDATE rows SET in_base = 1", ()),
            ]
        )
        self._log_bytes = self._log_rows = 0

    async def synced(self) -> None:
        added = self._added  # not what is added meanwhile: a busy program would keep this waiting
        while self._committed < added:
            if self._commit is None:
                self._start()
            if self._commit is not None:
                await shield(self._commit)

    async def close(self) -> None:
        try:
            if self._db is not None and self._sent_id is not None:
                self._write([("INSERT OR REPLACE INTO meta VALUES ('sent_id', ?)", (self._sent_id,))])
            while self._db is not None and self._committed < self._added:
                await self.synced()
        finally:
            await self._on_thread(self._close)
            self._thread.shutdown(wait=False)

    def _write(self, statements: Sequence[Statement]) -> None:
        self._waiting.extend(statements)
        self._added += len(statements)
        if self._commit is None and self._waiting:
            self._start()

    def _start(self) -> None:
        self._commit = asyncio.get_running_loop().create_task(self._commit_waiting())
        self._commit.add_done_callback(_ignore_failure)

    async def _commit_waiting(self) -> None:
        """Commit the waiting statements, and start the next commit for those added meanwhile."""
        await asyncio.sleep(0)  # include what the current iteration of the event loop adds
        statements, self._waiting = self._waiting, []
        size_bytes = self.backlog_bytes
        try:
            await self._on_thread(lambda: self._execute(statements))
        except BaseException:
            self._waiting = statements + self._waiting  # keep the order; the next write retries them
            raise
        finally:
            self._commit = None
        self._committed += len(statements)
        self.backlog_bytes -= size_bytes
        if self._waiting:
            self._start()

    async def _on_thread[T](self, function: Callable[[], T]) -> T:
        return await shield(asyncio.get_running_loop().run_in_executor(self._thread, function))

    # On the SQLite thread.

    def _open(self) -> StoredReplica:
        make_private_folder(self.path.parent)
        self._lock()
        try:
            self._db = db = self._file.connect(isolation_level=None, check_same_thread=False)
            db.execute(SQLITE_FULL_SYNC)
            db.execute("PRAGMA journal_mode = WAL")
            db.execute("PRAGMA synchronous = FULL")
            db.executescript(_SCHEMA)
            for name, wanted in (("format", FORMAT), ("owner", self._owner)):
                db.execute("INSERT OR IGNORE INTO meta VALUES (?, ?)", (name, wanted))
                (found,) = db.execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchone()
                if found != wanted:
                    raise Conflict(f"{self.path} has the {name} {found!r}, not {wanted!r}", reason=Reason.WRITER_IN_USE)
            self._check_place(db)
            (sent_id,) = db.execute("SELECT max(value) FROM meta WHERE name = 'sent_id'").fetchone()
            self._execute([(_FORGET_SENT, ()), ("DELETE FROM meta WHERE name = 'sent_id'", ())])
            kept = self._load()
            kept.sent_id = sent_id
            kept.refused = self._load_refused(db)
        except self._file.library.Error as error:
            raise self._failure(error) from error
        return kept

    def _load_refused(self, db: sqlite3.Connection) -> list[RefusedRow]:
        try:
            return [_refused_row(*line) for line in db.execute("SELECT * FROM refused ORDER BY id")]
        except (ValueError, TypeError) as error:
            raise Corrupt(f"{self.path} is damaged: a refused edit cannot be read") from error

    def _check_place(self, db: sqlite3.Connection) -> None:
        place = _file_identity(self.path)
        found = db.execute("SELECT value FROM meta WHERE name = 'place'").fetchone()
        if found != (place,):
            forget = ("DELETE FROM meta WHERE name IN ('claims_holder', 'sent_id')", ())
            self._execute([forget, ("INSERT OR REPLACE INTO meta VALUES ('place', ?)", (place,))])

    def _move_place(self, copy: sqlite3.Connection, path: Path) -> None:
        """Keep the claims of a file that is converted, although its inode changes."""
        if copy.execute("SELECT 1 FROM sqlite_master WHERE name = 'meta'").fetchall():
            # A copied file loses its place here: the new file may get the inode that its original has just freed.
            copy.execute("DELETE FROM meta WHERE name = 'place' AND value != ?", (_file_identity(self.path),))
            copy.execute("UPDATE meta SET value = ? WHERE name = 'place'", (_file_identity(path),))

    def _lock(self) -> None:
        descriptor = os.open(f"{self.path}.lock", OPEN_OR_CREATE, 0o600)
        try:
            lock_file(descriptor)
        except OSError as error:
            os.close(descriptor)
            raise Conflict(
                f"{self.path} is already open, in this or another process", reason=Reason.WRITER_IN_USE
            ) from error
        self._lock_fd = descriptor

    def _load(self) -> StoredReplica:
        db = self._connection()
        meta = dict(db.execute("SELECT name, value FROM meta").fetchall())
        rows = [_row(line) for line in db.execute(_LOG)]
        pending = [_row(line) for line in db.execute(_PENDING)]
        self._log_rows, self._log_bytes = len(rows), sum(len(row.update) for row in rows)
        return StoredReplica(
            guid=meta.get("guid", b""),
            epoch=meta.get("epoch", 0),
            schema=meta.get("schema", b""),
            base=meta.get("base", b""),
            rows=rows,
            pending=pending,
            sent={writer for (writer,) in db.execute("SELECT writer FROM sent")},
            reported_id=meta.get("reported_id", 0),
        )

    def _execute(self, statements: Sequence[Statement]) -> None:
        db = self._connection()
        try:
            db.execute("BEGIN IMMEDIATE")
            try:
                for sql, values in statements:
                    db.execute(sql, values)
                db.execute("COMMIT")
            except BaseException:
                if db.in_transaction:
                    db.execute("ROLLBACK")
                raise
        except self._file.library.Error as error:
            raise self._failure(error) from error

    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            raise Unavailable(f"{self.path} is closed", reason=Reason.STOPPING)
        return self._db

    def _close(self) -> None:
        if self._db is not None:
            self._db.close()
            self._db = None
        self._file.release()
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def _failure(self, error: sqlite3.Error) -> Corrupt | Overloaded | Unavailable:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        is_encrypted = self._file.library is not sqlite3
        if code == sqlite3.SQLITE_READONLY and is_encrypted and os.access(self.path, os.W_OK):
            return Corrupt(f"{self.path} is damaged: a page cannot be decrypted")  # then SQLCipher refuses writes
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            return Corrupt(f"{self.path} is damaged: {error}")
        if code == sqlite3.SQLITE_FULL:
            return Overloaded(f"{self.path}: {error}", reason=Reason.DISK_FULL)
        return Unavailable(f"{self.path}: {error}")


def _file_identity(path: Path) -> str:
    """Return host name and inode: a copy of the file has another identity."""
    return f"{socket.gethostname()}/{path.stat().st_ino}"


def _values(row: Row) -> tuple[object, ...]:
    return (
        row.id,
        row.update,
        row.is_local,
        row.writer,
        row.epoch,
        row.time_unix_ms,
        row.actor,
        row.cause,
        row.node_id,
        int(row.level),
    )


def _row(line: tuple[int, bytes, int, int, int, int, str, str, str, int, int]) -> Row:
    return Row(
        id=line[0],
        update=line[1],
        is_local=bool(line[2]),
        writer=line[3],
        epoch=line[4],
        time_unix_ms=line[5],
        actor=line[6],
        cause=line[7],
        node_id=line[8],
        level=AckLevel(line[9]),
    )


def _refused_row(
    row_id: int, error: str, cause: str, time_unix_ms: int, update: bytes, changes: str, may_be_stored: int
) -> RefusedRow:
    read = tuple(Change(path, ChangeKind(kind), old, new, count) for path, kind, old, new, count in json.loads(changes))
    return RefusedRow(row_id, error_for(*json.loads(error)), cause, time_unix_ms, update, read, bool(may_be_stored))


def _ignore_failure(task: asyncio.Task[None]) -> None:
    """Mark a failed commit's exception as retrieved: `synced` reports it, and the next write retries."""
    if not task.cancelled():
        task.exception()
