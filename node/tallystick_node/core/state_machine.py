"""The state machine: its commands, its events, the tables that they change, and `apply`.

A feature's module has its commands, results and events, and the functions that decide. A new command needs a row in
`COMMANDS`, and a new event one in `EVENTS`. Their bytes in the log and in the database follow from these rows.

- Every replica gets the same result. Time, ids and keys are part of the command.
- A refused command changes nothing. Its `Refusal` is a value, not an exception.
- A known idempotency key is found before any other check but that of `Checked`, so a retry succeeds even if the log
  has changed. A refused request does not use up its key.
- Any exception other than `Refused` means a bug or damaged data, and stops the node.
- Refusals, retries, renewals of leases and commands that change nothing have no events.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeAlias

from tallystick.errors import Refused
from tallystick_node.core import (
    access,
    agent_deletions,
    branches,
    checkpoint_deletions,
    contexts,
    copies,
    erasures,
    leases,
    logs,
    payloads,
    retention,
    schemas,
    steps,
    teams,
    transactions,
)
from tallystick_node.core.hashing import pack_u64
from tallystick_node.core.types import Applied, Refusal
from tallystick_node.core.workflows import (
    chains,
    conditions,
    hung_steps,
    inbox,
    output,
    permits,
    renewals,
    returns,
    runs,
    schedules,
    uploads,
)
from tallystick_node.core.workflows.records import WorkflowEvent, WorkflowTables
from tallystick_node.versions import Since

if TYPE_CHECKING:
    from tallystick_node.core.access import AccessTables
    from tallystick_node.core.agent_deletions import AgentDeletionTables
    from tallystick_node.core.branches import BranchDeletedEvent, BranchTables, ForkedEvent
    from tallystick_node.core.causality import ObservationTables
    from tallystick_node.core.checkpoint_deletions import CheckpointDeletionTables
    from tallystick_node.core.contexts import ContextTables
    from tallystick_node.core.copies import CopyTables
    from tallystick_node.core.editable_state import EditableState
    from tallystick_node.core.erasures import ErasureTables
    from tallystick_node.core.idempotency import ReceiptTables
    from tallystick_node.core.leases import LeaseTables
    from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
    from tallystick_node.core.merges import MergeTables
    from tallystick_node.core.payloads import PayloadTables
    from tallystick_node.core.retention import RetentionTables
    from tallystick_node.core.schemas import SchemaTables
    from tallystick_node.core.steps import StepTables
    from tallystick_node.core.teams import TeamTables
    from tallystick_node.core.types import Idempotency, LogRecord, RememberedKey, Target

START_DIGEST: Final = bytes(32)
"""The running digest before the first entry."""


class Unchecked(Protocol):
    """A command without the position of the access rules."""

    @property
    def time_unix_ms(self) -> int:
        """Cluster time of the proposal."""
        ...

    def check(self) -> None:
        """Raise `Invalid` if a field breaks a rule that needs no state. Only the node that proposes it calls this."""
        ...


type Command = Unchecked | access.Checked

type Outcome = object
"""The result of a command, a `Refusal`, or `OlderRules`."""


class CommandRow(NamedTuple):
    """How a command is applied, and which nodes read it.

    Attributes:
        decide: applies the command. If it raises `Refused`, it has changed nothing.
        since: the first peer version that reads the command.
        newer_fields: the versions of fields that came later. Older nodes would ignore them, and so differ.
    """

    decide: Callable[[Tables, Any], Applied]
    since: Since
    newer_fields: Mapping[str, Since]


def _command[CommandT: Unchecked](
    kind: type[CommandT],
    decide: Callable[[Tables, CommandT], Applied],
    since: Since = Since.ALWAYS,
    **newer_fields: Since,
) -> tuple[type[Unchecked], CommandRow]:
    return kind, CommandRow(decide, since, newer_fields)


COMMANDS: Final[Mapping[type[Unchecked], CommandRow]] = dict(
    [
        _command(logs.Append, logs.append, keeps_key=Since.KEPT_KEYS),
        _command(logs.Checkpoint, logs.take_checkpoint),
        _command(logs.DeleteAgent, logs.delete_agent),
        _command(
            agent_deletions.DeleteAgents, agent_deletions.delete_agents, spares_once_steps=Since.SPARED_ONCE_STEPS
        ),
        _command(checkpoint_deletions.DeleteCheckpoints, checkpoint_deletions.delete_checkpoints),
        _command(copies.CopyAgent, copies.copy_agent),
        _command(erasures.EraseAgent, erasures.erase_agent),
        _command(access.SetAccess, access.set_access),
        _command(leases.AcquireLease, leases.acquire_lease),
        _command(leases.RenewLease, leases.renew_lease),
        _command(leases.ReleaseLease, leases.release_lease),
        _command(leases.ExpireLease, leases.expire_lease),
        _command(steps.BeginStep, steps.begin_step),
        _command(steps.EndStep, steps.end_step, is_note=Since.NOTES_ARE_NO_PROGRESS),
        _command(steps.StoreStep, steps.store_step, Since.WHOLE_STEPS),
        _command(steps.BeginTurn, steps.begin_turn),
        _command(steps.EndTurn, steps.end_turn),
        _command(branches.Fork, branches.fork),
        _command(branches.ForkTeam, branches.fork_team),
        _command(branches.DeleteBranch, branches.delete_branch),
        _command(transactions.Transact, transactions.transact, keeps_key=Since.KEPT_KEYS),
        _command(teams.TakeTeamCheckpoint, teams.take_team_checkpoint),
        _command(teams.DeleteTeamCheckpoint, teams.delete_team_checkpoint),
        _command(contexts.CreateContext, contexts.create_context),
        _command(contexts.DeleteContext, contexts.delete_context),
        _command(contexts.ExtendContextSchema, contexts.extend_context_schema),
        _command(contexts.AllocateWriters, contexts.allocate_writers),
        _command(contexts.SealContext, contexts.seal_context),
        _command(contexts.StartEpoch, contexts.start_epoch),
        _command(contexts.SaveVersion, contexts.save_version),
        _command(payloads.PutChunks, uploads.put_chunks),
        _command(payloads.PutPayload, uploads.put_payload),
        _command(payloads.CollectPayloads, payloads.collect_payloads),
        _command(retention.SetRetention, retention.set_retention),
        _command(retention.CompactLog, retention.compact_log, keeps_begins=Since.KEPT_BEGINS),
        _command(retention.PinCheckpoint, retention.pin_checkpoint),
        _command(schemas.RegisterSchema, schemas.register_schema),
        _command(
            runs.StartRun,
            runs.start,
            shows_failure=Since.CHECKED_STARTS,
            options=Since.CHECKED_STARTS,
            tags=Since.TAGS,
            has_priority=Since.TAGS,
        ),
        _command(
            runs.ClaimRuns,
            runs.claim,
            lacks_journal=Since.JOURNALED_RUNS,
            keeps_writes=Since.STATE_FORMAT_7,
            starts=Since.PUSHED_WORK,
        ),
        _command(renewals.RenewRuns, renewals.renew, Since.WORKER_LEASES),
        _command(returns.ReturnRuns, returns.give_back, Since.PUSHED_WORK),
        _command(runs.SuspendRun, runs.suspend),
        _command(runs.EndRun, runs.end),
        _command(chains.ContinueRun, chains.continue_run, Since.CHAINS),
        _command(runs.CancelRun, runs.cancel),
        _command(runs.PassOnChanges, runs.pass_on_changes),
        _command(conditions.WakeRuns, conditions.wake_runs),
        _command(runs.RetryRun, runs.retry, key=Since.KEYED_RETRIES, from_call=Since.RETRIES_FROM_CALLS),
        _command(runs.ResumeRuns, runs.resume),
        _command(runs.RemoveEndedRuns, runs.remove_ended),
        _command(output.AddOutput, output.add),
        _command(inbox.SendMessage, inbox.send, run=Since.MESSAGES_TO_RUNS),
        _command(inbox.TakeMessage, inbox.take),
        _command(schedules.SetSchedule, schedules.set_schedule, tags=Since.TAGS, priority=Since.TAGS),
        _command(schedules.DeleteSchedule, schedules.delete),
        _command(schedules.FireSchedule, schedules.fire),
        _command(schedules.ChangeSchedule, schedules.change, Since.OPERATED_RUNS),
        _command(hung_steps.EndHungStep, hung_steps.end, Since.OPERATED_RUNS),
        _command(permits.AskPermit, permits.ask),
        _command(permits.ReleasePermit, permits.release),
        _command(permits.SetAwaitedRuns, permits.set_awaited),
        _command(permits.ServeWaiters, permits.serve_waiters),
    ]
)
"""All commands. Each has a message of its name in `log.proto`, with the same fields (`encoding/commands.py`)."""

AgentEvent: TypeAlias = (
    logs.MutationEvent
    | logs.CheckpointEvent
    | logs.DeletedEvent
    | branches.ForkedEvent
    | branches.BranchDeletedEvent
    | retention.CompactedEvent
    | retention.PinnedEvent
    | checkpoint_deletions.CheckpointDeletedEvent
)
"""Events that belong to a log."""

PlainEvent: TypeAlias = (
    leases.LeaseEvent
    | contexts.ContextEvent
    | contexts.WriterIdsEvent
    | teams.TeamCheckpointEvent
    | teams.TeamCheckpointDeletedEvent
    | payloads.PayloadEvent
    | payloads.PayloadsCollectedEvent
    | retention.RetentionEvent
    | schemas.SchemaEvent
    | access.AccessEvent
    | WorkflowEvent
)
"""Events that belong to no log. They repeat all names, so they can be read after what they name was deleted."""

Event: TypeAlias = AgentEvent | PlainEvent
"""Each event has a method `digest`, which returns a hash of all its fields but the position."""


class EventRow(NamedTuple):
    """Where the fields of an event are stored (`storage/state/events.py`). A released row never changes.

    Position, time, actor, hash and the log of an `AgentEvent` have columns of their own.

    Attributes:
        kind: the number of this kind of events.
        seq: the field in the column `seq`, if the event has it.
        body: the fields in the column `body`, as a JSON list.
        raw: the field that is the whole column `body` instead.
    """

    kind: int
    seq: str = "seq"
    body: tuple[str, ...] = ()
    raw: str = ""


EVENTS: Final[Mapping[type[Event], EventRow]] = {
    logs.MutationEvent: EventRow(1, raw="raw"),
    logs.CheckpointEvent: EventRow(2, raw="observed"),
    logs.DeletedEvent: EventRow(3),
    contexts.ContextEvent: EventRow(4, seq="epoch", body=("change", "namespace", "name", "guid", "version")),
    contexts.WriterIdsEvent: EventRow(5, seq="first", body=("namespace", "count")),
    leases.LeaseEvent: EventRow(6, seq="epoch", body=("change", "target", "holder", "ttl_ms")),
    branches.ForkedEvent: EventRow(7, raw="parent"),
    branches.BranchDeletedEvent: EventRow(8),
    teams.TeamCheckpointEvent: EventRow(10, seq="agents", body=("namespace", "name")),
    retention.CompactedEvent: EventRow(11, body=("state_digest", "mutations", "checkpoints")),
    retention.PinnedEvent: EventRow(12, body=("name", "is_pinned")),
    schemas.SchemaEvent: EventRow(13, seq="version", body=("namespace", "subject", "compatibility")),
    retention.RetentionEvent: EventRow(14, body=("namespace", "policy")),
    payloads.PayloadEvent: EventRow(15, seq="chunks", body=("change", "namespace", "size_bytes")),
    payloads.PayloadsCollectedEvent: EventRow(16, seq="payloads", body=("namespace", "chunks")),
    teams.TeamCheckpointDeletedEvent: EventRow(17, seq="taken", body=("namespace", "name")),
    checkpoint_deletions.CheckpointDeletedEvent: EventRow(18, body=("name", "taken")),
    access.AccessEvent: EventRow(20, raw="document"),
    WorkflowEvent: EventRow(21),
}
"""All events. The kind 9 was never used, and the database has 19 for what remains of a removed checkpoint."""


def apply(tables: Tables, command: Command) -> Applied:
    """Apply one command and return its result and events."""
    if isinstance(command, access.Checked):
        if access.is_outdated(tables, command):
            return Applied(access.OlderRules(tables.access.position))
        command = command.command
    try:
        applied = COMMANDS[type(command)].decide(tables, command)
    except Refused as refused:
        return Applied(Refusal(refused.reason, refused.message, refused.metadata))
    return runs.follow(tables, applied, command.time_unix_ms) if tables.workflows.exist else applied


def extend_digest(digest: bytes, index: int, applied: Iterable[Applied]) -> bytes:
    """Return the running digest after the Raft entry at `index`. Replicas at the same index have the same one.

    It is SHA-256(previous digest || index u64 || for each event: position u64 || digest of the event), with integers in
    big-endian order. An entry without events does not change it.
    """
    events = [event for each in applied for event in each.events]
    if not events:
        return digest
    parts = [digest, pack_u64(index)]
    for event in events:
        # Hot path: this saves a call for each mutation.
        parts += pack_u64(event.position), event.hash if type(event) is logs.MutationEvent else event.digest()
    return hashlib.sha256(b"".join(parts)).digest()


class Tables(Protocol):
    """All tables of the replicated state. Storage implements them with SQLite, and tests with dicts.

    The core changes tables only when nothing can refuse the command any more. An implementation shows the changes of a
    command to the next one, and undoes them all if the transaction fails.
    """

    @property
    def leases(self) -> LeaseTables: ...

    @property
    def steps(self) -> StepTables: ...

    @property
    def branches(self) -> BranchTables: ...

    @property
    def teams(self) -> TeamTables: ...

    @property
    def payloads(self) -> PayloadTables: ...

    @property
    def observations(self) -> ObservationTables:
        """Table of what the authors of mutations had read."""
        ...

    @property
    def merges(self) -> MergeTables: ...

    @property
    def schemas(self) -> SchemaTables: ...

    @property
    def contexts(self) -> ContextTables: ...

    @property
    def retention(self) -> RetentionTables: ...

    @property
    def receipts(self) -> ReceiptTables: ...

    @property
    def agent_deletions(self) -> AgentDeletionTables: ...

    @property
    def checkpoint_deletions(self) -> CheckpointDeletionTables: ...

    @property
    def copies(self) -> CopyTables: ...

    @property
    def access(self) -> AccessTables: ...

    @property
    def erasures(self) -> ErasureTables: ...

    @property
    def workflows(self) -> WorkflowTables: ...

    def save_record(self, log: LogRecord) -> None:
        """Change the record of a log that has no new mutation."""
        ...

    def add_event(self, event: PlainEvent) -> None:
        """Add an event that belongs to no log, at the next position."""
        ...

    @property
    def position(self) -> int:
        """Position of the newest event, or 0."""
        ...

    @property
    def last_log(self) -> int:
        """The highest log number that was ever used."""
        ...

    def log(self, target: Target) -> LogRecord | None:
        """Return the record of a log, or None."""
        ...

    def document(self, log: LogRecord) -> EditableState:
        """Return the state at the end of the log. Core changes it in place, and rolls back refused changes."""
        ...

    def save_log(self, log: LogRecord, document: EditableState) -> None:
        """Create or update a log; `document` is its new state."""
        ...

    def add_mutations(self, log_number: int, events: Sequence[MutationEvent]) -> None:
        """Add mutations at the next positions."""
        ...

    def add_checkpoint(self, log_number: int, event: CheckpointEvent) -> None:
        """Add a checkpoint and its event, at the next position."""
        ...

    def has_checkpoint(self, log: LogRecord, name: str) -> bool:
        """Return whether the log, or the part of its ancestors that it shares, has a checkpoint of this name."""
        ...

    def event(self, position: int) -> Event:
        """Return a retained event. The content of a mutation may be removed (see `RetentionTables.compact`)."""
        ...

    def find_mutation(self, position: int) -> MutationEvent | None:
        """Return the mutation at a position, or None if there is none. Its content may be removed, as for `event`."""
        ...

    def remember(self, log_number: int, key_number: int, key: str, what: RememberedKey) -> None:
        """Store an idempotency key of a log under the next key number."""
        ...

    def forget_keys(self, log_number: int, below: int) -> None:
        """Remove the idempotency keys of a log whose numbers are below `below`, except for the kept ones."""
        ...

    def forget_kept_keys(self, log_number: int, before: str, limit: int) -> None:
        """Remove the first kept keys of a log whose names sort before this one. They begin with `KEPT`."""
        ...

    def remembered(self, log_number: int, key: str) -> RememberedKey | None:
        """Return what is stored for an idempotency key of a log, or None."""
        ...

    def delete_agent(self, log: LogRecord, event: DeletedEvent, idempotency: Idempotency | None) -> None:
        """Delete an agent's logs and everything that belongs to them, and add the event at the next position.

        The idempotency key is stored under the agent's name, since its log is gone.
        """
        ...

    def add_branch(self, log: LogRecord, event: ForkedEvent) -> None:
        """Create a branch, and add the event at the next position."""
        ...

    def delete_branch(self, log: LogRecord, event: BranchDeletedEvent, idempotency: Idempotency | None) -> None:
        """Delete one branch, as `delete_agent` does with all of them."""
        ...

    def deletion_count(self, target: Target) -> int:
        """Return how many agents of this name were deleted, with an idempotency key."""
        ...

    def deletion(self, target: Target, key: str) -> tuple[DeletedEvent | BranchDeletedEvent, bytes] | None:
        """Return the deletion that was requested with this key, and the request's fingerprint; or None."""
        ...
