"""Immutable values in listings of agents, branches, leases and contexts."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from datetime import datetime

from tallystick._model.brief import brief_fields
from tallystick._model.json import JSON, to_time
from tallystick._model.log import Revision


class LeaseChange(enum.StrEnum):
    """How a lease has changed."""

    ACQUIRED = "acquired"
    RELEASED = "released"
    """By its holder, by another client, or with the deletion of its agent."""
    EXPIRED = "expired"
    """It was not renewed in time."""


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    """The lease of an agent's log, held or ended.

    Attributes:
        agent: name of the agent, which need not exist.
        epoch: number of the newest acquisition, 1, 2, ...; 0: never acquired.
        holder: the current or last holder.
        ttl_ms: how long it lasts without a renewal.
        change: the newest change; None: never acquired.
        acquired_unix_ms: when it was acquired.
        changed_unix_ms: when it was acquired, released or expired.
        revision: revision of the newest change.
    """

    agent: str
    branch: str
    epoch: int
    holder: str
    ttl_ms: int
    change: LeaseChange | None
    acquired_unix_ms: int
    changed_unix_ms: int
    revision: Revision

    @property
    def is_held(self) -> bool:
        """Whether a client holds it now."""
        return self.change is LeaseChange.ACQUIRED

    @property
    def since(self) -> datetime:
        """When it was acquired, released or expired, by cluster time."""
        return to_time(self.changed_unix_ms)


@dataclass(frozen=True, slots=True)
class AgentInfo:
    """An agent in a listing.

    Attributes:
        seq: end of its log.
        checkpoint: its newest checkpoint, or "".
        lease: its lease; None: never acquired. An expired one was left by a holder that stopped.
        state_version: schema version of its state; 0: written without a schema.
        first_seq: the oldest mutation that retention has kept.
    """

    name: str
    seq: int
    hash: bytes
    time_unix_ms: int
    checkpoint: str
    revision: Revision
    log_size_bytes: int
    lease: LeaseInfo | None = None
    state_version: int = 0
    first_seq: int = 1

    __repr__ = brief_fields

    @property
    def time(self) -> datetime:
        """When its last mutation was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class NamedState:
    """An agent's newest state in a listing.

    Attributes:
        name: name of the agent.
        state: the JSON document as it is stored, or the requested parts of it.
        seq: seq of the last mutation in it.
        hash: hash of that mutation.
        revision: a watch after this revision misses no later change of the agent.
        state_version: schema version of the state; 0: written without a schema.
    """

    name: str
    state: JSON
    seq: int
    hash: bytes
    time_unix_ms: int
    revision: Revision
    state_version: int = 0

    __repr__ = brief_fields

    @property
    def time(self) -> datetime:
        """When the mutation at `seq` was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class BranchInfo:
    """A branch in a listing.

    Attributes:
        agent: name of the agent.
        name: name of the branch; every agent starts with `main`.
        parent: the branch that it was forked from; "" for `main`.
        fork_seq: up to this seq, the log is that of the parent.
        seq: end of its log.
        checkpoint: its newest checkpoint, or "".
        revision: revision of its newest event.
        log_size_bytes: size of its own mutations.
    """

    agent: str
    name: str
    parent: str
    fork_seq: int
    seq: int
    hash: bytes
    time_unix_ms: int
    checkpoint: str
    revision: Revision
    log_size_bytes: int

    __repr__ = brief_fields

    @property
    def time(self) -> datetime:
        """When its newest event was requested, by cluster time."""
        return to_time(self.time_unix_ms)


@dataclass(frozen=True, slots=True)
class ContextInfo:
    """A shared context, without its content.

    Attributes:
        guid: 16 bytes that identify the document permanently; another document of that name has another guid.
        epoch: generation of the document, 1, 2, ...; each rebuild starts a new one.
        is_sealed: read-only for seconds while a new generation starts; edits wait.
        actor: name of its creator.
        time_unix_ms: when it was created.
        schema_json: its schema as JSON text; empty: none.
        revision: revision of its newest change in the log, which has no edits.
    """

    name: str
    guid: bytes
    epoch: int
    is_sealed: bool
    actor: str
    time_unix_ms: int
    schema_json: bytes
    revision: Revision

    @property
    def time(self) -> datetime:
        """When it was created."""
        return to_time(self.time_unix_ms)
