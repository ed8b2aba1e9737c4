"""Delete checkpoints of a log with their metadata, pins and references to payloads.

- A checkpoint is deleted in the log in which it was taken. Branches that share it lose it too.
- The mutations stay until the log is compacted. A state that was retained only for the checkpoint goes at once.
- A retry of the request that took the checkpoint is still recognized, and does not take it again.
- A retry of the deletion is recognized by its receipt, so it does not delete a newer checkpoint of the same name.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import Invalid
from tallystick_node.core import checks, leases, limits, payloads
from tallystick_node.core.hashing import hash_log_event, pack_u64
from tallystick_node.core.idempotency import add_receipt, find_receipt, receipt_name
from tallystick_node.core.payloads import find_payload_ids
from tallystick_node.core.types import Applied
from tallystick_node.core.workflows.records import Mark

if TYPE_CHECKING:
    from tallystick_node.core.logs import CheckpointEvent
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import Idempotency, LogRecord, Target


class DeleteCheckpoints(Struct, frozen=True):
    """Delete checkpoints, all or none. `names` are sorted and unique; `expected_seq` and `epoch` are as in `Append`."""

    time_unix_ms: int
    target: Target
    names: tuple[str, ...]
    missing_ok: bool = False
    idempotency: Idempotency | None = None
    expected_seq: int | None = None
    epoch: int = 0
    actor: str = ""

    def check(self) -> None:
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        checks.check_target(self.target)
        checks.check_count("names", len(self.names), limits.DELETED_CHECKPOINTS)
        for name in self.names:
            checks.check_name("name", name)


class CheckpointDeletedEvent(NamedTuple):
    """The checkpoint at `seq` was deleted; `taken` is the position at which it was taken."""

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str
    name: str
    taken: int

    def digest(self) -> bytes:
        return hash_log_event(b"checkpoint deleted", self, (self.name.encode(), pack_u64(self.taken)))


class CheckpointsDeleteResult(Struct, frozen=True):
    """`deleted` checkpoints are gone."""

    position: int
    deleted: int
    replayed: bool = False


class CheckpointDeletionTables(Protocol):
    """Removal of checkpoints. All lookups are of the log's own rows."""

    def named(self, log: LogRecord, names: Sequence[str]) -> Sequence[CheckpointEvent]:
        """Return the checkpoints with these names, oldest first."""
        ...

    def unpinned(self, log: LogRecord, below_seq: int, limit: int) -> Sequence[CheckpointEvent]:
        """Return the oldest checkpoints before a seq that are not pinned."""
        ...

    def remove(self, log: LogRecord, taken: Sequence[CheckpointEvent]) -> None:
        """Remove checkpoints with their pins. For idempotency keys, `Tables.event` still finds them without content.

        A log record that names a removed checkpoint gets the newest remaining one.
        """
        ...

    def add_events(self, log: LogRecord, events: Sequence[CheckpointDeletedEvent]) -> None:
        """Add events at the next positions."""
        ...

    def used_payloads(self, log: LogRecord, seq: int) -> Collection[bytes]:
        """Return the ids of the payloads that the mutation, checkpoints and retained state at a seq refer to."""
        ...


def delete_checkpoints(tables: Tables, command: DeleteCheckpoints) -> Applied:
    """Apply the command.

    Raises:
        Refused: the command is refused and changed nothing.
    """
    name, before = receipt_name(command.idempotency, ["checkpoints", *command.target]), tables.position
    known = find_receipt(tables, name, command.idempotency)
    if known is not None:
        return Applied(CheckpointsDeleteResult(known.position, known.position - known.before, replayed=True))
    log = checks.find_log(tables, command.target)
    leases.check_epoch(tables, command.target, command.epoch)
    checks.check_expected_seq(command.expected_seq, log.seq)
    taken = tables.checkpoint_deletions.named(log, command.names)
    _check_missing(tables, command, log, {each.name for each in taken})
    time_unix_ms = max(log.time_unix_ms, command.time_unix_ms)
    events = [
        CheckpointDeletedEvent(position, log.target, each.seq, time_unix_ms, command.actor, each.name, each.position)
        for position, each in enumerate(taken, before + 1)
    ]
    if taken:
        remove_checkpoints(tables, log, taken, command.time_unix_ms)
        tables.checkpoint_deletions.add_events(log, events)
    add_receipt(tables, name, command.idempotency, before)
    return Applied(CheckpointsDeleteResult(tables.position, len(events)), tuple(events))


def remove_checkpoints(tables: Tables, log: LogRecord, taken: Sequence[CheckpointEvent], time_unix_ms: int) -> None:
    """Remove a log's own checkpoints, the retained states that nothing needs now, and their references to payloads."""
    tables.checkpoint_deletions.remove(log, taken)
    seqs = {each.seq for each in taken if find_payload_ids(each.metadata, each.pending_calls)}
    anchor = tables.retention.anchor(log)
    if anchor is not None:
        unended = () if log.parent else tables.workflows.unended(log.target, limits.QUEUED_RUNS)
        read = [seq for run in unended for seq in tables.workflows.mark(run.number, Mark.OLDEST_READ)]
        seqs.update(tables.retention.drop_states(log, min([anchor.point.seq, *read])))
    for seq in sorted(seqs):
        release_unused_payloads(tables, log, seq, time_unix_ms)


def release_unused_payloads(tables: Tables, log: LogRecord, seq: int, time_unix_ms: int) -> None:
    """Remove the references at a seq that nothing there needs. Mutation, checkpoints and state share them."""
    used = tables.checkpoint_deletions.used_payloads(log, seq)
    payloads.remove_references_at(tables, log, seq, used, time_unix_ms)


def _check_missing(tables: Tables, command: DeleteCheckpoints, log: LogRecord, found: Collection[str]) -> None:
    for name in command.names:
        if name in found:
            continue
        shared = tables.retention.checkpoint(log, name) if log.parent else None
        if shared is not None:
            raise Invalid(
                f"checkpoint {name!r} was taken on branch {shared.target.branch!r}: delete it there",
                metadata={"field": "branch", "checkpoint": name, "branch": shared.target.branch},
            )
        if not command.missing_ok:
            raise checks.checkpoint_not_found(command.target, name)
