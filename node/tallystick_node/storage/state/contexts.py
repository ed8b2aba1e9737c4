"""Tables and queries of shared contexts (CRDT documents) in SQLite.

They have the committed records; the documents themselves are stored elsewhere. Rows are written at once, because there
are few. `epoch` is the generation of a document, and its base is the content that the generation started with.
"""

from __future__ import annotations

import hashlib
from collections.abc import Generator, Sequence
from contextlib import closing
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec.structs import astuple

from tallystick_node.core import limits
from tallystick_node.core.contexts import ContextRecord, DeletedContext, VersionRecord, WriterIdsEvent
from tallystick_node.core.types import Target
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import ALL_NAMES, NameRange, Page, take_page
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value

_CONTEXT_UPSERT: Final = (
    "INSERT INTO contexts VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (guid) DO UPDATE SET"
    " epoch = excluded.epoch, seal = excluded.seal, changed_unix_ms = excluded.changed_unix_ms,"
    " position = excluded.position, schema = excluded.schema, sum = excluded.sum"
)

CONTEXT_TABLES: Final = (
    """CREATE TABLE contexts (
        guid BLOB PRIMARY KEY,
        namespace TEXT NOT NULL, name TEXT NOT NULL, epoch INTEGER NOT NULL, seal INTEGER NOT NULL,
        actor TEXT NOT NULL, time_unix_ms INTEGER NOT NULL, changed_unix_ms INTEGER NOT NULL,
        position INTEGER NOT NULL, fingerprint BLOB NOT NULL, schema BLOB NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (namespace, name)) STRICT""",
    """CREATE TABLE bases (
        guid BLOB PRIMARY KEY, epoch INTEGER NOT NULL, base BLOB NOT NULL, sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE context_deletions (
        position INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, name TEXT NOT NULL, guid BLOB NOT NULL UNIQUE, sum INTEGER NOT NULL) STRICT""",
    "CREATE INDEX context_deletions_by_name ON context_deletions (namespace, name, position)",
    """CREATE TABLE writers (
        first INTEGER PRIMARY KEY,
        count INTEGER NOT NULL, namespace TEXT NOT NULL, actor TEXT NOT NULL, position INTEGER NOT NULL,
        sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE versions (
        position INTEGER PRIMARY KEY,
        guid BLOB NOT NULL, name TEXT NOT NULL, epoch INTEGER NOT NULL, cursor BLOB NOT NULL,
        namespace TEXT NOT NULL, agent TEXT NOT NULL, branch TEXT NOT NULL, checkpoint TEXT NOT NULL,
        actor TEXT NOT NULL, time_unix_ms INTEGER NOT NULL, digest BLOB NOT NULL, size_bytes INTEGER NOT NULL,
        content BLOB NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (guid, name)) STRICT""",
)
"""Tables of shared contexts."""

CONTEXT_SELECT: Final = (
    "SELECT guid, namespace, name, epoch, seal, actor, time_unix_ms, changed_unix_ms, position, fingerprint, schema,"
    " sum FROM contexts"
)
"""Start of each query whose rows `context_of` reads."""

DELETION_SELECT: Final = "SELECT position, namespace, name, guid, sum FROM context_deletions"
"""Start of each query whose rows `deletion_of` reads."""

VERSION_SELECT: Final = (
    "SELECT position, guid, name, epoch, cursor, namespace, agent, branch, checkpoint, actor, time_unix_ms, digest,"
    " size_bytes, sum FROM versions"
)
"""Start of each query whose rows `version_of` reads."""

WRITERS_SELECT: Final = "SELECT first, count, namespace, actor, position, sum FROM writers"
"""Start of each query whose rows `writers_of` reads."""

_NO_TARGET: Final = ("", "", "")


