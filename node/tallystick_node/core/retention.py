"""Retention: remove the oldest mutations of logs.

- A log loses its own mutations up to its anchor, the newest removed one. The state and hash there are retained, so that
  the rest can still be read and verified. The anchor only moves forward.
- A compaction is proposed on the basis of a state that may be outdated. What blocks removal is therefore checked here,
  and the anchor moves only as far as that allows.
- Retries are still answered, and completed steps keep their results, but for those of ended runs (`runs.py`). The
  steps of runs also keep their begins, whose causes have the records that a replay needs.
- States at pinned checkpoints, team checkpoints, starts of branches and the newest merged points are retained
  separately. Merges start from the last two.
- A compaction needs neither a lease nor an expected seq, since the end of the log does not change.
- A policy leaves the newest mutation, and checkpoints that idempotency keys refer to. A complete compaction, which a
  client requests for one log, removes them too: the state before the newest mutation may hold what has to go.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from contextlib import closing
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import Conflict, Invalid
from tallystick_node.core import checks, limits, payloads, runs
from tallystick_node.core.checkpoint_deletions import release_unused_payloads, remove_checkpoints
from tallystick_node.core.hashing import hash_log_event, hash_parts, pack_u64
from tallystick_node.core.payloads import find_payload_ids
from tallystick_node.core.types import Applied
from tallystick_node.core.workflows.records import RunRecord, RunStatus

if TYPE_CHECKING:
    from tallystick_node.core.logs import CheckpointEvent
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import LogRecord, Target

_HASH_BYTES: Final = 32


class RetentionPolicy(NamedTuple):
    """Limits for each log of a namespace; 0 means no limit. Mutations beyond any of them are removed.

    `archive` names an archive in the nodes' configuration to which mutations are written before removal; empty for
    none.
    """

    max_age_s: int = 0
    max_mutations: int = 0
    max_log_bytes: int = 0
    archive: str = ""


class SetRetention(Struct, frozen=True):
    """Replace the retention policy of a namespace."""

    time_unix_ms: int
    namespace: str
    policy: RetentionPolicy
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_name("namespace", self.namespace)
        for limit in ("max_age_s", "max_mutations", "max_log_bytes"):
            checks.check_number(limit, getattr(self.policy, limit), limits.RETENTION_MAX)
        if self.policy.archive:
            checks.check_name("archive", self.policy.archive)


class CompactLog(Struct, frozen=True):
    """Remove a log's own mutations before `below_seq`, unless something needs them. `hash`: of the last one.

    Attributes:
        removes_ended_runs: also remove the steps of runs that ended in them; since version 2 of the cluster.
        is_complete: also remove the newest mutation, and checkpoints that idempotency keys refer to; since version 3.
        archive: with `is_complete`, the archive that has the mutations; refused if the policy names another one.
        keeps_begins: the steps of runs keep the mutations that began them; since version 9.
    """

    time_unix_ms: int
    target: Target
    below_seq: int
    hash: bytes
    actor: str = ""
    removes_ended_runs: bool = False
    is_complete: bool = False
    archive: str = ""
    keeps_begins: bool = False

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_target(self.target)
        if self.below_seq < 1 or len(self.hash) not in {0, _HASH_BYTES}:
            raise Invalid("a compaction must name the mutation before it", metadata={"field": "below_seq"})


class PinCheckpoint(Struct, frozen=True):
    """Pin or unpin a checkpoint. Retention does not remove pinned checkpoints and their states."""

    time_unix_ms: int
    target: Target
    name: str
    is_pinned: bool
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_target(self.target)
        checks.check_name("name", self.name)


class RetentionEvent(NamedTuple):
    """A retention policy was set."""

    position: int
    namespace: str
    policy: RetentionPolicy
    time_unix_ms: int
    actor: str

    def digest(self) -> bytes:
        age_s, mutations, size_bytes, archive = self.policy
        head = b"retention" + pack_u64(age_s) + pack_u64(mutations) + pack_u64(size_bytes)
        head += pack_u64(self.time_unix_ms)
        return hash_parts(head, self.namespace.encode(), archive.encode(), self.actor.encode())


class CompactedEvent(NamedTuple):
    """The oldest mutations of a log were removed, up to `seq`.

    Attributes:
        hash, state_digest: of the mutation at `seq`, and of the state there.
        mutations, checkpoints: how many this compaction removed.
    """

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str
    hash: bytes
    state_digest: bytes
    mutations: int
    checkpoints: int

    def digest(self) -> bytes:
        counts = pack_u64(self.mutations) + pack_u64(self.checkpoints)
        return hash_log_event(b"compacted", self, (self.hash, self.state_digest, counts))


class PinnedEvent(NamedTuple):
    """A checkpoint was pinned or unpinned. `target` is the log in which it was taken."""

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str
    name: str
    is_pinned: bool

    def digest(self) -> bytes:
        return hash_log_event(b"pinned" if self.is_pinned else b"unpinned", self, (self.name.encode(),))


class RetentionRecord(Struct, frozen=True):
    """The retention policy of a namespace, with its author and time."""

    namespace: str
    policy: RetentionPolicy
    time_unix_ms: int
    position: int
    actor: str


class Point(NamedTuple):
    """Position, time and hash of the mutation at a seq, which may have been removed."""

    seq: int
    position: int
    time_unix_ms: int
    hash: bytes


class KeptState(NamedTuple):
    """A state that is retained without the mutations that led to it: canonical JSON and its SHA-256."""

    point: Point
    digest: bytes
    state: bytes


class Anchor(Struct, frozen=True):
    """The newest removed mutation of a log; the retained log starts after it.

    Attributes:
        digest: SHA-256 of the state there.
        mutations, size_bytes: of all mutations that were ever removed from the log.
        first_position: position of the log's first own mutation.
        compacted_position: position of the compaction that set this anchor.
    """

    point: Point
    digest: bytes
    mutations: int
    size_bytes: int
    first_position: int
    compacted_position: int


class HoldKind(enum.IntEnum):
    """What blocks removal. The numbers are part of the wire format."""

    BRANCH = 1
    LEASE = 2
    TURN = 3


class Hold(NamedTuple):
    """Something that needs the mutations after `seq`. `detail` is the name of a branch or of the holder of a lease."""

    kind: HoldKind
    seq: int
    detail: str


class RetentionResult(Struct, frozen=True):
    position: int
    record: RetentionRecord
    replayed: bool = False


class CompactResult(Struct, frozen=True):
    """The result of a compaction. The retained log starts after `anchor_seq`.

    `mutations` is 0 if nothing was removed; `held` lists what blocks removal.
    """

    position: int
    anchor_seq: int
    mutations: int = 0
    size_bytes: int = 0
    checkpoints: int = 0
    held: tuple[Hold, ...] = ()


class PinResult(Struct, frozen=True):
    """The checkpoint at `seq` is pinned or unpinned."""

    position: int
    seq: int
    is_pinned: bool
    replayed: bool = False


class RetentionTables(Protocol):
    """Tables of retention. Lookups include what a branch shares with its ancestors, unless they say "own"."""

    def policy(self, namespace: str) -> RetentionRecord | None:
        """Return the retention policy of a namespace, or None."""
        ...

    def save_policy(self, record: RetentionRecord) -> None:
        """Set a retention policy."""
        ...

    def anchor(self, log: LogRecord) -> Anchor | None:
        """Return the log's own anchor, or None if it has all of its own mutations."""
        ...

    def oldest(self, log: LogRecord) -> Anchor | None:
        """Return the anchor after which the log is complete, its own or an ancestor's; None if nothing was removed."""
        ...

    def is_readable(self, log: LogRecord, seq: int) -> bool:
        """Return whether the state at a seq can be read."""
        ...

    def state(self, log: LogRecord, seq: int) -> KeptState:
        """Return the state at a readable seq."""
        ...

    def is_lone(self, log: LogRecord, seq: int) -> bool:
        """Return whether only the state at a seq is retained, and not the mutations after it."""
        ...

    def users(self, log: LogRecord) -> Sequence[tuple[LogRecord, int]]:
        """Return the logs that need this log's own mutations, each with the last seq that it shares.

        These are the log itself and the branches that start from it, directly or not, and have no anchor in between.
        """
        ...

    def named(self, log: LogRecord, seqs: tuple[int, int]) -> Sequence[int]:
        """Return the seqs from `seqs[0]` to below `seqs[1]` whose states must be retained, in ascending order.

        They belong to the log's own pinned checkpoints, to team checkpoints, to starts of branches, or to the newest
        points that were merged. The last two are the bases of further merges.
        """
        ...

    def is_kept(self, log: LogRecord, seq: int) -> bool:
        """Return whether the state at a seq is stored as one of the log's own retained states."""
        ...

    def keep(self, log: LogRecord, kept: KeptState) -> None:
        """Store a retained state as the log's own."""
        ...

    def drop_states(self, log: LogRecord, below: int) -> Sequence[int]:
        """Remove the log's own retained states before a seq, unless `named` returns them. Return their seqs."""
        ...

    def kept_seqs(self, log: LogRecord, below: int) -> Sequence[int]:
        """Return the log's own seqs below `below` that may still refer to payloads after a compaction.

        These are retained states, checkpoints and ends of steps.
        """
        ...

    def reach(self, log: LogRecord, upto: int, size_bytes: int) -> int:
        """Return the last seq, at most `upto`, up to which the own mutations fit into `size_bytes`; at least the
        first."""
        ...

    def weigh(self, log: LogRecord, seq: int) -> tuple[int, int]:
        """Return the size of the log's own mutations up to a seq, and the position of the first one."""
        ...

    def compact(self, log: LogRecord, anchor: Anchor, *, keeps_begins: bool) -> int:
        """Remove the log's own mutations up to the anchor, and return the number of removed checkpoints.

        Removed are also the checkpoints before the anchor, unless they are pinned, and the states there, unless `named`
        returns them. What remains: ends of steps, and what answers retries, that is checkpoints, and mutations without
        their content. A log record that names a removed checkpoint gets the newest remaining one. `keeps_begins` is as
        in `CompactLog`.
        """
        ...

    def save_anchor(self, log: LogRecord, anchor: Anchor) -> None:
        """Set the anchor of a log."""
        ...

    def checkpoint(self, log: LogRecord, name: str) -> CheckpointEvent | None:
        """Return the checkpoint of this name, or None."""
        ...

    def newest_checkpoint(self, log: LogRecord) -> CheckpointEvent | None:
        """Return the newest checkpoint, or None."""
        ...

    def is_pinned(self, taken: CheckpointEvent) -> bool: ...

    def save_pin(self, log: LogRecord, taken: CheckpointEvent, event: PinnedEvent) -> None:
        """Pin or unpin one of the log's own checkpoints, and add the event at the next position."""
        ...

    def add_compaction(self, log: LogRecord, event: CompactedEvent) -> None:
        """Add the event of a compaction at the next position."""
        ...

    def last_turn_end(self, log: LogRecord) -> int:
        """Return the seq at which a turn last ended, or 0."""
        ...


