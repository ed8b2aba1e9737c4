"""The events of a watch, as immutable values."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from datetime import datetime

from tallystick._model.json import to_time
from tallystick._model.listings import LeaseChange
from tallystick._model.log import MAIN, Checkpoint, DecidedMutation, Revision
from tallystick._model.schemas import Compatibility, Subject


@dataclass(frozen=True, slots=True)
class MutationEvent:
    """A mutation was appended to the log of an agent."""

    agent: str
    mutation: DecidedMutation
    revision: Revision
    branch: str = MAIN


@dataclass(frozen=True, slots=True)
class CheckpointEvent:
    """A checkpoint of an agent was created."""

    agent: str
    checkpoint: Checkpoint
    revision: Revision
    branch: str = MAIN


@dataclass(frozen=True, slots=True)
class CheckpointDeletedEvent:
    """A checkpoint of an agent, at `seq`, was deleted. `taken` is the revision of its creation."""

    agent: str
    branch: str
    name: str
    seq: int
    taken: Revision
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was deleted, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class DeletedEvent:
    """An agent was deleted. Its log ended at `last_seq`."""

    agent: str
    last_seq: int
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was deleted, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class ForkedEvent:
    """A branch of an agent was created.

    Attributes:
        branch: name of the new branch.
        parent: the branch that it was forked from.
        fork_seq: last seq that both branches share.
        hash: hash of the mutation there; empty at 0.
        actor: name of the creator.
    """

    agent: str
    branch: str
    parent: str
    fork_seq: int
    hash: bytes
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was created, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class BranchDeletedEvent:
    """A branch of an agent was deleted. Its log ended at `last_seq`."""

    agent: str
    branch: str
    last_seq: int
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was deleted, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class LeaseEvent:
    """The lease of an agent was acquired, released, or has expired because its holder stopped renewing it.

    Attributes:
        epoch, holder: epoch and holder of that lease.
        actor: name of the client that requested the change; of an expired lease, its holder.
    """

    agent: str
    branch: str
    change: LeaseChange
    epoch: int
    holder: str
    ttl_ms: int
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time, which never decreases for one lease."""
        return to_time(self.time_unix_ms)


class ContextChange(enum.StrEnum):
    """Kind of a change of a context in the log."""

    CREATED = "created"
    DELETED = "deleted"
    SEALED = "sealed"
    UNSEALED = "unsealed"
    EPOCH_STARTED = "epoch started"
    VERSION_SAVED = "version saved"
    SCHEMA_EXTENDED = "schema extended"


@dataclass(frozen=True, slots=True)
class ContextEvent:
    """A context of the watched namespace has changed in the log, which has no edits.

    Attributes:
        context: name of the context.
        guid: 16 bytes; another document of that name has another guid.
        epoch: generation of the document after the change.
        version: name of the saved version, or "".
    """

    context: str
    guid: bytes
    epoch: int
    change: ContextChange
    version: str
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time, which never decreases for one context."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class TeamCheckpointEvent:
    """A team checkpoint was created in the watched namespace. `Client.team` reads its content.

    Attributes:
        agents: number of agents.
        hash: SHA-256 of all data of the checkpoint.
    """

    name: str
    agents: int
    hash: bytes
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time; not before the agents' newest mutations."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class TeamCheckpointDeletedEvent:
    """A team checkpoint of the watched namespace was deleted. `taken` is the revision of its creation."""

    name: str
    taken: Revision
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class CompactedEvent:
    """Retention removed the oldest mutations of an agent, up to `anchor_seq`.

    The copy of a compacted log begins with such an event, which has removed nothing.

    Attributes:
        hash: hash of the newest removed mutation, which the next one continues.
        state_digest: SHA-256 of the canonical JSON of the state there.
        mutations, checkpoints: how many were removed by this run.
    """

    agent: str
    branch: str
    anchor_seq: int
    hash: bytes
    state_digest: bytes
    mutations: int
    checkpoints: int
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class SchemaEvent:
    """A version of a schema was registered in the watched namespace. `Client.schemas` has the document.

    Attributes:
        hash: SHA-256 of the document's canonical JSON.
        compatibility: compatibility with the previous version.
    """

    subject: Subject
    version: int
    compatibility: Compatibility
    hash: bytes
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was registered, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class PinnedEvent:
    """A checkpoint of an agent, at `seq`, was pinned or unpinned."""

    agent: str
    branch: str
    name: str
    seq: int
    is_pinned: bool
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class RetentionEvent:
    """The retention policy of the watched namespace was set. 0 means no limit; an empty `archive` means none."""

    max_age_s: int
    max_mutations: int
    max_log_bytes: int
    archive: str
    actor: str
    time_unix_ms: int
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was requested, by cluster time, which never decreases within a namespace."""
        return to_time(self.time_unix_ms)


Event = (
    MutationEvent
    | CheckpointEvent
    | CheckpointDeletedEvent
    | DeletedEvent
    | ForkedEvent
    | BranchDeletedEvent
    | LeaseEvent
    | ContextEvent
    | TeamCheckpointEvent
    | TeamCheckpointDeletedEvent
    | SchemaEvent
    | CompactedEvent
    | PinnedEvent
    | RetentionEvent
)
"""Any event of a watch."""
