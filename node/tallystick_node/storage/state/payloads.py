"""Tables and queries of payloads in SQLite.

- Rows are written at once, because payloads are large and rarely referenced.
- One statement removes all references of a log. The reference counts of the payloads are then changed one by one.
- Payloads and chunks without references are deleted. So the verification counts all references again: a wrong count
  could delete data that is still in use.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from typing import Final

import orjson

from tallystick_node.core import payloads
from tallystick_node.core.payloads import ChunkRecord, PayloadRecord, PayloadUsage, chunks_of, payload_id
from tallystick_node.storage.checksums import check_sum, chunk_sum, row_sum, step_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import Page
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection, Value

_LOOKED_UP_AT_ONCE: Final = 500
"""Number of chunks in one query."""

_COUNTED: Final = "SELECT position, id, count(*) FROM payload_refs JOIN payloads ON position = payload"
_OF_AGENT: Final = "log IN (SELECT number FROM logs WHERE namespace = ? AND agent = ?)"
_OF_LOG: Final = "log = ?"
_BELOW: Final = "log = ? AND seq < ? AND seq NOT IN (SELECT value FROM json_each(?))"

PAYLOAD_TABLES: Final = (
    """CREATE TABLE payload_usage (
        namespace TEXT PRIMARY KEY, stored_bytes INTEGER NOT NULL, sum INTEGER NOT NULL) STRICT, WITHOUT ROWID""",
    """CREATE TABLE payloads (
        position INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, id BLOB NOT NULL, size_bytes INTEGER NOT NULL, chunks INTEGER NOT NULL,
        refs INTEGER NOT NULL, created_unix_ms INTEGER NOT NULL, touched_unix_ms INTEGER NOT NULL,
        actor TEXT NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (namespace, id)) STRICT""",
    "CREATE INDEX unreferenced_payloads ON payloads (namespace, touched_unix_ms, position) WHERE refs = 0",
    """CREATE TABLE manifests (
        position INTEGER PRIMARY KEY, manifest BLOB NOT NULL, sum INTEGER NOT NULL) STRICT""",
    """CREATE TABLE chunks (
        number INTEGER PRIMARY KEY,
        namespace TEXT NOT NULL, hash BLOB NOT NULL, size_bytes INTEGER NOT NULL, holders INTEGER NOT NULL,
        touched_unix_ms INTEGER NOT NULL, sum INTEGER NOT NULL,
        UNIQUE (namespace, hash)) STRICT""",
    "CREATE INDEX unheld_chunks ON chunks (namespace, touched_unix_ms, number) WHERE holders = 0",
    "CREATE TABLE chunk_contents (number INTEGER PRIMARY KEY, content BLOB NOT NULL, sum INTEGER NOT NULL) STRICT",
    """CREATE TABLE payload_refs (
        log INTEGER NOT NULL, seq INTEGER NOT NULL, payload INTEGER NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (log, seq, payload)) STRICT, WITHOUT ROWID""",
)
"""Tables of payloads.

