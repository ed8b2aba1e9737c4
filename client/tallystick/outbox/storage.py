"""The file of an outbox: an SQLite database that one process can open at a time.

- Each method writes all or nothing, and its changes are on disk when it returns (WAL, `synchronous=FULL`).
- Each row has a checksum of its columns.
- SQLite's exclusive lock keeps other processes out. It ends with its process.
- One thread at a time may use this class.
- The cost of an append does not grow with the state, which is in a row of its own. The table `meta` therefore must not
  be `WITHOUT ROWID`, as older clients made it: there SQLite reads the state to compare names.
"""

from __future__ import annotations

import os
import sqlite3
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from tallystick._common.encryption.store_file import StoreFile
from tallystick._common.encryption.store_keys import NO_KEYS, StoreKeys
from tallystick._common.private_files import make_private_folder
from tallystick._common.system import SQLITE_FULL_SYNC
from tallystick._model import convert
from tallystick._model.log import Mutation
from tallystick.errors import Conflict, Corrupt, Invalid, Overloaded, QuotaExceeded, Reason, Unavailable
from tallystick.outbox.entries import Base, Entry, Fate
from tallystick.v1 import state_pb2

FORMAT: Final = 2
"""An attempt may contain several entries (`batches.py`), unlike in format 1. Newer formats are refused."""

MAX_ENTRIES: Final = 100_000
"""Maximum number of entries that are queued or refused."""

