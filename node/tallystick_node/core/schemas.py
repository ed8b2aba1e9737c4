"""JSON Schemas of custom events and of agents' states, and the checks that writes were validated against them.

- The node that proposes a write validates it. Here it is only checked that the validation is not outdated: the write
  names the position of the newest schema and, for a state, the hash of the log's last mutation. Otherwise it is refused
  and validated again.
- The versions of a schema are 1, 2, 3, ... They never change and are never removed.
- The schema version of a state never decreases: a writer with an older version does not know its structure.
- A retry is recognized by its content.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import Conflict, Invalid, NotFound, QuotaExceeded, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.hashing import hash_parts, pack_u32, pack_u64
from tallystick_node.core.types import RESERVED_KINDS, STATE_KIND, Applied

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import LogRecord, Mutation, Target

_VERSION_MAX: Final = 2**31 - 1


class SubjectKind(enum.IntEnum):
    """What a schema describes. The numbers are part of the stored format."""

    EVENT = 1
    STATE = 2


class Compatibility(enum.IntEnum):
    """The check when a version is registered. The numbers are part of the stored format and of the wire format."""

    BACKWARD = 1
    NONE = 2


class Subject(NamedTuple):
    """What a schema describes: events of the kind `name`, or states of agents with this name prefix (empty: all)."""

    of: SubjectKind
    name: str

    def __str__(self) -> str:
        """Return `event NAME`, `state of NAME` or `state`, as in commands and errors."""
        if self.of is SubjectKind.EVENT:
            return f"event {self.name}"
        return f"state of {self.name}" if self.name else "state"


class RegisterSchema(Struct, frozen=True):
    """Register a version of a schema. `document` is canonical JSON."""

    time_unix_ms: int
    namespace: str
    subject: Subject
    version: int
    document: bytes
    compatibility: Compatibility = Compatibility.BACKWARD
    actor: str = ""

    def check(self) -> None:
        checks.check_name("namespace", self.namespace)
        check_subject(self.subject)
        checks.check_actor(self.actor)
        checks.check_bytes("document", self.document, limits.SCHEMA_DOCUMENT_BYTES)
        checks.check_number("version", self.version, _VERSION_MAX)


class SchemaRecord(NamedTuple):
    """A version of a schema. `hash` is the SHA-256 of its document."""

    position: int
    namespace: str
    subject: Subject
    version: int
    document: bytes
    hash: bytes
    compatibility: Compatibility
    actor: str
    time_unix_ms: int


class SchemaEvent(NamedTuple):
    """A version of a schema was registered."""

    position: int
    namespace: str
    subject: Subject
    version: int
    compatibility: Compatibility
    hash: bytes
    time_unix_ms: int
    actor: str

    def digest(self) -> bytes:
        head = b"schema" + pack_u32(self.subject.of) + pack_u64(self.version) + pack_u32(self.compatibility)
        head += pack_u64(self.time_unix_ms)
        return hash_parts(head, self.namespace.encode(), self.subject.name.encode(), self.actor.encode(), self.hash)


class SchemaResult(Struct, frozen=True):
    position: int
    record: SchemaRecord
    replayed: bool = False


class StateSchema(NamedTuple):
    """A version of the schema for states of agents whose names start with `prefix`."""

    prefix: str
    version: int


class SchemaTables(Protocol):
    """Tables of schemas, and of the schema versions of states."""

    def position(self, namespace: str) -> int:
        """Return the position of the newest schema of a namespace, or 0."""
        ...

    def count(self, namespace: str) -> int:
        """Return the number of versions of all schemas of a namespace."""
        ...

    def newest_version(self, namespace: str, subject: Subject) -> int:
        """Return the newest version of a schema, or 0."""
        ...

    def schema(self, namespace: str, subject: Subject, version: int) -> SchemaRecord | None:
        """Return a version of a schema, or None."""
        ...

    def add(self, record: SchemaRecord) -> None:
        """Add a version of a schema."""
        ...

    def schema_for_agent(self, namespace: str, agent: str) -> StateSchema | None:
        """Return the newest schema for an agent's states, or None. The longest matching prefix wins."""
        ...

    def state_version(self, log: LogRecord) -> StateSchema | None:
        """Return the schema of the state at the end of the log, or None."""
        ...

    def save_state_version(self, log_number: int, seq: int, schema: StateSchema) -> None:
        """Store the schema that the state has from a seq on."""
        ...


UNCHECKED: Final = "unchecked"
"""Metadata key of a refusal that asks the node to validate again, because a schema or the log changed meanwhile."""


def register_schema(tables: Tables, command: RegisterSchema) -> Applied:
    """Apply one command.

    Raises:
        Refused: the command is refused and changed nothing.
    """
    namespace, subject, version = command.namespace, command.subject, command.version
    newest = tables.schemas.newest_version(namespace, subject)
    for known in (version, newest):
        record = tables.schemas.schema(namespace, subject, known)
        if record is not None and record.document == command.document:
            return Applied(SchemaResult(record.position, record, replayed=True))
    if version != newest + 1:
        raise Conflict(
            f"the newest version of {str(subject)!r} is {newest}: the next one cannot be {version}",
            reason=Reason.SCHEMA_CONFLICT,
            metadata={"subject": str(subject), "newest": str(newest), "asked": str(version)},
        )
    if tables.schemas.count(namespace) >= limits.SCHEMA_VERSIONS:
        raise QuotaExceeded(
            f"{limits.SCHEMA_VERSIONS} versions of schemas are registered in {namespace!r}",
            reason=Reason.SCHEMA_QUOTA,
            metadata={"limit": str(limits.SCHEMA_VERSIONS)},
        )
    return _add(tables, command)


