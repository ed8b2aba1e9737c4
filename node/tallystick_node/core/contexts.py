"""Shared contexts in the replicated log: names, generations (epochs), writer ids, saved versions; not the edits.

- A document is identified by its guid, which is never used again. The name of a deleted document is free.
- Epochs rise by one. A new epoch starts only while the document is read-only (`SealContext`), and names the seal that
  it follows, since edits may arrive between two seals.
- Writer ids are never assigned twice.
- A retry is recognized by its content. Timestamps of a context never decrease.
"""

from __future__ import annotations

import enum
import hashlib
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from msgspec import Struct
from msgspec.structs import replace

from tallystick.errors import AlreadyExists, Conflict, Invalid, NotFound, QuotaExceeded, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.hashing import hash_parts, pack_u32, pack_u64
from tallystick_node.core.types import Applied

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import Target

_GUID_BYTES: Final = 16


class CreateContext(Struct, frozen=True):
    """Create a document. `guid` is its permanent id, 16 bytes; `seed` its first content."""

    time_unix_ms: int
    namespace: str
    name: str
    guid: bytes
    schema: bytes = b""
    seed: bytes = b""
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        check_context_name(self.namespace, self.name)
        _check_guid(self.guid)


class DeleteContext(Struct, frozen=True):
    """Delete a document permanently. An empty `guid` accepts any document of this name."""

    time_unix_ms: int
    namespace: str
    name: str
    guid: bytes = b""
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        check_context_name(self.namespace, self.name)
        if self.guid:
            _check_guid(self.guid)


class ExtendContextSchema(Struct, frozen=True):
    """Replace the schema of a document by one with more roots. Nothing changes unless it still has `previous`."""

    time_unix_ms: int
    guid: bytes
    previous: bytes
    schema: bytes
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        _check_guid(self.guid)


class AllocateWriters(Struct, frozen=True):
    """Assign writer ids that were never used to an actor."""

    time_unix_ms: int
    namespace: str
    count: int
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_name("namespace", self.namespace)
        if self.count < 1:
            raise Invalid("count is 0", metadata={"field": "count"})


class SealContext(Struct, frozen=True):
    """Make a document read-only until its next epoch starts."""

    time_unix_ms: int
    guid: bytes
    epoch: int
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        _check_guid(self.guid)


class StartEpoch(Struct, frozen=True):
    """Start the next epoch of a read-only document with the content `base`, or without `base` continue the present one.

    `seal` is the position at which the document became read-only.
    """

    time_unix_ms: int
    guid: bytes
    epoch: int
    seal: int
    base: bytes = b""
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        _check_guid(self.guid)


class SaveVersion(Struct, frozen=True):
    """Save the content of a document under a name. It may belong to a checkpoint of an agent (`target`,
    `checkpoint`)."""

    time_unix_ms: int
    guid: bytes
    epoch: int
    name: str
    cursor: bytes
    content: bytes
    target: Target | None = None
    checkpoint: str = ""
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        _check_guid(self.guid)
        checks.check_name("name", self.name)
        if self.checkpoint:
            checks.check_name("checkpoint", self.checkpoint)
        if self.target is not None:
            checks.check_target(self.target)


class ContextChange(enum.IntEnum):
    """Kinds of changes to a context. The numbers are part of the stored format."""

    CREATED = 1
    DELETED = 2
    SEALED = 3
    UNSEALED = 4
    EPOCH_STARTED = 5
    VERSION_SAVED = 6
    SCHEMA_EXTENDED = 7


class ContextEvent(NamedTuple):
    """A change of a context.

    Attributes:
        epoch: the epoch after the change.
        hash: SHA-256 of what the command contained, such as seed, base or content.
        version: name of the saved version.
    """

    position: int
    change: ContextChange
    namespace: str
    name: str
    guid: bytes
    epoch: int
    time_unix_ms: int
    actor: str
    hash: bytes
    version: str = ""

    def digest(self) -> bytes:
        words = (self.namespace.encode(), self.name.encode(), self.actor.encode(), self.version.encode())
        head = b"context" + pack_u32(self.change) + pack_u64(self.epoch) + pack_u64(self.time_unix_ms)
        return hash_parts(head, *words, self.guid, self.hash)