class SqlContextTables:
    """SQLite implementation of `tallystick_node.core.state_machine.ContextTables`."""

    def __init__(self, sql: SqliteConnection) -> None:
        self._sql = sql

    def context(self, guid: bytes) -> ContextRecord | None:
        row = self._sql.row(f"{CONTEXT_SELECT} WHERE guid = ?", (guid,))
        if row is None:
            return None
        record = context_of(self._sql, row)
        self._check("a context", record.guid == guid)
        return record

    def named(self, namespace: str, name: str) -> ContextRecord | None:
        row = self._sql.row(f"{CONTEXT_SELECT} WHERE namespace = ? AND name = ?", (namespace, name))
        if row is None:
            return None
        record = context_of(self._sql, row)
        self._check("a context", (record.namespace, record.name) == (namespace, name))
        return record

    def save(self, record: ContextRecord) -> None:
        row = _context_row(record)
        self._sql.execute(_CONTEXT_UPSERT, row)

    def base(self, guid: bytes) -> bytes:
        row = self._sql.row("SELECT guid, epoch, base, sum FROM bases WHERE guid = ?", (guid,))
        if row is None:
            raise DatabaseDamagedError(self._sql.path, f"context {guid.hex()} has no base")
        *columns, stored = row
        check_sum(self._sql.path, "the base of a context", stored, *columns)
        self._check("the base of a context", columns[0] == guid)
        base: bytes = columns[2]
        return base

    def base_of(self, guid: bytes, epoch: int) -> bytes | None:
        """Return the base of this generation, or None if it is not the current one."""
        row = self._sql.row("SELECT guid, epoch, base, sum FROM bases WHERE guid = ? AND epoch = ?", (guid, epoch))
        if row is None:
            return None
        *columns, stored = row
        check_sum(self._sql.path, "the base of a context", stored, *columns)
        base: bytes = columns[2]
        return base

    def save_base(self, guid: bytes, epoch: int, base: bytes) -> None:
        self._sql.execute("INSERT OR REPLACE INTO bases VALUES (?, ?, ?, ?)", _base_row(guid, epoch, base))

    def delete(self, record: ContextRecord, position: int) -> None:
        for table in ("contexts", "bases", "versions"):
            self._sql.execute(f"DELETE FROM {table} WHERE guid = ?", (record.guid,))  # noqa: S608
        row = _deletion_row(DeletedContext(position, record.namespace, record.name, record.guid))
        self._sql.execute("INSERT INTO context_deletions VALUES (?, ?, ?, ?, ?)", row)

    def deletion(self, guid: bytes) -> DeletedContext | None:
        row = self._sql.row(f"{DELETION_SELECT} WHERE guid = ?", (guid,))
        if row is None:
            return None
        deletion = deletion_of(self._sql, row)
        self._check("the deletion of a context", deletion.guid == guid)
        return deletion

    def newest_deletion(self, namespace: str, name: str) -> DeletedContext | None:
        row = self._sql.row(
            f"{DELETION_SELECT} WHERE namespace = ? AND name = ? ORDER BY position DESC LIMIT 1", (namespace, name)
        )
        if row is None:
            return None
        deletion = deletion_of(self._sql, row)
        self._check("the deletion of a context", (deletion.namespace, deletion.name) == (namespace, name))
        return deletion

    def next_writer(self) -> int:
        row = self._sql.row(f"{WRITERS_SELECT} ORDER BY first DESC LIMIT 1")
        if row is None:
            return limits.FIRST_WRITER
        first, count, *_ = writers_of(self._sql, row)
        return first + count

    def add_writers(self, event: WriterIdsEvent) -> None:
        self._sql.execute("INSERT INTO writers VALUES (?, ?, ?, ?, ?, ?)", _writers_row(event))

    def version(self, guid: bytes, name: str) -> VersionRecord | None:
        row = self._sql.row(f"{VERSION_SELECT} WHERE guid = ? AND name = ?", (guid, name))
        if row is None:
            return None
        version = version_of(self._sql, row)
        self._check("a version", (version.guid, version.name) == (guid, name))
        return version

    def add_version(self, version: VersionRecord, content: bytes) -> None:
        row = _version_row(version, content)
        self._sql.execute("INSERT INTO versions VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", row)

    def _check(self, what: str, is_it: bool) -> None:
        if not is_it:
            raise DatabaseDamagedError(self._sql.path, f"a lookup of {what} returned another row")


class Owner(NamedTuple):
    """The namespace and the actor that a writer id was allocated to."""

    namespace: str
    actor: str