def set_retention(tables: Tables, command: SetRetention) -> Applied:
    known = tables.retention.policy(command.namespace)
    if known is not None and known.policy == command.policy:
        return Applied(RetentionResult(known.position, known, replayed=True))
    time_unix_ms = max(command.time_unix_ms, known.time_unix_ms if known is not None else 0)
    event = RetentionEvent(tables.position + 1, command.namespace, command.policy, time_unix_ms, command.actor)
    record = RetentionRecord(command.namespace, command.policy, time_unix_ms, event.position, command.actor)
    tables.retention.save_policy(record)
    tables.add_event(event)
    return Applied(RetentionResult(event.position, record), (event,))


def compact_log(tables: Tables, command: CompactLog) -> Applied:
    log = checks.find_log(tables, command.target)
    retention = tables.retention
    if command.is_complete:
        _check_archive(tables, command)
    before = retention.anchor(log)
    gone_seq = before.point.seq if before is not None else log.fork_seq
    wanted = command.below_seq - 1
    if wanted <= gone_seq:
        return _keep_anchor(tables, command, log, before, ())
    if wanted > log.seq:
        raise checks.seq_not_found(log.seq)
    if tables.branches.hash_at(log, wanted) != command.hash:
        raise Conflict(
            f"seq {wanted} of agent {log.target.agent!r} has another hash", metadata={"head_seq": str(log.seq)}
        )
    held = tuple(find_holds(tables, log))
    last_seq = log.seq if command.is_complete else log.seq - 1
    upto = min(wanted, last_seq, gone_seq + limits.COMPACTED_MUTATIONS, *(hold.seq for hold in held))
    if upto <= gone_seq:
        return _keep_anchor(tables, command, log, before, held)
    upto = retention.reach(log, upto, limits.COMPACTED_BYTES)
    upto = _keep_named_states(tables, log, gone_seq, upto)
    if command.removes_ended_runs:
        _remove_ended_runs(tables, log, upto)
    return _move_anchor(tables, command, log, before, upto, held)


