"""Create and delete branches of agents.

- A branch shares the log of its parent up to `fork_seq`. Nothing is copied, and the parent does not change.
- While another branch starts from a log, that log can only be deleted with the whole agent.
- The idempotency key of a fork is stored with the new branch, and deleted with it.
- If retention kept only the state at the fork, the branch gets a copy of that state and does not depend on its parent.
- A fork of a team creates the branches of all its agents or none.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import Compacted, Conflict, Invalid, NotFound, QuotaExceeded, Reason
from tallystick_node.core import checks, leases, limits, payloads, retention
from tallystick_node.core.hashing import hash_log_event
from tallystick_node.core.idempotency import check_unused_key, find_replayed, recall_deletion, remember_key
from tallystick_node.core.logs import DeleteResult
from tallystick_node.core.types import MAIN, Applied, LogRecord

if TYPE_CHECKING:
    from tallystick_node.core.causality import Place
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import Idempotency, Target


class Fork(Struct, frozen=True):
    """Create a branch at a seq of another branch. `at_seq` None is the end of that branch."""

    time_unix_ms: int
    source: Target
    branch: str
    at_seq: int | None = None
    idempotency: Idempotency | None = None
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        checks.check_target(self.source)
        checks.check_name("branch", self.branch)


class ForkTeam(Struct, frozen=True):
    """Create a branch of each agent with this name prefix, at the seq that it had at `position`; all or none.

    With `from_checkpoint`, the position may also be that of a team checkpoint whose agents were compacted since.
    """

    time_unix_ms: int
    namespace: str
    prefix: str
    branch: str
    position: int
    source_branch: str = MAIN
    idempotency: Idempotency | None = None
    actor: str = ""
    from_checkpoint: bool = False

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        checks.check_name("namespace", self.namespace)
        if self.prefix:
            checks.check_name("prefix", self.prefix)
        checks.check_name("source_branch", self.source_branch)
        checks.check_name("branch", self.branch)


class DeleteBranch(Struct, frozen=True):
    """Delete a branch from which no other branch starts."""

    time_unix_ms: int
    target: Target
    idempotency: Idempotency | None = None
    expected_seq: int | None = None
    epoch: int = 0
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        checks.check_target(self.target)
        if self.target.branch == MAIN:
            raise Invalid(f"branch {MAIN!r} can only be deleted with its agent", metadata={"field": "branch"})


type BranchCommand = Fork | ForkTeam | DeleteBranch
"""Commands on branches. A retry is recognized by its idempotency key."""


class ForkedEvent(NamedTuple):
    """The branch `target` was created at `seq` of the branch `parent`; `hash` is that of the mutation there."""

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str
    hash: bytes
    parent: str

    def digest(self) -> bytes:
        return hash_log_event(b"forked", self, (self.parent.encode(), self.hash))


class BranchDeletedEvent(NamedTuple):
    """A branch was deleted. `seq` is the last one of its log."""

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str

    def digest(self) -> bytes:
        return hash_log_event(b"branch deleted", self, ())


class ForkResult(Struct, frozen=True):
    """The new branches, sorted by agent; the position is that of the last one."""

    position: int
    branches: tuple[ForkedEvent, ...]
    replayed: bool = False


class BranchTables(Protocol):
    """Tables of branches. Lookups include the part of the log that a branch shares with its ancestors."""

    def count(self, namespace: str, agent: str) -> int:
        """Return the number of an agent's branches, `main` included."""
        ...

    def depth(self, log: LogRecord) -> int:
        """Return the number of forks between `main` and this branch; 0 for `main`."""
        ...

    def child(self, log: LogRecord) -> LogRecord | None:
        """Return the oldest branch that starts from this log, or None."""
        ...

    def team(self, namespace: str, prefix: str, branch: str, limit: int) -> Sequence[LogRecord]:
        """Return the first `limit` logs of this branch, sorted by agent, of agents whose names start with `prefix`."""
        ...

    def hash_at(self, log: LogRecord, seq: int) -> bytes:
        """Return the hash of the mutation at a seq; empty at 0."""
        ...

    def place(self, log: LogRecord, seq: int) -> Place | None:
        """Return where the mutation at a seq (from 1 on) is stored, or None if retention removed it."""
        ...

    def seq_at(self, log: LogRecord, position: int) -> int:
        """Return the seq of the newest mutation up to a position, or 0."""
        ...

    def newest_checkpoint(self, log: LogRecord, seq: int) -> str:
        """Return the name of the newest checkpoint up to a seq, or an empty string."""
        ...


