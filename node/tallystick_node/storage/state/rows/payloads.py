"""Tables and events of payloads.

- Manifests and the contents of chunks have their own tables, because SQLite writes a changed row as a whole.
- The content of a chunk is verified by its hash, a manifest by the id of its payload.
- Chunk numbers are used only in these tables.
"""

from __future__ import annotations

import hashlib
from typing import Final

from tallystick_node.core.payloads import (
    ChunkRecord,
    PayloadRecord,
    PayloadUsage,
    payload_id,
)
from tallystick_node.storage.checksums import check_sum, chunk_sum, row_sum, step_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value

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
"""Tables of payloads, added in format 4."""

PAYLOAD_SELECT: Final = (
    "SELECT position, namespace, id, size_bytes, chunks, refs, created_unix_ms, touched_unix_ms, actor, sum"
    " FROM payloads"
)
"""Start of each query whose rows `payload_of` reads. Only with `refs = 0` it uses the partial index."""

CHUNK_SELECT: Final = "SELECT number, namespace, hash, size_bytes, holders, touched_unix_ms, sum FROM chunks"
"""Start of each query whose rows `chunk_of` reads. Only with `holders = 0` it uses the partial index."""

USAGE_SELECT: Final = "SELECT namespace, stored_bytes, sum FROM payload_usage"
"""Start of each query whose rows `usage_of` reads."""

PAYLOAD_UPSERT: Final = "INSERT OR REPLACE INTO payloads VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
CHUNK_INSERT: Final = "INSERT INTO chunks VALUES (?, ?, ?, ?, ?, ?, ?)"
CHUNK_UPDATE: Final = "UPDATE chunks SET holders = ?, touched_unix_ms = ?, sum = ? WHERE number = ?"


def payload_of(sql: SqliteConnection, row: Row) -> PayloadRecord:
    """Return a payload from its row. All functions that read rows raise DatabaseDamagedError if the row is damaged."""
    *columns, stored = row
    check_sum(sql.path, "the record of a payload", stored, *columns)
    return PayloadRecord(*columns)


def payload_row(record: PayloadRecord) -> tuple[Value, ...]:
    return (*record, row_sum(*record))


def chunk_of(sql: SqliteConnection, row: Row) -> ChunkRecord:
    """Return a chunk without its content."""
    columns, stored = row[:-1], row[-1]
    try:
        is_valid = chunk_sum(columns) == stored
    except (TypeError, AttributeError):  # damage changed a type
        is_valid = False
    if not is_valid:
        raise DatabaseDamagedError(sql.path, "the record of a chunk does not match its checksum")
    return ChunkRecord._make(columns)


def chunk_row(record: ChunkRecord) -> tuple[Value, ...]:
    return (*record, chunk_sum(record))


def chunk_update(record: ChunkRecord) -> tuple[Value, ...]:
    """Return the values for `CHUNK_UPDATE`."""
    return (record.holders, record.touched_unix_ms, chunk_sum(record), record.number)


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


def usage_of(sql: SqliteConnection, row: Row) -> PayloadUsage:
    """Return the stored size of a namespace's payloads."""
    *columns, stored = row
    check_sum(sql.path, "the size of a namespace's payloads", stored, *columns)
    return PayloadUsage(*columns)


def usage_row(usage: PayloadUsage) -> tuple[Value, ...]:
    return (*usage, row_sum(*usage))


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