class ContextQueries:
    """Queries of contexts, on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, tables: SqlContextTables) -> None:
        self._sql = sql
        self._tables = tables

    def context(self, guid: bytes) -> ContextRecord | None:
        """Return a context by its guid, or None."""
        return self._tables.context(guid)

    def named(self, namespace: str, name: str) -> ContextRecord | None:
        """Return the context with that name, or None."""
        return self._tables.named(namespace, name)

    def contexts(
        self, namespace: str, prefix: str, after: str, limit: int, within: NameRange = ALL_NAMES
    ) -> Page[ContextRecord]:
        """Return the contexts of a namespace whose names start with `prefix` and sort after `after`, by name."""
        rows = self._sql.each(
            f"{CONTEXT_SELECT} WHERE namespace = ? AND name >= ? AND name < ? AND name > ? ORDER BY name LIMIT ?",
            (namespace, *within.cut(*NameRange.with_prefix(prefix)), after, limit + 1),
        )
        page = self._contexts(rows, limit)
        self._check_order([after, *(record.name for record in page.items)])
        return page

    def documents(self, after_guid: bytes, limit: int) -> Page[ContextRecord]:
        """Return the contexts of all namespaces by guid, after a guid (empty: from the first)."""
        rows = self._sql.each(f"{CONTEXT_SELECT} WHERE guid > ? ORDER BY guid LIMIT ?", (after_guid, limit + 1))
        page = self._contexts(rows, limit)
        self._check_order([after_guid, *(record.guid for record in page.items)])
        return page

    def was_deleted(self, guid: bytes) -> bool:
        """Return whether a context with that guid existed and was deleted."""
        return self._tables.deletion(guid) is not None

    def base(self, guid: bytes) -> bytes | None:
        """Return the base of the current generation, an update or empty, or None if the context was deleted.

        A caller that was notified of its creation may ask after the deletion, because one batch can apply both.
        """
        return self._tables.base(guid) if self._tables.context(guid) is not None else None

    def base_of(self, guid: bytes, epoch: int) -> bytes | None:
        """Return the base of this generation, an update or empty, or None if it is not the current one."""
        return self._tables.base_of(guid, epoch)

    def owner(self, writer: int) -> Owner | None:
        """Return the owner of a writer id, or None if it was never allocated."""
        row = self._sql.row(f"{WRITERS_SELECT} WHERE first <= ? ORDER BY first DESC LIMIT 1", (writer,))
        if row is None:
            return None
        first, count, namespace, actor, _ = writers_of(self._sql, row)
        return Owner(namespace, actor) if first <= writer < first + count else None

    def version(self, guid: bytes, name: str) -> VersionRecord | None:
        """Return a saved version of a context, without its content, or None."""
        return self._tables.version(guid, name)

    def version_content(self, version: VersionRecord) -> bytes:
        """Return the content of a version, as it was saved."""
        row = self._sql.row("SELECT content FROM versions WHERE position = ?", (version.position,))
        if row is None:
            raise DatabaseDamagedError(self._sql.path, f"the version at position {version.position} is missing")
        return check_content(self._sql, version, row[0])

    def versions(self, guid: bytes, after: str, limit: int) -> Page[VersionRecord]:
        """Return the versions of a context whose names sort after `after`, by name."""
        rows = self._sql.each(
            f"{VERSION_SELECT} WHERE guid = ? AND name > ? ORDER BY name LIMIT ?", (guid, after, limit + 1)
        )
        with closing(rows):
            found = (version_of(self._sql, row) for row in rows)
            page = take_page(found, limit, limits.PAGE_BYTES, lambda version: len(version.cursor))
        self._check_order([after, *(version.name for version in page.items)])
        return page

    def _contexts(self, rows: Generator[Row], limit: int) -> Page[ContextRecord]:
        with closing(rows):
            found = (context_of(self._sql, row) for row in rows)
            return take_page(found, limit, limits.PAGE_BYTES, lambda record: len(record.schema))

    def _check_order[Key: (str, bytes)](self, keys: Sequence[Key]) -> None:
        """Raise DatabaseDamagedError if keys are not ascending: a damaged page may return other rows, or one twice."""
        if any(before >= after for before, after in pairwise(keys)):
            raise DatabaseDamagedError(self._sql.path, "the contexts are not in order")


def context_of(sql: SqliteConnection, row: Row) -> ContextRecord:
    """Return a context from its row. All functions that read rows raise DatabaseDamagedError if the row is damaged."""
    *columns, stored = row
    check_sum(sql.path, "the record of a context", stored, *columns)
    return ContextRecord(*columns)


def deletion_of(sql: SqliteConnection, row: Row) -> DeletedContext:
    *columns, stored = row
    check_sum(sql.path, "the deletion of a context", stored, *columns)
    return DeletedContext(*columns)


def version_of(sql: SqliteConnection, row: Row) -> VersionRecord:
    """Return a version without its content, which the checksum doesn't cover: it has a digest."""
    *columns, stored = row
    check_sum(sql.path, "a version of a context", stored, *columns)
    position, guid, name, epoch, cursor, *target = columns[:8]
    named = Target(*target) if tuple(target) != _NO_TARGET else None
    return VersionRecord(position, guid, name, epoch, cursor, named, *columns[8:])


def check_content(sql: SqliteConnection, version: VersionRecord, content: bytes) -> bytes:
    """Return the content of a version after verifying its digest."""
    if type(content) is not bytes or hashlib.sha256(content).digest() != version.digest:
        raise DatabaseDamagedError(
            sql.path, f"the content of the version at position {version.position} does not match its hash"
        )
    return content


def writers_of(sql: SqliteConnection, row: Row) -> tuple[int, int, str, str, int]:
    """Return a range of writer ids: first, count, namespace, actor, position."""
    first, count, namespace, actor, position, stored = row
    check_sum(sql.path, "a range of writer ids", stored, first, count, namespace, actor, position)
    return first, count, namespace, actor, position


def _context_row(record: ContextRecord) -> tuple[Value, ...]:
    return _summed(astuple(record))


def _deletion_row(deletion: DeletedContext) -> tuple[Value, ...]:
    return _summed(astuple(deletion))


def _version_row(version: VersionRecord, content: bytes) -> tuple[Value, ...]:
    columns: tuple[Value, ...] = (
        version.position,
        version.guid,
        version.name,
        version.epoch,
        version.cursor,
        *(version.target or _NO_TARGET),
        version.checkpoint,
        version.actor,
        version.time_unix_ms,
        version.digest,
        version.size_bytes,
    )
    return (*columns, content, row_sum(*columns))


def _writers_row(event: WriterIdsEvent) -> tuple[Value, ...]:
    return _summed((event.first, event.count, event.namespace, event.actor, event.position))


def _base_row(guid: bytes, epoch: int, base: bytes) -> tuple[Value, ...]:
    return _summed((guid, epoch, base))


def _summed(row: tuple[Value, ...]) -> tuple[Value, ...]:
    return (*row, row_sum(*row))