def fork(tables: Tables, command: Fork) -> Applied:
    known = _find_first_fork(tables, command.source._replace(branch=command.branch), command)
    if known is not None:
        return Applied(ForkResult(known.position, (known,), replayed=True))
    source = checks.find_log(tables, command.source)
    seq = source.seq if command.at_seq is None else command.at_seq
    if seq > source.seq:
        raise checks.seq_not_found(source.seq)
    _check_readable(tables, source, seq)
    _check_free(tables, source, command.branch)
    forked = _begin(tables, source, seq, command)
    return Applied(ForkResult(forked.position, (forked,)), (forked,))


def fork_team(tables: Tables, command: ForkTeam) -> Applied:
    points = _points(tables, command)
    known = [_find_first_fork(tables, log.target._replace(branch=command.branch), command) for log, _ in points]
    replayed = tuple([event for event in known if event is not None])
    if replayed:
        return Applied(ForkResult(replayed[-1].position, replayed, replayed=True))
    for log, _ in points:
        _check_free(tables, log, command.branch)
    forked = tuple([_begin(tables, log, seq, command) for log, seq in points])
    return Applied(ForkResult(forked[-1].position, forked), forked)


def delete_branch(tables: Tables, command: DeleteBranch) -> Applied:
    known = recall_deletion(tables, command.target, command.idempotency, BranchDeletedEvent)
    if known is not None:
        return Applied(DeleteResult(known.position, known.seq, known.time_unix_ms, replayed=True))
    log = checks.find_log(tables, command.target)
    if not log.parent:
        raise Invalid("the first branch of an agent can only be deleted with the agent", metadata={"field": "branch"})
    check_unused_key(tables, log, command.idempotency)
    leases.check_epoch(tables, command.target, command.epoch)
    checks.check_expected_seq(command.expected_seq, log.seq)
    child = tables.branches.child(log)
    if child is not None:
        raise Conflict(
            f"branch {child.target.branch!r} starts from branch {command.target.branch!r}",
            reason=Reason.BRANCH_IN_USE,
            metadata={"agent": command.target.agent, "branch": child.target.branch},
        )
    ended = leases.end_lease_of_branch(tables, command)
    payloads.remove_references_of_log(tables, command.target, log.number, command.time_unix_ms)
    time_unix_ms = max(log.time_unix_ms, command.time_unix_ms)
    deleted = BranchDeletedEvent(tables.position + 1, command.target, log.seq, time_unix_ms, command.actor)
    tables.delete_branch(log, deleted, command.idempotency)
    return Applied(DeleteResult(deleted.position, deleted.seq, deleted.time_unix_ms), (*ended, deleted))


def _points(tables: Tables, command: ForkTeam) -> list[tuple[LogRecord, int]]:
    """Return the team's logs that existed at the position, each with the seq at which it ended then."""
    if command.position > tables.position:
        raise Invalid(
            f"position {command.position} does not exist yet; the newest is {tables.position}",
            metadata={"field": "revision", "newest": str(tables.position)},
        )
    logs = tables.branches.team(command.namespace, command.prefix, command.source_branch, limits.TEAM_AGENTS + 1)
    if len(logs) > limits.TEAM_AGENTS:
        raise _quota(f"more than {limits.TEAM_AGENTS} agents match", limits.TEAM_AGENTS)
    retained = tables.teams.points(command.position) if command.from_checkpoint else {}
    points = [(log, seq) for log in logs if (seq := _seq_at(tables, log, command.position, retained)) is not None]
    points = [(log, seq) for log, seq in points if seq or log.parent]
    if not points:
        raise NotFound(
            f"at position {command.position}, no agent of {command.namespace!r} with the prefix "
            f"{command.prefix!r} had a branch {command.source_branch!r}",
            metadata={"prefix": command.prefix, "branch": command.source_branch},
        )
    return points