def pin_checkpoint(tables: Tables, command: PinCheckpoint) -> Applied:
    log = checks.find_log(tables, command.target)
    retention = tables.retention
    taken = retention.checkpoint(log, command.name)
    if taken is None:
        raise checks.checkpoint_not_found(command.target, command.name)
    if retention.is_pinned(taken) == command.is_pinned:
        return Applied(PinResult(taken.position, taken.seq, command.is_pinned, replayed=True))
    owner = checks.find_log(tables, taken.target)
    if command.is_pinned and not retention.is_readable(owner, taken.seq):
        oldest = retention.oldest(owner)
        raise checks.compacted(oldest.point.seq if oldest is not None else 0)
    anchor = retention.anchor(owner)
    is_behind = anchor is not None and taken.seq < anchor.point.seq
    if command.is_pinned and is_behind and not retention.is_kept(owner, taken.seq):
        keep_state(
            tables, owner, retention.state(owner, taken.seq)
        )  # it was retained for another reason, which may end
    event = PinnedEvent(
        position=tables.position + 1,
        target=owner.target,
        seq=taken.seq,
        time_unix_ms=max(owner.time_unix_ms, command.time_unix_ms),
        actor=command.actor,
        name=taken.name,
        is_pinned=command.is_pinned,
    )
    retention.save_pin(owner, taken, event)
    return Applied(PinResult(event.position, taken.seq, command.is_pinned), (event,))