class WriterIdsEvent(Struct, frozen=True):
    """The writer ids `first` to `first + count - 1` were assigned to an actor."""

    position: int
    namespace: str
    first: int
    count: int
    time_unix_ms: int
    actor: str

    def digest(self) -> bytes:
        head = b"writers" + pack_u64(self.first) + pack_u64(self.count) + pack_u64(self.time_unix_ms)
        return hash_parts(head, self.namespace.encode(), self.actor.encode())


class ContextRecord(Struct, frozen=True):
    """The replicated part of a document.

    Attributes:
        guid: permanent id, 16 bytes.
        epoch: generation of the document: 1, 2, ...
        seal: position at which it became read-only; 0 if it accepts edits.
        actor, time_unix_ms: of its creation.
        changed_unix_ms, position: of its newest change in the replicated log.
        fingerprint: hash of the request that created it.
    """

    guid: bytes
    namespace: str
    name: str
    epoch: int
    seal: int
    actor: str
    time_unix_ms: int
    changed_unix_ms: int
    position: int
    fingerprint: bytes
    schema: bytes

    @property
    def is_sealed(self) -> bool:
        """Whether the document is read-only while a new epoch is prepared."""
        return self.seal != 0


class VersionRecord(Struct, frozen=True):
    """A saved version without its content. `digest` is the SHA-256 of the content."""

    position: int
    guid: bytes
    name: str
    epoch: int
    cursor: bytes
    target: Target | None
    checkpoint: str
    actor: str
    time_unix_ms: int
    digest: bytes
    size_bytes: int


class ContextResult(Struct, frozen=True):
    """The context after the command."""

    position: int
    record: ContextRecord
    replayed: bool = False


class ContextDeleteResult(Struct, frozen=True):
    position: int
    guid: bytes
    replayed: bool = False


class WriterIdsResult(Struct, frozen=True):
    """The writer ids `first` to `first + count - 1` are assigned."""

    position: int
    first: int
    count: int


class VersionResult(Struct, frozen=True):
    position: int
    version: VersionRecord
    replayed: bool = False


class DeletedContext(Struct, frozen=True):
    """A deleted document, and the position of its deletion."""

    position: int
    namespace: str
    name: str
    guid: bytes


class ContextTables(Protocol):
    """Tables of shared contexts. Except for `deletion` and `newest_deletion`, they only find documents that exist."""

    def context(self, guid: bytes) -> ContextRecord | None:
        """Return the document with this guid, or None."""
        ...

    def named(self, namespace: str, name: str) -> ContextRecord | None:
        """Return the document with this name, or None."""
        ...

    def save(self, record: ContextRecord) -> None:
        """Add or update a document."""
        ...

    def base(self, guid: bytes) -> bytes:
        """Return the content with which the present epoch of a document started."""
        ...

    def save_base(self, guid: bytes, epoch: int, base: bytes) -> None:
        """Store the content with which an epoch starts, in place of that of the previous epoch."""
        ...

    def delete(self, record: ContextRecord, position: int) -> None:
        """Delete a document with its base and versions, and store its guid and name permanently."""
        ...

    def deletion(self, guid: bytes) -> DeletedContext | None:
        """Return the deletion of the document with this guid, or None."""
        ...

    def newest_deletion(self, namespace: str, name: str) -> DeletedContext | None:
        """Return the newest deletion of a document that had this name, or None."""
        ...

    def next_writer(self) -> int:
        """Return the lowest writer id that was never assigned."""
        ...

    def add_writers(self, event: WriterIdsEvent) -> None:
        """Assign writer ids; the first one is `next_writer`."""
        ...

    def version(self, guid: bytes, name: str) -> VersionRecord | None:
        """Return the version of this name, or None."""
        ...

    def add_version(self, version: VersionRecord, content: bytes) -> None:
        """Add a version."""
        ...


FIRST_EPOCH = 1


