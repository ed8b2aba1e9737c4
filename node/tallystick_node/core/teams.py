"""Team checkpoints: the ends of several agents' logs at one position.

- No write lies between two agents of a checkpoint. It does not change their logs, and needs no lease.
- It never changes, and remains when its agents are deleted. Readers compare hashes to notice that an agent was deleted
  and created again.
- A retry is recognized by name and fingerprint. The fingerprint covers the request and its idempotency key.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import AlreadyExists, Invalid, NotFound, QuotaExceeded, Reason
from tallystick_node.core import checks, limits
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.hashing import hash_parts, pack_u64
from tallystick_node.core.json_values import digest_json
from tallystick_node.core.transactions import load_states
from tallystick_node.core.types import MAIN, Applied

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import LogRecord, Target


class ContextCursor(NamedTuple):
    """The cursor of a shared context that the client had seen when it took a team checkpoint."""

    name: str
    cursor: bytes


class TakeTeamCheckpoint(Struct, frozen=True):
    """Take a checkpoint of several agents at the present end of their logs.

    Attributes:
        fingerprint: hash of the request and its idempotency key, 16 bytes.
        members: the logs. If empty, those of `branch` of all agents whose names start with `prefix`.
    """

    time_unix_ms: int
    namespace: str
    name: str
    fingerprint: bytes
    members: tuple[Target, ...] = ()
    prefix: str = ""
    branch: str = MAIN
    contexts: tuple[ContextCursor, ...] = ()
    metadata: bytes = b""
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_name("namespace", self.namespace)
        checks.check_name("name", self.name)
        checks.check_name("branch", self.branch)
        if self.prefix:
            checks.check_name("prefix", self.prefix)
        checks.check_metadata("metadata", self.metadata, dict)
        checks.check_count("agents", len(self.members), limits.TEAM_AGENTS)
        checks.check_targets(self.members, self.namespace)
        _check_contexts(self.contexts)


class DeleteTeamCheckpoint(Struct, frozen=True):
    """Delete a team checkpoint. `taken` is its position; 0 accepts any checkpoint of this name."""

    time_unix_ms: int
    namespace: str
    name: str
    taken: int = 0
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_name("namespace", self.namespace)
        checks.check_name("name", self.name)


class TeamCheckpointEvent(NamedTuple):
    """A team checkpoint was taken. `hash` is the SHA-256 of its content, `agents` the number of agents."""

    position: int
    namespace: str
    name: str
    agents: int
    time_unix_ms: int
    actor: str
    hash: bytes

    def digest(self) -> bytes:
        head = b"team" + pack_u64(self.agents) + pack_u64(self.time_unix_ms)
        return hash_parts(head, self.namespace.encode(), self.name.encode(), self.actor.encode(), self.hash)


class TeamCheckpointDeletedEvent(NamedTuple):
    """A team checkpoint was deleted; `taken` is the position at which it was taken."""

    position: int
    namespace: str
    name: str
    taken: int
    time_unix_ms: int
    actor: str

    def digest(self) -> bytes:
        head = b"team deleted" + pack_u64(self.taken) + pack_u64(self.time_unix_ms)
        return hash_parts(head, self.namespace.encode(), self.name.encode(), self.actor.encode())


class TeamMember(NamedTuple):
    """An agent in a team checkpoint: the end of its log, the hash there, and the digest of its state."""

    agent: str
    branch: str
    seq: int
    hash: bytes
    state_digest: bytes


class TeamCheckpointRecord(Struct, frozen=True):
    """A team checkpoint.

    Attributes:
        prefix: the agents were selected by this prefix and by `branch`; None if they were listed.
        hash: SHA-256 of the content.
    """

    position: int
    namespace: str
    name: str
    prefix: str | None
    branch: str
    actor: str
    time_unix_ms: int
    fingerprint: bytes
    hash: bytes
    metadata: bytes
    members: tuple[TeamMember, ...]
    contexts: tuple[ContextCursor, ...]


class TeamCheckpointResult(Struct, frozen=True):
    position: int
    record: TeamCheckpointRecord
    replayed: bool = False


class TeamCheckpointDeleteResult(Struct, frozen=True):
    position: int
    replayed: bool = False


class TeamTables(Protocol):
    def checkpoint(self, namespace: str, name: str) -> TeamCheckpointRecord | None:
        """Return the team checkpoint of this name, or None."""
        ...

    def points(self, position: int) -> Mapping[Target, int]:
        """Return the logs of the team checkpoint that was taken at a position, each with its last seq."""
        ...

    def add(self, record: TeamCheckpointRecord) -> None:
        """Add a team checkpoint."""
        ...

    def delete(self, record: TeamCheckpointRecord) -> None:
        """Delete a team checkpoint and the event with which it was taken."""
        ...

    def deletion(self, taken: int) -> TeamCheckpointDeletedEvent | None:
        """Return the deletion of the team checkpoint that was taken at a position, or None."""
        ...


def take_team_checkpoint(tables: Tables, command: TakeTeamCheckpoint) -> Applied:
    known = tables.teams.checkpoint(command.namespace, command.name)
    if known is not None:
        if known.fingerprint == command.fingerprint:
            return Applied(TeamCheckpointResult(known.position, known, replayed=True))
        raise AlreadyExists(
            f"team checkpoint {command.name!r} already exists",
            reason=Reason.TEAM_CHECKPOINT_EXISTS,
            metadata={"checkpoint": command.name},
        )
    logs = _members(tables, command)
    members = tuple([_member(log, state) for log, state in zip(logs, load_states(tables, logs), strict=True)])
    record = TeamCheckpointRecord(
        position=tables.position + 1,
        namespace=command.namespace,
        name=command.name,
        prefix=None if command.members else command.prefix,
        branch="" if command.members else command.branch,
        actor=command.actor,
        time_unix_ms=max(command.time_unix_ms, *(log.time_unix_ms for log in logs)),
        fingerprint=command.fingerprint,
        hash=_hash_content(command, members),
        metadata=command.metadata,
        members=members,
        contexts=command.contexts,
    )
    taken = TeamCheckpointEvent(
        record.position, record.namespace, record.name, len(members), record.time_unix_ms, record.actor, record.hash
    )
    tables.teams.add(record)
    tables.add_event(taken)
    return Applied(TeamCheckpointResult(record.position, record), (taken,))


def delete_team_checkpoint(tables: Tables, command: DeleteTeamCheckpoint) -> Applied:
    known = tables.teams.deletion(command.taken) if command.taken else None
    if known is not None and (known.namespace, known.name) == (command.namespace, command.name):
        return Applied(TeamCheckpointDeleteResult(known.position, replayed=True))
    record = tables.teams.checkpoint(command.namespace, command.name)
    if record is None or command.taken not in {0, record.position}:
        raise not_found(command.namespace, command.name)
    gone = TeamCheckpointDeletedEvent(
        position=tables.position + 1,
        namespace=record.namespace,
        name=record.name,
        taken=record.position,
        time_unix_ms=max(command.time_unix_ms, record.time_unix_ms),
        actor=command.actor,
    )
    tables.teams.delete(record)
    tables.add_event(gone)
    return Applied(TeamCheckpointDeleteResult(gone.position), (gone,))


def not_found(namespace: str, name: str) -> NotFound:
    return NotFound(
        f"team checkpoint {name!r} does not exist in {namespace!r}",
        reason=Reason.TEAM_CHECKPOINT_NOT_FOUND,
        metadata={"checkpoint": name},
    )


def _members(tables: Tables, command: TakeTeamCheckpoint) -> Sequence[LogRecord]:
    if command.members:
        return [checks.find_log(tables, target) for target in command.members]
    logs = tables.branches.team(command.namespace, command.prefix, command.branch, limits.TEAM_AGENTS + 1)
    if len(logs) > limits.TEAM_AGENTS:
        raise QuotaExceeded(
            f"more than {limits.TEAM_AGENTS} agents match",
            reason=Reason.TEAM_QUOTA,
            metadata={"limit": str(limits.TEAM_AGENTS)},
        )
    if not logs:
        raise NotFound(
            f"no agent of {command.namespace!r} with the prefix {command.prefix!r} has a branch {command.branch!r}",
            metadata={"prefix": command.prefix, "branch": command.branch},
        )
    return logs


def _member(log: LogRecord, state: EditableState) -> TeamMember:
    return TeamMember(log.target.agent, log.target.branch, log.seq, log.hash, digest_json(state.root))


def _hash_content(command: TakeTeamCheckpoint, members: Sequence[TeamMember]) -> bytes:
    """Return the SHA-256 of a team checkpoint's content."""
    return hash_parts(b"", *_parts(command, members))


def _parts(command: TakeTeamCheckpoint, members: Sequence[TeamMember]) -> Iterator[bytes]:
    yield command.metadata
    yield str(len(members)).encode()
    for agent, branch, seq, hash_, digest in members:
        yield from (agent.encode(), branch.encode(), str(seq).encode(), hash_, digest)
    for name, cursor in command.contexts:
        yield from (name.encode(), cursor)


def _check_contexts(contexts: Sequence[ContextCursor]) -> None:
    checks.check_count("contexts", len(contexts), limits.TEAM_CONTEXTS)
    for context in contexts:
        checks.check_name("context", context.name)
        checks.check_bytes("cursor", context.cursor, limits.CURSOR_BYTES)
    if len({context.name for context in contexts}) < len(contexts):
        raise Invalid("the same context is named twice", metadata={"field": "contexts"})