def find_holds(tables: Tables, log: LogRecord) -> list[Hold]:
    """Return what blocks removal from a log, sorted by seq: the anchor may not move past the lowest one.

    For the log and each branch that shares its mutations, these are: the start of the branch; the end of its last
    completed turn, or the mutation before the open turn if none was completed; and, while a lease is held, its newest
    checkpoint. Agents resume at the last two. An agent without turn or checkpoint resumes at the end of the log, which
    is always retained.
    """
    found: list[Hold] = []
    held = {lease.target: lease for lease in tables.leases.held_of_agent(log.target.namespace, log.target.agent)}
    for user, shared_seq in tables.retention.users(log):
        branch = user.target.branch
        if user.number != log.number:
            found.append(Hold(HoldKind.BRANCH, shared_seq, branch))
        turn_seq = _resumed_turn(tables, user)
        if turn_seq is not None:
            found.append(Hold(HoldKind.TURN, turn_seq, branch))
        lease = held.get(user.target)
        checkpoint_seq = _resumed_checkpoint(tables, user) if lease is not None else None
        if lease is not None and checkpoint_seq is not None:
            found.append(Hold(HoldKind.LEASE, checkpoint_seq, lease.holder))
    if not log.parent:  # A run reads the same states again in each execution.
        found += [Hold(HoldKind.LEASE, run.first_seq, f"run {run.id}") for run in begun_runs(tables, log.target)]
    return sorted(found, key=lambda hold: (hold.seq, hold.kind, hold.detail))


def begun_runs(tables: Tables, target: Target) -> list[RunRecord]:
    """Return the runs of an agent that haven't ended, and whose present link a worker has claimed."""
    unended = tables.workflows.unended(target, limits.QUEUED_RUNS) if tables.workflows.exist else ()
    return [run for run in unended if run.started_unix_ms]


def _resumed_turn(tables: Tables, log: LogRecord) -> int | None:
    """Return the seq at which an agent resumes after its last turn, or None if it has no turn after the anchor."""
    turn = tables.steps.newest_turn(log)
    if turn is None:
        return None
    seq = turn.ended_seq or tables.retention.last_turn_end(log) or turn.begun_seq - 1
    oldest = tables.retention.oldest(log)
    return seq if oldest is None or seq >= oldest.point.seq else None


def _resumed_checkpoint(tables: Tables, log: LogRecord) -> int | None:
    """Return the seq of the newest checkpoint if all later mutations are retained, else None."""
    taken = tables.retention.newest_checkpoint(log)
    oldest = tables.retention.oldest(log)
    if taken is None or (oldest is not None and taken.seq < oldest.point.seq):
        return None
    return taken.seq


def _check_archive(tables: Tables, command: CompactLog) -> None:
    record = tables.retention.policy(command.target.namespace)
    if record is not None and record.policy.archive not in {"", command.archive}:
        raise Conflict(
            f"the history is not in the archive {record.policy.archive!r}, which the retention policy names now",
            metadata={"archive": record.policy.archive},
        )


def _keep_anchor(
    tables: Tables, command: CompactLog, log: LogRecord, anchor: Anchor | None, held: tuple[Hold, ...]
) -> Applied:
    """Answer a compaction that removes no mutation. A complete one removes what earlier ones left before the anchor."""
    if anchor is None:
        return Applied(CompactResult(log.fork_position, log.fork_seq, held=held))
    checkpoints = _remove_leftovers(tables, command, log, anchor.point.seq) if command.is_complete else 0
    if not checkpoints:
        return Applied(CompactResult(anchor.compacted_position, anchor.point.seq, held=held))
    event = _compacted(tables, command, log, anchor, 0, checkpoints)
    return Applied(CompactResult(event.position, event.seq, 0, 0, checkpoints, held), (event,))