def create_context(tables: Tables, command: CreateContext) -> Applied:
    contexts = tables.contexts
    if contexts.deletion(command.guid) is not None:
        raise not_found(command.namespace, command.name, command.guid)
    fingerprint = hash_parts(b"", command.namespace.encode(), command.name.encode(), command.schema, command.seed)
    known = contexts.context(command.guid)
    if known is not None:
        if known.fingerprint != fingerprint:
            raise Invalid(
                f"guid {command.guid.hex()} was already used for another context",
                reason=Reason.KEY_REUSED,
                metadata={"guid": command.guid.hex()},
            )
        return Applied(ContextResult(known.position, known, replayed=True))
    other = contexts.named(command.namespace, command.name)
    if other is not None:
        raise AlreadyExists(
            f"context {command.name!r} already exists in {command.namespace!r}",
            reason=Reason.CONTEXT_EXISTS,
            metadata={"context": command.name, "guid": other.guid.hex()},
        )
    record = ContextRecord(
        guid=command.guid,
        namespace=command.namespace,
        name=command.name,
        epoch=FIRST_EPOCH,
        seal=0,
        actor=command.actor,
        time_unix_ms=command.time_unix_ms,
        changed_unix_ms=command.time_unix_ms,
        position=tables.position + 1,
        fingerprint=fingerprint,
        schema=command.schema,
    )
    contexts.save(record)
    contexts.save_base(record.guid, record.epoch, command.seed)
    return _changed(tables, record, ContextChange.CREATED, command.actor, fingerprint)


def delete_context(tables: Tables, command: DeleteContext) -> Applied:
    contexts = tables.contexts
    record = contexts.named(command.namespace, command.name)
    if record is None or (command.guid and record.guid != command.guid):
        if command.guid:
            gone = contexts.deletion(command.guid)
        else:
            gone = contexts.newest_deletion(command.namespace, command.name)
        if gone is None or (gone.namespace, gone.name) != (command.namespace, command.name):
            raise not_found(command.namespace, command.name, command.guid)
        return Applied(ContextDeleteResult(gone.position, gone.guid, replayed=True))
    event = _event(tables, _touched(tables, record, command.time_unix_ms), ContextChange.DELETED, command.actor, b"")
    contexts.delete(record, event.position)
    tables.add_event(event)
    return Applied(ContextDeleteResult(event.position, record.guid), (event,))


def extend_context_schema(tables: Tables, command: ExtendContextSchema) -> Applied:
    record = _find(tables, command.guid)
    if record.schema != command.previous:
        return Applied(ContextResult(record.position, record, replayed=True))
    record = replace(_touched(tables, record, command.time_unix_ms), schema=command.schema)
    tables.contexts.save(record)
    digest = hashlib.sha256(command.schema).digest()
    return _changed(tables, record, ContextChange.SCHEMA_EXTENDED, command.actor, digest)


def allocate_writers(tables: Tables, command: AllocateWriters) -> Applied:
    first = tables.contexts.next_writer()
    if command.count < 1 or first + command.count - 1 > limits.LAST_WRITER:
        raise QuotaExceeded(
            f"cannot allocate {command.count} writer ids from {first} on",
            reason=Reason.WRITERS_QUOTA,
            metadata={"limit": str(limits.LAST_WRITER)},
        )
    event = WriterIdsEvent(
        tables.position + 1, command.namespace, first, command.count, command.time_unix_ms, command.actor
    )
    tables.contexts.add_writers(event)
    tables.add_event(event)
    return Applied(WriterIdsResult(event.position, first, command.count), (event,))


def seal_context(tables: Tables, command: SealContext) -> Applied:
    record = _find(tables, command.guid)
    _check_epoch(record, command.epoch)
    if record.is_sealed:
        return Applied(ContextResult(record.seal, record, replayed=True))
    record = _touched(tables, record, command.time_unix_ms)
    record = replace(record, seal=record.position)
    tables.contexts.save(record)
    return _changed(tables, record, ContextChange.SEALED, command.actor, b"")


def start_epoch(tables: Tables, command: StartEpoch) -> Applied:
    record = _find(tables, command.guid)
    contexts = tables.contexts
    if command.base and not record.is_sealed and command.epoch == record.epoch > FIRST_EPOCH:
        if contexts.base(record.guid) != command.base:
            raise _conflict(record, f"epoch {command.epoch} started with other content")
        return Applied(ContextResult(record.position, record, replayed=True))
    _check_epoch(record, command.epoch - 1)
    if not command.base and not record.is_sealed:
        return Applied(ContextResult(record.position, record, replayed=True))
    if record.seal == 0 or record.seal != command.seal:
        raise _conflict(record, f"epoch {record.epoch} is not being replaced by the change at position {command.seal}")
    record = replace(_touched(tables, record, command.time_unix_ms), seal=0)
    if not command.base:
        contexts.save(record)
        return _changed(tables, record, ContextChange.UNSEALED, command.actor, b"")
    record = replace(record, epoch=command.epoch)
    contexts.save(record)
    contexts.save_base(record.guid, record.epoch, command.base)
    return _changed(tables, record, ContextChange.EPOCH_STARTED, command.actor, hashlib.sha256(command.base).digest())


