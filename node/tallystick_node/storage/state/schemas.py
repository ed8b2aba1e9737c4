"""Tables and queries of schemas in SQLite.

- Each append needs the current versions, so they are cached. `reset` clears the cache after a failed transaction.
- The verification counts the versions of each schema, because a missing one would be registered again with other
  content. The versions that a log's state follows must ascend, because a missing one would let outdated writers write.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Callable
from contextlib import closing
from typing import Final, NamedTuple

from msgspec import Struct, field

from tallystick.errors import Refused
from tallystick_node.core import checks, limits, schemas
from tallystick_node.core.agent_deletions import DeleteAgents, deletion_receipt_name
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.idempotency import recall_key
from tallystick_node.core.schemas import Compatibility, SchemaRecord, StateSchema, Subject, SubjectKind
from tallystick_node.core.state_machine import Tables
from tallystick_node.core.transactions import Transact, find_first_attempt
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.pages import Page, take_page
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection, Value
from tallystick_node.storage.state.ancestry import ancestry

NAMESPACES_KEPT: Final = 1024
"""Namespaces whose versions are cached, also if they have none. The least recently used ones are dropped first."""

STATES_KEPT: Final = 16_384
"""Logs for which the schema version of their state is cached, likewise."""

SCHEMA_TABLES: Final = (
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
"""Tables of schemas.

- The checksum of a schema does not cover its text, but the hash of the text.
- A log has a row for each mutation that changed the schema version of its state. So the version at any point is known,
  which branches need for the history they share.