def _remove_leftovers(tables: Tables, command: CompactLog, log: LogRecord, anchor_seq: int) -> int:
    """Remove checkpoints, states and references up to the anchor that nothing needs. Return how many checkpoints."""
    below_seq = min(anchor_seq, command.below_seq - 1)
    taken = tables.checkpoint_deletions.unpinned(log, below_seq, limits.COMPACTED_MUTATIONS)
    remove_checkpoints(tables, log, taken, command.time_unix_ms)
    staying = tables.retention.kept_seqs(log, anchor_seq)
    payloads.remove_references_before(tables, log.target, log.number, anchor_seq, staying, command.time_unix_ms)
    release_unused_payloads(tables, log, anchor_seq, command.time_unix_ms)
    return len(taken)


def _remove_ended_runs(tables: Tables, log: LogRecord, upto: int) -> None:
    points = tables.retention.named(log, (log.fork_seq, upto))

    def is_over(token: str) -> bool:
        run = tables.workflows.run_with_token(token)
        return tables.workflows.exist and (run is None or run.status in (RunStatus.DONE, RunStatus.CANCELLED))

    with closing(tables.steps.own_attempts(log.number, runs.PREFIX)) as attempts:
        names = list(islice(runs.steps_of_ended_runs(attempts, upto, points, is_over), limits.COMPACTED_MUTATIONS))
    tables.steps.remove(log.number, names)


def _keep_named_states(tables: Tables, log: LogRecord, gone_seq: int, upto: int) -> int:
    """Retain the states before `upto` that checkpoints or branches need. Return how far the anchor can move.

    That is less than `upto` if the states are too large for one command. States are stored in ascending order, so that
    each is built from the previous one and the mutations are read only once.
    """
    first = log.fork_seq if gone_seq == log.fork_seq else gone_seq + 1
    size_bytes = 0
    for seq in tables.retention.named(log, (first, upto)):
        if tables.retention.is_kept(log, seq):
            continue
        if size_bytes > limits.COMPACTED_STATES_BYTES and seq > gone_seq:
            return seq
        kept = tables.retention.state(log, seq)
        keep_state(tables, log, kept)
        size_bytes += len(kept.state)
    return upto


def _move_anchor(
    tables: Tables,
    command: CompactLog,
    log: LogRecord,
    before: Anchor | None,
    upto: int,
    held: tuple[Hold, ...],
) -> Applied:
    retention = tables.retention
    state = retention.state(log, upto)
    size_bytes, first_position = retention.weigh(log, upto)
    gone = upto - (before.point.seq if before is not None else log.fork_seq)
    position = tables.position + 1
    keep_state(tables, log, state)
    anchor = Anchor(
        point=state.point,
        digest=state.digest,
        mutations=gone + (before.mutations if before is not None else 0),
        size_bytes=size_bytes + (before.size_bytes if before is not None else 0),
        first_position=before.first_position if before is not None else first_position,
        compacted_position=position,
    )
    checkpoints = retention.compact(log, anchor, keeps_begins=command.keeps_begins)
    payloads.remove_references_before(
        tables, log.target, log.number, upto, retention.kept_seqs(log, upto), command.time_unix_ms
    )
    if command.is_complete:
        checkpoints += _remove_leftovers(tables, command, log, upto)
    event = _compacted(tables, command, log, anchor, gone, checkpoints)
    return Applied(CompactResult(position, upto, gone, size_bytes, checkpoints, held), (event,))


def _compacted(
    tables: Tables, command: CompactLog, log: LogRecord, anchor: Anchor, mutations: int, checkpoints: int
) -> CompactedEvent:
    """Add the event of a compaction, and return it."""
    event = CompactedEvent(
        position=tables.position + 1,
        target=log.target,
        seq=anchor.point.seq,
        time_unix_ms=max(log.time_unix_ms, command.time_unix_ms),
        actor=command.actor,
        hash=anchor.point.hash,
        state_digest=anchor.digest,
        mutations=mutations,
        checkpoints=checkpoints,
    )
    tables.retention.add_compaction(log, event)
    return event


def reset_to(tables: Tables, log: LogRecord, kept: KeptState, position: int) -> None:
    """Give a new branch its own copy of the state at its start: its parent has only that state."""
    keep_state(tables, log, kept)
    tables.retention.save_anchor(log, Anchor(kept.point, kept.digest, 0, 0, position, position))


def keep_state(tables: Tables, log: LogRecord, kept: KeptState) -> None:
    """Store a retained state of a log, with references to its payloads."""
    tables.retention.keep(log, kept)
    payloads.add_references(tables, log.target.namespace, log.number, kept.point.seq, find_payload_ids(kept.state))
