"""Rows and events of shared contexts.

- The checksum of a version does not cover its content, which has a digest.
- The body of an event repeats the names, so it can be read after the context was deleted.
"""

from __future__ import annotations

import hashlib
from dataclasses import astuple
from typing import Final

from tallystick_node.core.contexts import (
    ContextRecord,
    DeletedContext,
    VersionRecord,
    WriterIdsEvent,
)
from tallystick_node.core.types import Target
from tallystick_node.storage.checksums import check_sum, row_sum
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.sqlite import Row, SqliteConnection, Value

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


def context_of(sql: SqliteConnection, row: Row) -> ContextRecord:
    """Return a context from its row. All functions that read rows raise DatabaseDamagedError if the row is damaged."""
    *columns, stored = row
    check_sum(sql.path, "the record of a context", stored, *columns)
    return ContextRecord(*columns)


def context_row(record: ContextRecord) -> tuple[Value, ...]:
    return _summed(astuple(record))


def deletion_of(sql: SqliteConnection, row: Row) -> DeletedContext:
    *columns, stored = row
    check_sum(sql.path, "the deletion of a context", stored, *columns)
    return DeletedContext(*columns)


def deletion_row(deletion: DeletedContext) -> tuple[Value, ...]:
    return _summed(astuple(deletion))


def version_of(sql: SqliteConnection, row: Row) -> VersionRecord:
    """Return a version without its content."""
    *columns, stored = row
    check_sum(sql.path, "a version of a context", stored, *columns)
    position, guid, name, epoch, cursor, *target = columns[:8]
    named = Target(*target) if tuple(target) != _NO_TARGET else None
    return VersionRecord(position, guid, name, epoch, cursor, named, *columns[8:])


def version_row(version: VersionRecord, content: bytes) -> tuple[Value, ...]:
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


def writers_row(event: WriterIdsEvent) -> tuple[Value, ...]:
    return _summed((event.first, event.count, event.namespace, event.actor, event.position))


def base_row(guid: bytes, epoch: int, base: bytes) -> tuple[Value, ...]:
    return _summed((guid, epoch, base))


def _summed(row: tuple[Value, ...]) -> tuple[Value, ...]:
    return (*row, row_sum(*row))