MAX_BYTES: Final = 256 * 1024 * 1024
"""Maximum size of these entries in total."""

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS meta (name TEXT PRIMARY KEY, value BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS entries (
  number INTEGER PRIMARY KEY, mutations BLOB NOT NULL, key TEXT NOT NULL, attempt BLOB NOT NULL,
  fate TEXT NOT NULL, seq INTEGER NOT NULL, branch TEXT NOT NULL, reason TEXT NOT NULL,
  made_offline INTEGER NOT NULL, sum INTEGER NOT NULL
);
"""
_REBUILD_META: Final = """
ALTER TABLE meta RENAME TO old_meta;
CREATE TABLE meta (name TEXT PRIMARY KEY, value BLOB NOT NULL);
INSERT INTO meta SELECT name, value FROM old_meta;
DROP TABLE old_meta
"""
_SELECT: Final = "SELECT number, mutations, key, attempt, fate, seq, branch, reason, made_offline, sum FROM entries"
_SUM_BYTES: Final = 4
_CONDITIONS: Final = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM)
"""Errors of the disk or the system, such as a full quota or too many open files. They do not mean a damaged file."""
_NEW: Final = {
    "base_seq": b"0",
    "base_state": b"",
    "last_number": b"0",
    "offline": b"0",
    "report": b"",
    "round_after": b"0",
    "settling": b"",
}
"""Initial values of `meta`. A file without one of these names is damaged."""


class OutboxStorage:
    """The file of one agent's outbox.

    Args:
        path: the file; its folder is created if missing.
        owner: the log that it belongs to: namespace, agent and branch. A file with another owner is refused.
        keys: encrypt the file.
    """

    def __init__(self, path: Path, owner: str, keys: StoreKeys = NO_KEYS) -> None:
        self._path, self._owner = path, owner
        self._file = StoreFile(path, keys)
        self._db: sqlite3.Connection | None = None
        self._sizes: dict[int, int] = {}  # of queued and refused entries
        self._held_bytes = 0

    def open(self, new_id: bytes) -> bytes:
        """Open the file, creating it if missing, and return its permanent id: `new_id` if it is new.

        Raises:
            Conflict: another process has it open.
            Invalid: it belongs to another agent, or has an unknown format.
            Denied: it has another key.
            Corrupt: it is damaged.
            Overloaded: the disk is full.
        """
        make_private_folder(self._path.parent)
        with self._convert_errors():
            db = self._file.connect(isolation_level=None, check_same_thread=False, timeout=0)
            self._db = db
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
            db.execute(SQLITE_FULL_SYNC)
            db.execute("PRAGMA journal_mode = WAL")
            db.execute("PRAGMA synchronous = FULL")
            if db.execute("PRAGMA quick_check(1)").fetchone() != ("ok",):
                raise Corrupt(f"the outbox {self._path} is damaged", metadata={"path": str(self._path)})
            with self._transaction():
                for statement in _SCHEMA.split(";"):
                    db.execute(statement)
                if db.execute("SELECT 1 FROM meta LIMIT 1").fetchone() is None:
                    known = {"format": str(FORMAT).encode(), "owner": self._owner.encode(), "id": new_id}
                    self._write_meta(_NEW | known)
        self._check_owner()
        with suppress(Overloaded):  # The file works without it, but appends may be slower.
            self._upgrade()
        for entry in self.entries():
            self._count(entry)
        return self._get("id")

    def close(self) -> None:
        """Close the file."""
        if self._db is not None:
            self._db.close()
            self._db = None
        self._file.release()

    def base(self) -> Base | None:
        """Return the state that the entries build on; None if there is none yet."""
        state = self._get("base_state")
        if not state:
            return None
        seq = int(self._get("base_seq"))
        version, _, written_with = self._get("base_version", b"").partition(b" ")
        is_known = written_with == _base_mark(seq, state)
        return Base(seq, state, int(version) if is_known else None)

    def start_reconciliation(
        self, base: Base, forget: Sequence[int] = (), report: bytes = b"", *, after: int | None = None
    ) -> None:
        """Replace the base that entries build on, and remove entries.

        With a report this ends a reconciliation, and the agent is online again.

        Args:
            after: number of the last entry that does not build on the new base; None: the newest entry.
        """
        with self._convert_errors(), self._transaction():
            last = self._get("last_number") if after is None else str(after).encode()
            self._write_base(base)
            self._write_meta({"settling": b""})
            self._write_meta({"round_after": last, **({"report": report, "offline": b"0"} if report else {})})
            self._delete(forget)
        self._remove_sizes(forget)

    def migrate(self, base: Base, entries: Sequence[Entry]) -> None:
        """Replace the base and entries by the same ones in another schema version."""
        rows = [_row(entry, _encode_request(entry.mutations)) for entry in entries]
        with self._convert_errors(), self._transaction():
            self._write_base(base)
            self._connection().executemany("INSERT OR REPLACE INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
        for entry in entries:
            self._count(entry)

    def round_after(self) -> int:
        """Return the number of the last entry that does not build on the base."""
        return int(self._get("round_after"))

    def report(self) -> bytes:
        """Return the report of the last reconciliation; b"" before the first."""
        return self._get("report")

    def settling(self) -> str:
        """Return how a running reconciliation handles concurrent writes: "rebase" or "branch:<name>"; else ""."""
        return self._get("settling").decode()

    def store_reconciliation(self, how: str) -> None:
        """Store how this reconciliation handles concurrent writes, so that it continues in that way after a restart."""
        with self._convert_errors(), self._transaction():
            self._write_meta({"settling": how.encode()})

    def is_offline(self) -> bool:
        """Return whether the agent is offline by choice."""
        return self._get("offline") == b"1"

    def set_offline(self, *, offline: bool) -> None:
        """Store whether the agent is offline by choice."""
        with self._convert_errors(), self._transaction():
            self._write_meta({"offline": b"1" if offline else b"0"})

    def add(self, mutations: tuple[Mutation, ...], key: str, *, made_offline: bool) -> Entry:
        """Store mutations as a new entry.

        Raises:
            QuotaExceeded: the outbox is full.
            Overloaded: the disk is full.
        """
        held = _encode_request(mutations)
        self._check_space(len(held))
        with self._convert_errors(), self._transaction():
            number = int(self._get("last_number")) + 1
            self._write_meta({"last_number": str(number).encode()})
            entry = Entry(number, mutations, key, made_offline=made_offline, size_bytes=len(held))
            self._connection().execute("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", _row(entry, held))
        self._count(entry)
        return entry

    def update(self, *entries: Entry) -> None:
        """Store the new data of entries, all or none."""
        rows = [_row(entry, _encode_request(entry.mutations)) for entry in entries]
        with self._convert_errors(), self._transaction():
            self._connection().executemany("INSERT OR REPLACE INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
        for entry in entries:
            self._count(entry)

    def remove(self, numbers: Sequence[int]) -> None:
        """Remove entries."""
        with self._convert_errors(), self._transaction():
            self._delete(numbers)
        self._remove_sizes(numbers)

    def entries(self) -> list[Entry]:
        """Return all entries, in order.

        Raises:
            Corrupt: an entry cannot be read.
        """
        with self._convert_errors():
            return [_entry(row) for row in self._connection().execute(f"{_SELECT} ORDER BY number")]

    def _check_owner(self) -> None:
        owner, found = self._get("owner").decode(), self._get("format").decode()
        if found not in ("1", str(FORMAT)):
            raise Invalid(f"the outbox {self._path} has format {found}, but this client reads formats up to {FORMAT}")
        if owner != self._owner:
            raise Invalid(f"the outbox {self._path} belongs to {owner}, not to {self._owner}")

    def _check_space(self, size_bytes: int) -> None:
        if len(self._sizes) >= MAX_ENTRIES or self._held_bytes + size_bytes > MAX_BYTES:
            raise QuotaExceeded(
                f"the outbox is full: {len(self._sizes)} unsent entries, {self._held_bytes} bytes; "
                "reconcile, or discard refused entries",
                reason=Reason.STATE_QUOTA,
                metadata={"limit": str(MAX_ENTRIES), "limit_bytes": str(MAX_BYTES)},
            )

    def _upgrade(self) -> None:
        """Give a file of an earlier release this format, and convert its table `meta`."""
        with self._convert_errors():
            made = self._connection().execute("SELECT sql FROM sqlite_master WHERE name = 'meta'").fetchone()
            if made is None:  # SQLite found the table, but not its name in the schema
                raise Corrupt(f"the outbox {self._path} is damaged: its schema lacks a table")
            with self._transaction():
                if "WITHOUT ROWID" in made[0]:
                    for statement in _REBUILD_META.split(";"):
                        self._connection().execute(statement)
                if int(self._get("format")) != FORMAT:
                    self._write_meta({"format": str(FORMAT).encode()})

    def _delete(self, numbers: Sequence[int]) -> None:
        self._connection().executemany("DELETE FROM entries WHERE number = ?", [(number,) for number in numbers])

    def _count(self, entry: Entry) -> None:
        """Update the sizes in memory after an entry was written."""
        self._remove_sizes([entry.number])
        if entry.fate in (Fate.QUEUED, Fate.REFUSED):
            self._sizes[entry.number] = entry.size_bytes
            self._held_bytes += entry.size_bytes

    def _remove_sizes(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._held_bytes -= self._sizes.pop(number, 0)

    def _write_base(self, base: Base) -> None:
        """Write the base. Runs within a transaction."""
        version = b"" if base.version is None else b"%d %s" % (base.version, _base_mark(base.seq, base.state_json))
        seq = str(base.seq).encode()
        self._write_meta({"base_seq": seq, "base_state": base.state_json, "base_version": version})

    def _get(self, name: str, default: bytes | None = None) -> bytes:
        with self._convert_errors():
            row = self._connection().execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchone()
        if row is None and default is not None:
            return default
        if row is None:
            raise Corrupt(f"the outbox {self._path} is damaged: {name} is missing")
        value, stored = bytes(row[0][:-_SUM_BYTES]), bytes(row[0][-_SUM_BYTES:])
        if _sum(name.encode(), value).to_bytes(_SUM_BYTES, "big") != stored:
            raise Corrupt(f"the outbox {self._path} is damaged: {name} does not match its checksum")
        return value

    def _write_meta(self, values: dict[str, bytes]) -> None:
        put = "INSERT INTO meta VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value"
        self._connection().executemany(put, _meta_rows(values))

    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            raise Invalid("the outbox is closed")
        return self._db

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        db = self._connection()
        db.execute("BEGIN IMMEDIATE")
        try:
            yield
            db.execute("COMMIT")
        finally:
            if db.in_transaction:
                db.execute("ROLLBACK")

    @contextmanager
    def _convert_errors(self) -> Iterator[None]:
        """Convert SQLite's exceptions to those of the client."""
        try:
            yield
        except self._file.library.OperationalError as error:
            code: int = getattr(error, "sqlite_errorcode", 0) & 0xFF  # errors of invalid UTF-8 have no code
            if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                raise Conflict(
                    f"the outbox {self._path} is open in another process", reason=Reason.WRITER_IN_USE
                ) from error
            if code == sqlite3.SQLITE_FULL:
                raise Overloaded(
                    f"the disk has no space for the outbox {self._path}", reason=Reason.DISK_FULL
                ) from error
            if code in _CONDITIONS or (code == sqlite3.SQLITE_READONLY and not os.access(self._path, os.W_OK)):
                text = f"cannot use the outbox {self._path}: {error}. The file is unchanged; retry later"
                raise Unavailable(text, metadata={"path": str(self._path)}) from error
            raise Corrupt(f"cannot use the outbox {self._path}: {error}") from error
        except (self._file.library.DatabaseError, UnicodeDecodeError) as error:  # messages can contain damaged names
            raise Corrupt(f"the outbox {self._path} is damaged: {error}") from error


def _encode_request(mutations: tuple[Mutation, ...]) -> bytes:
    """Encode mutations as an append request, which can be decoded again."""
    return state_pb2.AppendRequest(mutations=map(convert.mutation_message, mutations)).SerializeToString()


def _row(entry: Entry, held: bytes) -> tuple[object, ...]:
    known = (entry.attempt, str(entry.fate), entry.seq, entry.branch, entry.reason, int(entry.made_offline))
    row = (entry.number, held, entry.key, *known)
    return *row, _sum(*(repr(column).encode() for column in row))


def _meta_rows(values: dict[str, bytes]) -> list[tuple[str, bytes]]:
    return [(name, value + _sum(name.encode(), value).to_bytes(_SUM_BYTES, "big")) for name, value in values.items()]


def _base_mark(seq: int, state_json: bytes) -> bytes:
    """Return a text that belongs to a base: an older client may have replaced it, and left its schema version."""
    return b"%d" % _sum(str(seq).encode(), state_json)


def _sum(*parts: bytes) -> int:
    """Return the CRC-32 of the parts. SQLite verifies the structure of pages, but not their content."""
    running = 0
    for part in parts:
        running = zlib.crc32(part, zlib.crc32(len(part).to_bytes(8, "big"), running))
    return running


def _entry(row: tuple[int, bytes, str, bytes, str, int, str, str, int, int]) -> Entry:
    number, held, key, attempt, fate, seq, branch, reason, offline, stored = row
    if _sum(*(repr(column).encode() for column in row[:-1])) != stored:
        raise Corrupt(f"entry {number} of the outbox does not match its checksum")
    try:
        mutations = tuple(map(convert.mutation, state_pb2.AppendRequest.FromString(held).mutations))
        return Entry(number, mutations, key, attempt, Fate(fate), seq, branch, reason, bool(offline), len(held))
    except (DecodeError, ValueError) as error:
        raise Corrupt(f"cannot read entry {number} of the outbox: {error}") from error