"""

_COLUMNS: Final = "position, namespace, of, name, version, document, hash, compatibility, actor, time_unix_ms, sum"

_SCHEMA_SELECT: Final = f"SELECT {_COLUMNS} FROM schemas"  # noqa: S608
"""Start of each query whose rows `_schema_of` reads."""

_REGISTERED_SELECT: Final = _SCHEMA_SELECT.replace("document, ", "")
"""The same query without the text of the schemas, for `_registered_of`."""

_SCHEMA_INSERT: Final = f"INSERT INTO schemas ({_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"  # noqa: S608

STATE_VERSION_SELECT: Final = "SELECT log, seq, prefix, version, sum FROM state_versions"
"""Start of each query whose rows `state_version_of` reads."""

_STATE_VERSION_INSERT: Final = "INSERT INTO state_versions VALUES (?, ?, ?, ?, ?)"

_UNPAIRED: Final = {
    "a schema": "SELECT 1 FROM schemas AS s LEFT JOIN events AS e"
    " ON e.position = s.position AND e.kind = 13 AND e.hash = s.hash AND e.seq = s.version"
    " WHERE e.kind IS NULL LIMIT 1",
    "the schema version of a state": "SELECT 1 FROM state_versions AS v LEFT JOIN logs AS l ON l.number = v.log"
    " WHERE l.number IS NULL OR v.seq > l.seq LIMIT 1",
}
"""Queries that find rows without their matching row in another table."""


class _Known(Struct):
    """The schemas of a namespace: the position of the newest, their number, and the newest version of each subject."""

    position: int = 0
    count: int = 0
    newest: dict[Subject, int] = field(default_factory=dict)
    lengths: tuple[int, ...] = ()
    """Lengths of the agent prefixes, longest first."""

    def add(self, subject: Subject, version: int, position: int) -> None:
        """Add the next version of a subject."""
        self.count += 1
        self.position = max(self.position, position)
        self.newest[subject] = version
        if subject.of is SubjectKind.STATE:
            self.lengths = tuple(sorted({*self.lengths, len(subject.name)}, reverse=True))


class SqlSchemaTables:
    """SQLite implementation of `tallystick_node.core.schemas.SchemaTables`.

    Args:
        flush: writes buffered rows to the database.
    """

    def __init__(self, sql: SqliteConnection, flush: Callable[[], None]) -> None:
        self._sql = sql
        self._flush = flush
        self._namespaces: OrderedDict[str, _Known] = OrderedDict()
        self._states: OrderedDict[int, StateSchema | None] = OrderedDict()

    def reset(self) -> None:
        """Clear the cache."""
        self._namespaces.clear()
        self._states.clear()

    def position(self, namespace: str) -> int:
        return self._known(namespace).position

    def count(self, namespace: str) -> int:
        return self._known(namespace).count

    def newest_version(self, namespace: str, subject: Subject) -> int:
        return self._known(namespace).newest.get(subject, 0)

    def schema(self, namespace: str, subject: Subject, version: int) -> SchemaRecord | None:
        row = self._sql.row(
            f"{_SCHEMA_SELECT} WHERE namespace = ? AND of = ? AND name = ? AND version = ?",
            (namespace, int(subject.of), subject.name, min(version, MAX_INTEGER)),
        )
        if row is None:
            return None
        record = _schema_of(self._sql, row)
        if (record.namespace, record.subject, record.version) != (namespace, subject, version):
            raise DatabaseDamagedError(self._sql.path, "a lookup of a schema returned another one")
        return record

    def add(self, record: SchemaRecord) -> None:
        known = self._known(record.namespace)
        self._sql.execute(_SCHEMA_INSERT, _schema_row(record))
        known.add(record.subject, record.version, record.position)

    def schema_for_agent(self, namespace: str, agent: str) -> StateSchema | None:
        known = self._known(namespace)
        for length in known.lengths:
            prefix = agent[:length]
            version = known.newest.get(Subject(SubjectKind.STATE, prefix))
            if version is not None:
                return StateSchema(prefix, version)
        return None

    def state_version(self, log: LogRecord) -> StateSchema | None:
        if log.number in self._states:
            self._states.move_to_end(log.number)
            return self._states[log.number]
        found = self.state_version_at(log, MAX_INTEGER)
        self._keep(log.number, found)
        return found

    def state_version_at(self, log: LogRecord, seq: int) -> StateSchema | None:
        """Return the schema version of the state at a sequence number, or None if it had no schema yet."""
        if not log.parent:
            return self._newest(log.number, seq)
        self._flush()
        for stretch in ancestry(self._sql, log):
            found = self._newest(stretch.log.number, min(seq, stretch.last_seq))
            if found is not None:
                return found
        return None

    def save_state_version(self, log_number: int, seq: int, schema: StateSchema) -> None:
        self._sql.execute(_STATE_VERSION_INSERT, _state_version_row(log_number, seq, schema))
        self._keep(log_number, schema)

    def _newest(self, log_number: int, up_to: int) -> StateSchema | None:
        row = self._sql.row(
            f"{STATE_VERSION_SELECT} WHERE log = ? AND seq <= ? ORDER BY seq DESC LIMIT 1",
            (log_number, min(up_to, MAX_INTEGER)),
        )
        if row is None:
            return None
        found, seq, schema = state_version_of(self._sql, row)
        if found != log_number or seq > up_to:
            raise DatabaseDamagedError(self._sql.path, "a lookup of the schema version of a state returned another one")
        return schema

    def _keep(self, log_number: int, schema: StateSchema | None) -> None:
        self._states[log_number] = schema
        self._states.move_to_end(log_number)
        if len(self._states) > STATES_KEPT:
            self._states.popitem(last=False)

    def _known(self, namespace: str) -> _Known:
        known = self._namespaces.get(namespace)
        if known is not None:
            self._namespaces.move_to_end(namespace)
            return known
        known = _Known()
        for row in self._sql.rows(f"{_REGISTERED_SELECT} WHERE namespace = ? ORDER BY of, name, version", (namespace,)):
            found, subject, version, position = _registered_of(self._sql, row)
            if found != namespace or version != known.newest.get(subject, 0) + 1:
                raise DatabaseDamagedError(
                    self._sql.path, f"the version before version {version} of {str(subject)!r} is missing"
                )
            known.add(subject, version, position)
        self._namespaces[namespace] = known
        if len(self._namespaces) > NAMESPACES_KEPT:
            self._namespaces.popitem(last=False)
        return known


class SchemaAfter(NamedTuple):
    """The version after which a page starts."""

    subject: Subject
    version: int


class LogHead(NamedTuple):
    """The end of a log and its state, which is not a copy: the caller must undo its changes."""

    log: LogRecord
    document: EditableState


class SchemaQueries:
    """Queries of schemas, on the connection of the thread that applies entries."""

    def __init__(self, sql: SqliteConnection, tables: Tables, registry: SqlSchemaTables) -> None:
        self._sql = sql
        self._tables = tables
        self._registry = registry

    def position(self, namespace: str) -> int:
        """Return the global position of the newest schema of a namespace, or 0 if it has none."""
        return self._registry.position(namespace)

    def newest_version(self, namespace: str, subject: Subject) -> int:
        """Return the newest version of a subject, or 0 if it has no schema."""
        return self._registry.newest_version(namespace, subject)

    def schema_for_agent(self, target: Target) -> StateSchema | None:
        """Return the newest version of the schema for an agent's states, or None if there is none."""
        return self._registry.schema_for_agent(target.namespace, target.agent)

    def schema(self, namespace: str, subject: Subject, version: int) -> SchemaRecord:
        """Return a version of a schema; 0 means the newest.

        Raises:
            NotFound: it is not registered.
        """
        asked = version or self._registry.newest_version(namespace, subject)
        record = self._registry.schema(namespace, subject, asked) if asked else None
        if record is None:
            raise schemas.not_found(subject, version)
        return record

    def schemas(
        self, namespace: str, subject: Subject | None, after: SchemaAfter | None, limit: int
    ) -> Page[SchemaRecord]:
        """Return the schemas of a namespace or of one subject, after the version `after`.

        Schemas of events come first, by kind, then those of states, by prefix. Versions ascend.
        """
        if subject is not None:
            version = after.version if after is not None else 0
            where, values = "of = ? AND name = ? AND version > ?", (int(subject.of), subject.name, version)
        else:
            (of, name), version = after if after is not None else (Subject(SubjectKind.EVENT, ""), 0)
            where, values = "(of, name, version) > (?, ?, ?)", (int(of), name, version)
        rows = self._sql.each(
            f"{_SCHEMA_SELECT} WHERE namespace = ? AND {where} ORDER BY of, name, version LIMIT ?",
            (namespace, *values, limit + 1),
        )
        with closing(rows):
            page = take_page((_schema_of(self._sql, row) for row in rows), limit, limits.PAGE_BYTES, _bytes)
        if any(record.namespace != namespace or subject not in {None, record.subject} for record in page.items):
            raise DatabaseDamagedError(self._sql.path, "a lookup of schemas returned others")
        return page

    def state_version(self, log: LogRecord) -> StateSchema | None:
        """Return the schema version of the state at the log's head, or None if it had no schema yet."""
        return self._registry.state_version(log)

    def head(self, target: Target) -> LogHead | None:
        """Return the end of a log as applied by this node, or None if there is no such log."""
        log = self._tables.log(target)
        return LogHead(log, self._tables.document(log)) if log is not None else None

    def remembers(self, target: Target, key: str) -> bool:
        """Return whether a log remembers this idempotency key."""
        log = self._tables.log(target)
        return log is not None and log.next_key != 0 and recall_key(self._tables, log, key, is_kept=True) is not None

    def is_retry(self, command: Transact | DeleteAgents) -> bool:
        """Return whether a transaction is a retry, or uses the key of another one."""
        if isinstance(command, DeleteAgents):
            return (
                command.idempotency is not None
                and self._tables.receipts.find(deletion_receipt_name(command)) is not None
            )
        try:
            return find_first_attempt(self._tables, command) is not None
        except Refused:
            return True

    def version_at(self, target: Target, seq: int) -> int:
        """Return the version of the current schema that the state at a sequence number follows, or 0.

        It is 0 if the state had no schema, or followed another one: a schema for a longer prefix may have been
        registered since.

        Raises:
            NotFound: the log does not exist.
        """
        log = checks.find_log(self._tables, target)
        if seq == log.seq or not self._registry.position(target.namespace):
            return self.version_at_head(log)
        return self._of_present(log, self._registry.state_version_at(log, seq))

    def version_at_head(self, log: LogRecord) -> int:
        """Return the same for the newest state of a log."""
        if not self._registry.position(log.target.namespace):
            return 0
        return self._of_present(log, self._registry.state_version(log))

    def _of_present(self, log: LogRecord, found: StateSchema | None) -> int:
        present = self.schema_for_agent(log.target)
        return found.version if found is not None and present is not None and found.prefix == present.prefix else 0