def check_validated_against(tables: Tables, target: Target, log_hash: bytes, schemas: int, head: bytes | None) -> None:
    """Check that the validation of a write is not outdated. `schemas` and `head` are as in `Append`.

    Raises:
        Conflict: `SCHEMA_CONFLICT`, the validation is outdated. `metadata["unchecked"]` is the position to catch up
            with.
    """
    newest = tables.schemas.position(target.namespace)
    if schemas != newest:
        raise _unchecked(
            newest,
            f"schemas of {target.namespace!r} were registered up to position {newest}, but the request "
            f"was checked up to {schemas}",
        )
    if head is not None and head != log_hash:
        raise _unchecked(tables.position, f"the log of agent {target.agent!r} changed meanwhile")


def find_version_changes(
    tables: Tables, log: LogRecord, mutations: Sequence[Mutation]
) -> list[tuple[int, StateSchema]]:
    """Return the new schema versions of the state after these mutations, each with its first seq; mostly none.

    Raises:
        Conflict: `STATE_VERSION`, a mutation has an older version than the state.
        NotFound: `SCHEMA_NOT_FOUND`, a mutation has a version that is not registered.
    """
    newest = tables.schemas.schema_for_agent(log.target.namespace, log.target.agent)
    if newest is None:
        return []
    present = tables.schemas.state_version(log) if log.seq else None
    return version_changes_at(newest, present, log.seq, mutations)


def version_changes_at(
    newest: StateSchema, present: StateSchema | None, head_seq: int, mutations: Sequence[Mutation]
) -> list[tuple[int, StateSchema]]:
    """Return the same as `find_version_changes` for a log that ends at `head_seq`.

    `newest` is the schema for the agent's states, `present` that of the current state.
    """
    version = present.version if present is not None and present.prefix == newest.prefix else 0
    found = []
    for seq, mutation in enumerate(mutations, head_seq + 1):
        if mutation.operations:
            following = _following(newest, version, mutation.schema_version)
            if following != version:
                version = following
                found.append((seq, StateSchema(newest.prefix, version)))
    return found


def save_version_changes(
    tables: Tables, log_number: int, version_changes_at: Sequence[tuple[int, StateSchema]]
) -> None:
    """Store what `find_version_changes` returned."""
    for seq, schema in version_changes_at:
        tables.schemas.save_state_version(log_number, seq, schema)


def not_found(subject: Subject, version: int) -> NotFound:
    """Return the error for a missing version; 0 stands for a schema without versions."""
    which = f"version {version} of {str(subject)!r}" if version else f"{str(subject)!r}"
    return NotFound(
        f"no schema is registered as {which}",
        reason=Reason.SCHEMA_NOT_FOUND,
        metadata={"subject": str(subject), "version": str(version)},
    )


def check_subject(subject: Subject) -> None:
    """Raise `Invalid` unless a schema can describe this: a custom kind of events, or a prefix of agents' names."""
    if subject.of is SubjectKind.STATE:
        if subject.name:
            checks.check_name("subject", subject.name)
        return
    checks.check_name("subject", subject.name)
    if subject.name == STATE_KIND or subject.name.startswith(RESERVED_KINDS):
        raise Invalid(
            f"events of kind {subject.name!r} cannot have a schema: only custom kinds can",
            metadata={"field": "subject"},
        )


def _following(newest: StateSchema, version: int, asked: int) -> int:
    """Return the state's version after a mutation. `asked` 0: the present one, or the newest if there is none."""
    subject = Subject(SubjectKind.STATE, newest.prefix)
    if asked > newest.version:
        raise not_found(subject, asked)
    if asked and asked < version:
        raise Conflict(
            f"the state has version {version} of {str(subject)!r}, but this writer supports {asked}",
            reason=Reason.STATE_VERSION,
            metadata={"subject": str(subject), "version": str(version), "asked": str(asked)},
        )
    return asked or version or newest.version


def _add(tables: Tables, command: RegisterSchema) -> Applied:
    record = SchemaRecord(
        position=tables.position + 1,
        namespace=command.namespace,
        subject=command.subject,
        version=command.version,
        document=command.document,
        hash=hashlib.sha256(command.document).digest(),
        compatibility=command.compatibility,
        actor=command.actor,
        time_unix_ms=command.time_unix_ms,
    )
    event = SchemaEvent(
        record.position,
        record.namespace,
        record.subject,
        record.version,
        record.compatibility,
        record.hash,
        record.time_unix_ms,
        record.actor,
    )
    tables.schemas.add(record)
    tables.add_event(event)
    return Applied(SchemaResult(record.position, record), (event,))


def _unchecked(position: int, why: str) -> Conflict:
    return Conflict(f"the check is outdated: {why}", reason=Reason.SCHEMA_CONFLICT, metadata={UNCHECKED: str(position)})