def _seq_at(tables: Tables, log: LogRecord, position: int, retained: Mapping[Target, int]) -> int | None:
    """Return the seq at which a log ended at a position, or None if it had not begun.

    `retained` are the ends of logs in the team checkpoint that was taken there.

    Raises:
        Compacted: retention removed it.
    """
    try:
        return tables.branches.seq_at(log, position) if _had_begun(tables, log, position) else None
    except Compacted:
        seq = retained.get(log.target)
        if seq is None or not tables.retention.is_readable(log, seq):
            raise
        return seq


def _had_begun(tables: Tables, log: LogRecord, position: int) -> bool:
    """Return whether the log existed at a position.

    Raises:
        Compacted: it existed, but retention removed the mutations that show where it ended.
    """
    oldest = tables.retention.oldest(log)
    if oldest is not None and position < oldest.point.position:
        if not log.parent and position < oldest.first_position:
            return False
        if log.fork_position <= position:
            raise checks.compacted(oldest.point.seq)
    return log.fork_position <= position


def _check_readable(tables: Tables, source: LogRecord, seq: int) -> None:
    """Raise `Compacted` if retention removed the state at this seq."""
    if not tables.retention.is_readable(source, seq):
        oldest = tables.retention.oldest(source)
        raise checks.compacted(oldest.point.seq if oldest is not None else 0)


def _find_first_fork(tables: Tables, target: Target, command: Fork | ForkTeam) -> ForkedEvent | None:
    """Return the event of the first attempt if this is a retry, else None."""
    branch = tables.log(target)
    known = find_replayed(tables, branch, command.idempotency, ForkedEvent) if branch is not None else None
    return known[0] if known is not None else None


def _check_free(tables: Tables, source: LogRecord, branch: str) -> None:
    """Raise `AlreadyExists` or `QuotaExceeded` if the branch cannot be created."""
    target = source.target._replace(branch=branch)
    if tables.log(target) is not None:
        raise checks.branch_exists(target)
    if tables.branches.count(target.namespace, target.agent) >= limits.AGENT_BRANCHES:
        raise _quota(
            f"agent {target.agent!r} already has {limits.AGENT_BRANCHES} branches, the maximum", limits.AGENT_BRANCHES
        )
    if tables.branches.depth(source) >= limits.BRANCH_DEPTH:
        raise _quota(
            f"branch {source.target.branch!r} already has {limits.BRANCH_DEPTH} ancestors, the maximum",
            limits.BRANCH_DEPTH,
        )


def _quota(message: str, limit: int) -> QuotaExceeded:
    return QuotaExceeded(message, reason=Reason.BRANCH_QUOTA, metadata={"limit": str(limit)})


def _begin(tables: Tables, source: LogRecord, seq: int, command: Fork | ForkTeam) -> ForkedEvent:
    branches = tables.branches
    forked = ForkedEvent(
        position=tables.position + 1,
        target=source.target._replace(branch=command.branch),
        seq=seq,
        time_unix_ms=max(source.time_unix_ms, command.time_unix_ms),
        actor=command.actor,
        hash=branches.hash_at(source, seq),
        parent=source.target.branch,
    )
    log = LogRecord(
        number=tables.last_log + 1,
        target=forked.target,
        seq=seq,
        hash=forked.hash,
        time_unix_ms=forked.time_unix_ms,
        position=forked.position,
        checkpoint=branches.newest_checkpoint(source, seq),
        state_bytes=source.state_bytes,
        parent=source.number,
        fork_seq=seq,
        fork_position=forked.position,
    )
    lone = tables.retention.state(source, seq) if tables.retention.is_lone(source, seq) else None
    tables.add_branch(remember_key(tables, log, command.idempotency, forked.position), forked)
    if lone is not None:
        retention.reset_to(tables, log, lone, forked.position)
    return forked