def state_version_of(sql: SqliteConnection, row: Row) -> tuple[int, int, StateSchema]:
    """Return a log's number, a seq, and the schema version of the state from there on. Raises as `_schema_of`."""
    *columns, stored = row
    check_sum(sql.path, "the schema version of a state", stored, *columns)
    log, seq, prefix, version = columns
    return log, seq, StateSchema(prefix, version)


def check_registry(sql: SqliteConnection) -> None:
    """Raise DatabaseDamagedError if a schema, or the schema version of a state, is damaged or missing."""
    _check_schemas(sql)
    _check_states(sql)
    for what, query in _UNPAIRED.items():
        if sql.row(query) is not None:
            raise DatabaseDamagedError(sql.path, f"{what} has no matching row in another table")


def _schema_of(sql: SqliteConnection, row: Row) -> SchemaRecord:
    """Return a version of a schema. Raises DatabaseDamagedError if the row is damaged."""
    *columns, stored = row
    position, namespace, of, name, version, document, hash_, compatibility, *rest = columns
    check_sum(sql.path, "a schema", stored, position, namespace, of, name, version, hash_, compatibility, *rest)
    if type(document) is not bytes or hashlib.sha256(document).digest() != hash_:
        raise DatabaseDamagedError(sql.path, "the text of a schema does not match its hash")
    subject = Subject(SubjectKind(of), name)
    return SchemaRecord(position, namespace, subject, version, document, hash_, Compatibility(compatibility), *rest)