- Manifests and the contents of chunks have their own tables, because SQLite writes a changed row as a whole.
- The content of a chunk is verified by its hash, a manifest by the id of its payload.
- Chunk numbers are used only in these tables.
"""

PAYLOAD_SELECT: Final = (
    "SELECT position, namespace, id, size_bytes, chunks, refs, created_unix_ms, touched_unix_ms, actor, sum"
    " FROM payloads"
)
"""Start of each query whose rows `payload_of` reads. Only with `refs = 0` it uses the partial index."""

_CHUNK_SELECT: Final = "SELECT number, namespace, hash, size_bytes, holders, touched_unix_ms, sum FROM chunks"
"""Start of each query whose rows `chunk_of` reads. Only with `holders = 0` it uses the partial index."""

_USAGE_SELECT: Final = "SELECT namespace, stored_bytes, sum FROM payload_usage"
"""Start of each query whose rows `_usage_of` reads."""

_PAYLOAD_UPSERT: Final = "INSERT OR REPLACE INTO payloads VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_CHUNK_INSERT: Final = "INSERT INTO chunks VALUES (?, ?, ?, ?, ?, ?, ?)"
_CHUNK_UPDATE: Final = "UPDATE chunks SET holders = ?, touched_unix_ms = ?, sum = ? WHERE number = ?"


class SqlPayloadTables:
    """SQLite implementation of `tallystick_node.core.payloads.PayloadTables`.

    Args:
        flush: writes buffered rows to the database.
    """

    def __init__(self, sql: SqliteConnection, flush: Callable[[], None] = lambda: None) -> None:
        self._sql = sql
        self._flush = flush

    def usage(self, namespace: str) -> PayloadUsage:
        row = self._sql.row(f"{_USAGE_SELECT} WHERE namespace = ?", (namespace,))
        if row is None:
            return PayloadUsage(namespace)
        usage = _usage_of(self._sql, row)
        self._check("the size of a namespace's payloads", usage.namespace == namespace)
        return usage

    def save_usage(self, usage: PayloadUsage) -> None:
        if usage.stored_bytes:
            self._sql.execute("INSERT OR REPLACE INTO payload_usage VALUES (?, ?, ?)", _usage_row(usage))
        else:
            self._sql.execute("DELETE FROM payload_usage WHERE namespace = ?", (usage.namespace,))

    def payload(self, namespace: str, payload_id: bytes) -> PayloadRecord | None:
        row = self._sql.row(f"{PAYLOAD_SELECT} WHERE namespace = ? AND id = ?", (namespace, payload_id))
        if row is None:
            return None
        record = payload_of(self._sql, row)
        self._check("a payload", (record.namespace, record.id) == (namespace, payload_id))
        return record

    def manifest(self, record: PayloadRecord) -> bytes:
        row = self._sql.row("SELECT * FROM manifests WHERE position = ?", (record.position,))
        return manifest_of(self._sql, row, record)

    def add(self, record: PayloadRecord, manifest: bytes) -> None:
        self._sql.execute(
            "INSERT INTO manifests VALUES (?, ?, ?)", (record.position, manifest, row_sum(record.position, manifest))
        )
        self.save(record)

    def save(self, record: PayloadRecord) -> None:
        self._sql.execute(_PAYLOAD_UPSERT, _payload_row(record))

    def remove(self, record: PayloadRecord) -> None:
        for table in ("manifests", "payloads"):
            self._sql.execute(f"DELETE FROM {table} WHERE position = ?", (record.position,))  # noqa: S608

    def unreferenced(self, namespace: str, before_unix_ms: int, limit: int) -> Sequence[PayloadRecord]:
        rows = self._sql.rows(
            f"{PAYLOAD_SELECT} WHERE refs = 0 AND namespace = ? AND touched_unix_ms < ?"
            " ORDER BY touched_unix_ms, position LIMIT ?",
            (namespace, min(before_unix_ms, MAX_INTEGER), limit),
        )
        found = [payload_of(self._sql, row) for row in rows]
        self._check("payloads without references", not any(each.references for each in found))
        return found

    def chunks(self, namespace: str, hashes: Collection[bytes]) -> Mapping[bytes, ChunkRecord]:
        found: dict[bytes, ChunkRecord] = {}
        wanted = list(hashes)
        for first in range(0, len(wanted), _LOOKED_UP_AT_ONCE):
            some = wanted[first : first + _LOOKED_UP_AT_ONCE]
            which = ",".join("?" * len(some))
            for row in self._sql.rows(f"{_CHUNK_SELECT} WHERE namespace = ? AND hash IN ({which})", (namespace, *some)):
                record = chunk_of(self._sql, row)
                self._check("a chunk", record.namespace == namespace and record.hash in hashes)
                found[record.hash] = record
        return found

    def add_chunk(self, namespace: str, digest: bytes, content: bytes, time_unix_ms: int) -> None:
        row = self._sql.row("SELECT max(number) FROM chunks")
        number = (row[0] or 0) + 1 if row is not None else 1
        self._sql.execute("INSERT INTO chunk_contents VALUES (?, ?, ?)", (number, content, row_sum(number, content)))
        record = ChunkRecord(number, namespace, digest, len(content), 0, time_unix_ms)
        self._sql.execute(_CHUNK_INSERT, _chunk_row(record))

    def save_chunks(self, records: Sequence[ChunkRecord]) -> None:
        self._sql.execute_many(_CHUNK_UPDATE, [_chunk_update(record) for record in records])

    def remove_chunks(self, records: Sequence[ChunkRecord]) -> None:
        numbers: list[tuple[Value, ...]] = [(record.number,) for record in records]
        for table in ("chunk_contents", "chunks"):
            self._sql.execute_many(f"DELETE FROM {table} WHERE number = ?", numbers)  # noqa: S608

    def unused_chunks(self, namespace: str, before_unix_ms: int, limit: int) -> Sequence[ChunkRecord]:
        rows = self._sql.rows(
            f"{_CHUNK_SELECT} WHERE holders = 0 AND namespace = ? AND touched_unix_ms < ?"
            " ORDER BY touched_unix_ms, number LIMIT ?",
            (namespace, min(before_unix_ms, MAX_INTEGER), limit),
        )
        found = [chunk_of(self._sql, row) for row in rows]
        self._check("chunks without a payload", not any(each.holders for each in found))
        return found

    def add_reference(self, log_number: int, seq: int, position: int) -> bool:
        known = "SELECT 1 FROM payload_refs WHERE log = ? AND seq = ? AND payload = ?"
        if self._sql.row(known, (log_number, seq, position)) is not None:
            return False
        self._sql.execute("INSERT INTO payload_refs VALUES (?, ?, ?, ?)", reference_row(log_number, seq, position))
        return True

    def remove_references_of_agent(self, namespace: str, agent: str) -> Mapping[bytes, int]:
        self._flush()
        return self._remove_references(_OF_AGENT, (namespace, agent))

    def remove_references(self, log_number: int) -> Mapping[bytes, int]:
        return self._remove_references(_OF_LOG, (log_number,))

    def remove_references_at(self, log_number: int, seq: int, staying: Collection[bytes]) -> Mapping[bytes, int]:
        rows = self._sql.rows(f"{_COUNTED} WHERE log = ? AND seq = ? GROUP BY payload", (log_number, seq))
        gone = {payload: (log_number, seq, position) for position, payload, _ in rows if payload not in staying}
        self._sql.execute_many("DELETE FROM payload_refs WHERE log = ? AND seq = ? AND payload = ?", gone.values())
        return dict.fromkeys(gone, 1)

    def remove_references_below(self, log_number: int, seq: int, staying: Collection[int]) -> Mapping[bytes, int]:
        return self._remove_references(_BELOW, (log_number, seq, orjson.dumps(sorted(staying)).decode()))

    def _remove_references(self, which: str, values: tuple[Value, ...]) -> Mapping[bytes, int]:
        rows = self._sql.rows(f"{_COUNTED} WHERE {which} GROUP BY payload ORDER BY payload", values)
        if rows:
            self._sql.execute(f"DELETE FROM payload_refs WHERE {which}", values)  # noqa: S608
        return {payload: count for _, payload, count in rows}

    def _check(self, what: str, is_it: bool) -> None:
        if not is_it:
            raise DatabaseDamagedError(self._sql.path, f"a lookup of {what} returned another row")


class PayloadQueries:
    """Queries of payloads, on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, tables: SqlPayloadTables) -> None:
        self._sql = sql
        self._tables = tables

    def payload(self, namespace: str, payload_id: bytes) -> PayloadRecord | None:
        """Return the payload with that id, or None."""
        return self._tables.payload(namespace, payload_id)

    def manifest(self, record: PayloadRecord) -> bytes:
        """Return the manifest of a payload, which lists its chunks."""
        return self._tables.manifest(record)

    def payloads(self, namespace: str, after: bytes, limit: int) -> Page[PayloadRecord]:
        """Return the payloads of a namespace whose ids sort after `after`, by id."""
        rows = self._sql.rows(
            f"{PAYLOAD_SELECT} WHERE namespace = ? AND id > ? ORDER BY id LIMIT ?", (namespace, after, limit + 1)
        )
        return Page([payload_of(self._sql, row) for row in rows[:limit]], len(rows) > limit)

    def usage(self, namespace: str) -> PayloadUsage:
        """Return the stored size of a namespace's payloads."""
        return self._tables.usage(namespace)

    def usages(self, after: str, limit: int) -> Page[PayloadUsage]:
        """Return the stored sizes of the namespaces that have payloads, by name, after the name `after`."""
        rows = self._sql.rows(f"{_USAGE_SELECT} WHERE namespace > ? ORDER BY namespace LIMIT ?", (after, limit + 1))
        return Page([_usage_of(self._sql, row) for row in rows[:limit]], len(rows) > limit)

    def missing(self, namespace: str, hashes: Sequence[bytes]) -> list[bytes]:
        """Return those of the chunks that are not stored, in order and without duplicates."""
        wanted = dict.fromkeys(hashes)
        found = self._tables.chunks(namespace, wanted)
        return [each for each in wanted if each not in found]

    def chunk(self, namespace: str, digest: bytes) -> ChunkRecord | None:
        """Return a chunk without its content, or None."""
        return self._tables.chunks(namespace, [digest]).get(digest)

    def content(self, chunk: ChunkRecord) -> bytes:
        """Return the content of a chunk."""
        row = self._sql.row("SELECT * FROM chunk_contents WHERE number = ?", (chunk.number,))
        return content_of(self._sql, row, chunk.hash)

    def is_collectable(self, namespace: str, before_unix_ms: int) -> bool:
        """Return whether the namespace has payloads or chunks to delete."""
        return bool(
            self._tables.unreferenced(namespace, before_unix_ms, 1)
            or self._tables.unused_chunks(namespace, before_unix_ms, 1)
        )


