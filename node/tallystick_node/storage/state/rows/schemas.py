"""Tables and events of schemas, and of the schema versions that states follow.

- The checksum of a schema does not cover its text, but the hash of the text.
- A log has a row for each mutation that changed the schema version of its state. So the version at any point is known,
  which branches need for the history they share.
"""

from __future__ import annotations

import hashlib
from typing import Final

from tallystick_node.core.schemas import Compatibility, SchemaRecord, StateSchema, Subject, SubjectKind
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value

REGISTRY_TABLES: Final = (
    """CREATE TABLE schemas (
        namespace TEXT NOT NULL, of INTEGER NOT NULL, name TEXT NOT NULL, version INTEGER NOT NULL,
        position INTEGER NOT NULL, document BLOB NOT NULL, hash BLOB NOT NULL, compatibility INTEGER NOT NULL,
        actor TEXT NOT NULL, time_unix_ms INTEGER NOT NULL, sum INTEGER NOT NULL,
        PRIMARY KEY (namespace, of, name, version)) STRICT, WITHOUT ROWID""",
    """CREATE TABLE state_versions (
        log INTEGER NOT NULL, seq INTEGER NOT NULL, prefix TEXT NOT NULL, version INTEGER NOT NULL,
        sum INTEGER NOT NULL,
        PRIMARY KEY (log, seq)) STRICT, WITHOUT ROWID""",
)
"""Tables of schemas, added in format 4."""

_COLUMNS: Final = "position, namespace, of, name, version, document, hash, compatibility, actor, time_unix_ms, sum"

SCHEMA_SELECT: Final = f"SELECT {_COLUMNS} FROM schemas"  # noqa: S608
"""Start of each query whose rows `schema_of` reads."""

REGISTERED_SELECT: Final = SCHEMA_SELECT.replace("document, ", "")
"""The same query without the text of the schemas, for `registered_of`."""

SCHEMA_INSERT: Final = f"INSERT INTO schemas ({_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"  # noqa: S608

STATE_VERSION_SELECT: Final = "SELECT log, seq, prefix, version, sum FROM state_versions"
"""Start of each query whose rows `state_version_of` reads."""

STATE_VERSION_INSERT: Final = "INSERT INTO state_versions VALUES (?, ?, ?, ?, ?)"


def schema_of(sql: SqliteConnection, row: Row) -> SchemaRecord:
    """Return a version of a schema. Raises DatabaseDamagedError if the row is damaged."""
    *columns, stored = row
    position, namespace, of, name, version, document, hash_, compatibility, *rest = columns
    check_sum(sql.path, "a schema", stored, position, namespace, of, name, version, hash_, compatibility, *rest)
    if type(document) is not bytes or hashlib.sha256(document).digest() != hash_:
        raise DatabaseDamagedError(sql.path, "the text of a schema does not match its hash")
    subject = Subject(SubjectKind(of), name)
    return SchemaRecord(position, namespace, subject, version, document, hash_, Compatibility(compatibility), *rest)


def schema_row(record: SchemaRecord) -> tuple[Value, ...]:
    head = (record.position, record.namespace, int(record.subject.of), record.subject.name, record.version)
    tail = (record.hash, int(record.compatibility), record.actor, record.time_unix_ms)
    return (*head, record.document, *tail, row_sum(*head, *tail))


def registered_of(sql: SqliteConnection, row: Row) -> tuple[str, Subject, int, int]:
    """Return namespace, subject, version and position from a row of `REGISTERED_SELECT`. Raises as `schema_of`."""
    *columns, stored = row
    check_sum(sql.path, "a schema", stored, *columns)
    position, namespace, of, name, version, *_ = columns
    return namespace, Subject(SubjectKind(of), name), version, position


def state_version_of(sql: SqliteConnection, row: Row) -> tuple[int, int, StateSchema]:
    """Return a log's number, a seq, and the schema version of the state from there on. Raises as `schema_of`."""
    *columns, stored = row
    check_sum(sql.path, "the schema version of a state", stored, *columns)
    log, seq, prefix, version = columns
    return log, seq, StateSchema(prefix, version)


def state_version_row(log_number: int, seq: int, schema: StateSchema) -> tuple[Value, ...]:
    row = (log_number, seq, schema.prefix, schema.version)
    return (*row, row_sum(*row))