def _schema_row(record: SchemaRecord) -> tuple[Value, ...]:
    head = (record.position, record.namespace, int(record.subject.of), record.subject.name, record.version)
    tail = (record.hash, int(record.compatibility), record.actor, record.time_unix_ms)
    return (*head, record.document, *tail, row_sum(*head, *tail))


def _registered_of(sql: SqliteConnection, row: Row) -> tuple[str, Subject, int, int]:
    """Return namespace, subject, version and position from a row of `_REGISTERED_SELECT`. Raises as `_schema_of`."""
    *columns, stored = row
    check_sum(sql.path, "a schema", stored, *columns)
    position, namespace, of, name, version, *_ = columns
    return namespace, Subject(SubjectKind(of), name), version, position


def _state_version_row(log_number: int, seq: int, schema: StateSchema) -> tuple[Value, ...]:
    row = (log_number, seq, schema.prefix, schema.version)
    return (*row, row_sum(*row))


def _bytes(record: SchemaRecord) -> int:
    return len(record.document)


def _check_schemas(sql: SqliteConnection) -> None:
    count = version = 0
    before: tuple[str, Subject] | None = None
    with closing(sql.each(f"{_SCHEMA_SELECT} ORDER BY namespace, of, name, version")) as rows:
        for row in rows:
            record = _schema_of(sql, row)
            of = (record.namespace, record.subject)
            count, version, before = count + 1, version + 1 if of == before else 1, of
            if record.version != version:
                raise DatabaseDamagedError(sql.path, f"version {version} of {str(record.subject)!r} is missing")
    if sql.row("SELECT count(*) FROM events WHERE kind = 13") != (count,):
        raise DatabaseDamagedError(sql.path, "a registered schema is missing")


def _check_states(sql: SqliteConnection) -> None:
    before, newest = 0, None
    with closing(sql.each(f"{STATE_VERSION_SELECT} ORDER BY log, seq")) as rows:
        for row in rows:
            log, seq, schema = state_version_of(sql, row)
            is_same = log == before and newest is not None and newest.prefix == schema.prefix
            if is_same and newest is not None and schema.version <= newest.version:
                raise DatabaseDamagedError(
                    sql.path, f"log {log}: the schema version of its state decreases at seq {seq}"
                )
            before, newest = log, schema