_HIDDEN = {
    "a payload without references": "SELECT count(*) FROM payloads {} WHERE refs = 0",
    "a chunk without a payload": "SELECT count(*) FROM chunks {} WHERE holders = 0",
}
"""Queries whose result must be the same with and without an index."""


def check_payloads(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if the stored data of payloads is damaged or incomplete."""
    stored_bytes: Counter[str] = Counter()
    holders = _check_payloads(sql, _references(sql), stored_bytes)
    _check_chunks(sql, holders, stored_bytes)
    with closing(sql.each(_USAGE_SELECT)) as rows:
        usages = {usage.namespace: usage.stored_bytes for usage in (_usage_of(sql, row) for row in rows)}
    if usages != dict(stored_bytes):
        raise DatabaseDamagedError(sql.path, "the stored size of a namespace's payloads is wrong")
    for what, query in _HIDDEN.items():
        if sql.row(query.format("")) != sql.row(query.format("NOT INDEXED")):
            raise DatabaseDamagedError(sql.path, f"{what} is missing in its index")


def payload_of(sql: SqliteConnection, row: Row) -> PayloadRecord:
    """Return a payload from its row. All functions that read rows raise DatabaseDamagedError if the row is damaged."""
    *columns, stored = row
    check_sum(sql.path, "the record of a payload", stored, *columns)
    return PayloadRecord(*columns)


def chunk_of(sql: SqliteConnection, row: Row) -> ChunkRecord:
    """Return a chunk without its content."""
    columns, stored = row[:-1], row[-1]
    try:
        is_valid = chunk_sum(columns) == stored
    except TypeError, AttributeError:  # damage changed a type
        is_valid = False
    if not is_valid:
        raise DatabaseDamagedError(sql.path, "the record of a chunk does not match its checksum")
    return ChunkRecord._make(columns)


def content_of(sql: SqliteConnection, row: Row | None, digest: bytes) -> bytes:
    """Return the content of the chunk with that hash, from a row of `chunk_contents`: number, content, checksum."""
    if row is None or type(row[1]) is not bytes or hashlib.sha256(row[1]).digest() != digest:
        raise DatabaseDamagedError(sql.path, f"chunk {digest.hex()} has no content")
    check_sum(sql.path, "the content of a chunk", row[2], row[0], row[1])
    content: bytes = row[1]
    return content


def manifest_of(sql: SqliteConnection, row: Row | None, record: PayloadRecord) -> bytes:
    """Return the manifest of a payload, from a row of `manifests`: position, manifest, checksum."""
    if row is None or type(row[1]) is not bytes or payload_id(row[1]) != record.id:
        raise DatabaseDamagedError(sql.path, f"payload {record.id.hex()} has no manifest")
    check_sum(sql.path, "a manifest", row[2], row[0], row[1])
    manifest: bytes = row[1]
    return manifest


def reference_row(log_number: int, seq: int, position: int) -> tuple[Value, ...]:
    """Return the row for a reference from a log to a payload."""
    row = (log_number, seq, position)
    return (*row, step_sum(row))


def check_reference(sql: SqliteConnection, row: Row) -> tuple[int, int, int]:
    """Verify a row of `payload_refs`, and return its log, sequence number and payload."""
    log, seq, position, stored = row
    if step_sum((log, seq, position)) != stored:
        raise DatabaseDamagedError(sql.path, "a reference to a payload does not match its checksum")
    return log, seq, position


def _payload_row(record: PayloadRecord) -> tuple[Value, ...]:
    return (*record, row_sum(*record))


def _chunk_row(record: ChunkRecord) -> tuple[Value, ...]:
    return (*record, chunk_sum(record))


def _chunk_update(record: ChunkRecord) -> tuple[Value, ...]:
    """Return the values for `_CHUNK_UPDATE`."""
    return (record.holders, record.touched_unix_ms, chunk_sum(record), record.number)


def _usage_of(sql: SqliteConnection, row: Row) -> PayloadUsage:
    """Return the stored size of a namespace's payloads."""
    *columns, stored = row
    check_sum(sql.path, "the size of a namespace's payloads", stored, *columns)
    return PayloadUsage(*columns)


def _usage_row(usage: PayloadUsage) -> tuple[Value, ...]:
    return (*usage, row_sum(*usage))


def _references(sql: SqliteConnection) -> Counter[int]:
    """Count the references to each payload, and check that their logs exist."""
    found: Counter[int] = Counter()
    with closing(sql.each("SELECT log, seq, payload, sum FROM payload_refs")) as rows:
        for row in rows:
            log, _, position = check_reference(sql, row)
            found[position] += 1
            if sql.row("SELECT 1 FROM logs WHERE number = ?", (log,)) is None:
                raise DatabaseDamagedError(sql.path, f"log {log} refers to a payload, but does not exist")
    return found


def _check_payloads(
    sql: SqliteConnection, references: Counter[int], stored_bytes: Counter[str]
) -> Counter[tuple[str, bytes]]:
    """Check all payloads, and return the number of payloads that have each chunk."""
    tables = SqlPayloadTables(sql)
    holders: Counter[tuple[str, bytes]] = Counter()
    with closing(sql.each(PAYLOAD_SELECT)) as rows:
        for row in rows:
            record = payload_of(sql, row)
            named = chunks_of(tables.manifest(record))
            sizes = (sum(ref.size_bytes for ref in named), len(named), references.pop(record.position, 0))
            if sizes != (record.size_bytes, record.chunks, record.references):
                raise DatabaseDamagedError(sql.path, f"payload {record.id.hex()} does not match its record")
            if sql.row("SELECT hash FROM events WHERE position = ? AND kind = 15", (record.position,)) != (record.id,):
                raise DatabaseDamagedError(sql.path, f"payload {record.id.hex()} has no event")
            holders.update({(record.namespace, ref.hash) for ref in named})
            stored_bytes[record.namespace] += payloads.payload_cost_bytes(record)
    if references:
        raise DatabaseDamagedError(sql.path, "a payload with references is missing")
    if sql.row("SELECT count(*) FROM manifests") != sql.row("SELECT count(*) FROM payloads"):
        raise DatabaseDamagedError(sql.path, "a manifest belongs to no payload")
    return holders


def _check_chunks(sql: SqliteConnection, holders: Counter[tuple[str, bytes]], stored_bytes: Counter[str]) -> None:
    with closing(sql.each(_CHUNK_SELECT)) as rows:
        for row in rows:
            chunk = chunk_of(sql, row)
            if holders.pop((chunk.namespace, chunk.hash), 0) != chunk.holders:
                raise DatabaseDamagedError(sql.path, f"chunk {chunk.hash.hex()} has a wrong reference count")
            content_of(sql, sql.row("SELECT * FROM chunk_contents WHERE number = ?", (chunk.number,)), chunk.hash)
            stored_bytes[chunk.namespace] += payloads.chunk_cost_bytes(chunk.size_bytes)
    if holders:
        raise DatabaseDamagedError(sql.path, "a chunk of a payload is missing")
    if sql.row("SELECT count(*) FROM chunk_contents") != sql.row("SELECT count(*) FROM chunks"):
        raise DatabaseDamagedError(sql.path, "the content of a chunk belongs to no chunk")