def save_version(tables: Tables, command: SaveVersion) -> Applied:
    record = _find(tables, command.guid)
    digest = hashlib.sha256(command.content).digest()
    known = tables.contexts.version(record.guid, command.name)
    if known is not None:
        if known.digest != digest:
            raise AlreadyExists(
                f"version {command.name!r} of context {record.name!r} already exists",
                reason=Reason.VERSION_EXISTS,
                metadata={"context": record.name, "version": command.name},
            )
        return Applied(VersionResult(known.position, known, replayed=True))
    _check_epoch(record, command.epoch)
    record = _touched(tables, record, command.time_unix_ms)
    version = VersionRecord(
        position=record.position,
        guid=record.guid,
        name=command.name,
        epoch=record.epoch,
        cursor=command.cursor,
        target=command.target,
        checkpoint=command.checkpoint,
        actor=command.actor,
        time_unix_ms=record.changed_unix_ms,
        digest=digest,
        size_bytes=len(command.content),
    )
    tables.contexts.save(record)
    tables.contexts.add_version(version, command.content)
    event = _event(tables, record, ContextChange.VERSION_SAVED, command.actor, _hash_version(version), version.name)
    tables.add_event(event)
    return Applied(VersionResult(event.position, version), (event,))


def check_context_name(namespace: str, name: str) -> None:
    """Raise `Invalid` (`INVALID_NAME`) unless both names are valid."""
    checks.check_name("namespace", namespace)
    checks.check_name("context", name)


def not_found(namespace: str, name: str, guid: bytes = b"") -> NotFound:
    """Return the error for a missing context, or for one of this name with another guid."""
    metadata = {"context": name, **({"guid": guid.hex()} if guid else {})}
    what = f"context {name!r}" + (f" with guid {guid.hex()}" if guid else "")
    return NotFound(f"{what} does not exist in {namespace!r}", reason=Reason.CONTEXT_NOT_FOUND, metadata=metadata)


def _check_guid(guid: bytes) -> None:
    """Raise `Invalid` unless the guid has 16 bytes."""
    if len(guid) != _GUID_BYTES:
        raise Invalid(f"guid has {len(guid)} bytes, not {_GUID_BYTES}", metadata={"field": "guid"})


def _hash_version(version: VersionRecord) -> bytes:
    names = version.target or ()
    parts = (name.encode() for name in (version.checkpoint, *names))
    return hash_parts(b"version", version.digest, version.cursor, *parts)


def _touched(tables: Tables, record: ContextRecord, time_unix_ms: int) -> ContextRecord:
    """Return the record with the next position and a time that does not decrease."""
    changed_unix_ms = max(record.changed_unix_ms, time_unix_ms)
    return replace(record, position=tables.position + 1, changed_unix_ms=changed_unix_ms)


def _changed(tables: Tables, record: ContextRecord, change: ContextChange, actor: str, content_hash: bytes) -> Applied:
    event = _event(tables, record, change, actor, content_hash)
    tables.add_event(event)
    return Applied(ContextResult(event.position, record), (event,))


def _event(
    tables: Tables, record: ContextRecord, change: ContextChange, actor: str, content_hash: bytes, version: str = ""
) -> ContextEvent:
    return ContextEvent(
        position=tables.position + 1,
        change=change,
        namespace=record.namespace,
        name=record.name,
        guid=record.guid,
        epoch=record.epoch,
        time_unix_ms=record.changed_unix_ms,
        actor=actor,
        hash=content_hash,
        version=version,
    )


def _find(tables: Tables, guid: bytes) -> ContextRecord:
    record = tables.contexts.context(guid)
    if record is None:
        raise NotFound(
            f"context {guid.hex()} does not exist", reason=Reason.CONTEXT_NOT_FOUND, metadata={"guid": guid.hex()}
        )
    return record


def _check_epoch(record: ContextRecord, epoch: int) -> None:
    if record.epoch != epoch:
        raise _conflict(record, f"context {record.name!r} is in epoch {record.epoch}, not in {epoch}")


def _conflict(record: ContextRecord, message: str) -> Conflict:
    return Conflict(
        message, reason=Reason.EPOCH_CONFLICT, metadata={"context": record.name, "epoch": str(record.epoch)}
    )
