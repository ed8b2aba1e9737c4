"""Append mutations to an agent's log, take checkpoints, and delete agents.

Each mutation is applied to the state, numbered, and chained to its predecessor by a hash. Timestamps within a log never
decrease.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from tallystick.errors import Conflict, Invalid, QuotaExceeded, Reason, Refused
from tallystick_node.core import checks, leases, limits, payloads, run_writes, schemas
from tallystick_node.core.causality import record_observations
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.hashing import hash_log_event, hash_mutation, pack_u64
from tallystick_node.core.idempotency import (
    check_unused_key,
    find_replayed,
    key_reused,
    must_forget_keys,
    new_log,
    recall_deletion,
    remember_key,
)
from tallystick_node.core.json_values import digest_json, format_pointer
from tallystick_node.core.merges import record_merges
from tallystick_node.core.operations import apply_operation, as_stored
from tallystick_node.core.types import Applied, LogRecord, Mutation, OperationKind, RememberedKey

if TYPE_CHECKING:
    from tallystick_node.core.leases import LeaseEvent
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import Idempotency, Operation, Target

_FIRST_KEY: Final = LogRecord._fields.index("first_key")


class Append(Struct, frozen=True):
    """Append mutations, all or none.

    Attributes:
        expected_seq: refuse the append unless the log ends at this seq.
        epoch: fencing token of the writer's lease; 0 without a lease.
        schemas: position of the newest schema that the mutations were validated against.
        head: hash of the log's last mutation when the new state was validated; None if it was not.
        checkpoint: a checkpoint of this log to take after the mutations; both or none. It has no key and no conditions.
        expected_hash: refuse the append unless the hash of the log's last mutation begins with this.
        keeps_key: the caller has chosen the idempotency key, so the log keeps it for a day.
    """

    time_unix_ms: int
    target: Target
    mutations: tuple[Mutation, ...]
    idempotency: Idempotency | None = None
    expected_seq: int | None = None
    epoch: int = 0
    actor: str = ""
    schemas: int = 0
    head: bytes | None = None
    checkpoint: Checkpoint | None = None
    expected_hash: bytes = b""
    for_run: str = ""
    keeps_key: bool = False

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)


class Checkpoint(Struct, frozen=True):
    """Name the current end of a log.

    Attributes:
        metadata: a JSON object, or empty.
        pending_calls: a JSON list, or empty.
        payloads: ids of the payloads that these two refer to.
        observed: a serialized `Observed` message with the logs and contexts that the author had read.
    """

    time_unix_ms: int
    target: Target
    name: str
    step: int = 0
    metadata: bytes = b""
    pending_calls: bytes = b""
    idempotency: Idempotency | None = None
    expected_seq: int | None = None
    epoch: int = 0
    actor: str = ""
    payloads: tuple[bytes, ...] = ()
    observed: bytes = b""
    expected_hash: bytes = b""

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)
        checks.check_name("name", self.name)
        checks.check_number("step", self.step, limits.STEP_MAX)
        checks.check_metadata("metadata", self.metadata, dict)
        checks.check_metadata("pending_calls", self.pending_calls, list)


class DeleteAgent(Struct, frozen=True):
    """Delete an agent with its logs, states and checkpoints."""

    time_unix_ms: int
    target: Target
    idempotency: Idempotency | None = None
    expected_seq: int | None = None
    actor: str = ""
    epoch: int = 0

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_idempotency(self.idempotency)


AgentCommand: TypeAlias = Append | Checkpoint | DeleteAgent
"""Commands on one agent's log. A retry is recognized by its idempotency key."""


class MutationEvent(NamedTuple):
    """A committed mutation. `raw` is the serialized message, `hash` chains it to the previous mutation."""

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str
    hash: bytes
    raw: bytes

    def digest(self) -> bytes:
        return self.hash


class CheckpointEvent(NamedTuple):
    """A checkpoint that was taken. `hash` is that of the mutation at `seq`, empty at seq 0.

    Of a deleted checkpoint, retries get one without metadata, pending calls, observations and `state_digest`.
    """

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str
    hash: bytes
    name: str
    step: int
    metadata: bytes
    pending_calls: bytes
    state_digest: bytes
    observed: bytes = b""

    def digest(self) -> bytes:
        parts = (self.name.encode(), self.metadata, self.pending_calls, self.state_digest, self.hash)
        read = (self.observed,) if self.observed else ()  # older nodes do not hash this field
        return hash_log_event(b"checkpoint", self, (pack_u64(self.step), *parts, *read))


class DeletedEvent(NamedTuple):
    """An agent was deleted. `seq` is the last one of its log."""

    position: int
    target: Target
    seq: int
    time_unix_ms: int
    actor: str

    def digest(self) -> bytes:
        return hash_log_event(b"deleted", self, ())


class AppendResult(NamedTuple):
    """The mutations `first_seq` to `last_seq` are committed; position, hash and time are those of the last one.

    `checkpoint` is the one that the same command took, if any.
    """

    position: int
    first_seq: int
    last_seq: int
    hash: bytes
    time_unix_ms: int
    replayed: bool = False
    checkpoint: CheckpointEvent | None = None


class CheckpointResult(Struct, frozen=True):
    """The checkpoint is taken."""

    position: int
    checkpoint: CheckpointEvent
    replayed: bool = False


class DeleteResult(Struct, frozen=True):
    """The agent or branch is deleted; its log ended at `last_seq`."""

    position: int
    last_seq: int
    time_unix_ms: int
    replayed: bool = False


def append(tables: Tables, command: Append) -> Applied:
    log = tables.log(command.target)
    is_new = log is None
    writer = checks.find_writer(tables, command.target.namespace, command.for_run) if command.for_run else None
    log = log or new_log(tables, command.target, command.idempotency, command.time_unix_ms)
    known: tuple[MutationEvent | CheckpointEvent, RememberedKey] | None
    known = find_replayed(tables, log, command.idempotency, MutationEvent, CheckpointEvent, is_kept=command.keeps_key)
    if known is not None:
        return Applied(_replay_append(command, *known))
    schemas.check_validated_against(tables, command.target, log.hash, command.schemas, command.head)
    leases.check_epoch(tables, command.target, command.epoch)
    checks.check_expected_seq(command.expected_seq, log.seq)
    if command.expected_hash:
        _check_expected_hash(command.expected_hash, log)
    if not command.mutations:
        raise Invalid("an append needs at least one mutation", metadata={"field": "mutations"})
    payloads.check_mutations(tables, command.target.namespace, command.mutations)
    if command.checkpoint is not None:
        checks.check_checkpoint_is_new(tables, log, command.checkpoint.name)
        payloads.check(tables, command.target.namespace, command.checkpoint.payloads, {})
    new_versions = schemas.find_version_changes(tables, log, command.mutations)
    document = EditableState.empty() if is_new else tables.document(log)
    try:
        stored = apply_mutations(document, command.mutations)
    except Refused:
        document.rollback()
        raise
    document.commit()
    if writer is not None:
        run_writes.note(tables, writer, command.target)
    if stored is not command.mutations:
        command = replace(command, mutations=stored)
    key = command.idempotency
    if key is not None and _is_plain(log, command, new_versions):
        return _store_plain(tables, log, command, key, document)
    events = chain_mutations(log, tables.position, command.time_unix_ms, command.actor, command.mutations)
    last = events[-1]
    keyed = last.position if command.checkpoint is None else last.position + 1
    kept_unix_ms = last.time_unix_ms if command.keeps_key else None
    log = remember_key(tables, log, command.idempotency, keyed, len(events), kept_unix_ms=kept_unix_ms)
    tables.add_mutations(log.number, events)
    record_observations(tables, log, command.mutations, events)
    record_merges(tables, log, command.mutations, events)
    schemas.save_version_changes(tables, log.number, new_versions)
    log = next_log_record(log, last, command.mutations, document)
    tables.save_log(log, document)
    payloads.add_mutation_references(tables, log.number, events, command.mutations)
    appended = append_result(last, len(events))
    if command.checkpoint is None:
        return Applied(appended, tuple(events))
    taken = _add_checkpoint(tables, log, command.checkpoint, document)
    return Applied(appended._replace(checkpoint=taken), (*events, taken))


def take_checkpoint(tables: Tables, command: Checkpoint) -> Applied:
    log = checks.find_log(tables, command.target)
    known = find_replayed(tables, log, command.idempotency, CheckpointEvent)
    if known is not None:
        event, _ = known
        return Applied(CheckpointResult(event.position, event, replayed=True))
    leases.check_epoch(tables, command.target, command.epoch)
    checks.check_checkpoint_is_new(tables, log, command.name)
    checks.check_expected_seq(command.expected_seq, log.seq)
    if command.expected_hash:
        _check_expected_hash(command.expected_hash, log)
    payloads.check(tables, command.target.namespace, command.payloads, {})
    taken = _add_checkpoint(tables, log, command, tables.document(log))
    return Applied(CheckpointResult(taken.position, taken), (taken,))


def _check_expected_hash(expected: bytes, log: LogRecord) -> None:
    if not log.hash.startswith(expected):
        text = "the log ends with another mutation than the expected one, so it may have been deleted and begun again"
        raise Conflict(text, metadata={"head_seq": str(log.seq)})


def delete_agent(tables: Tables, command: DeleteAgent) -> Applied:
    known = recall_deletion(tables, command.target, command.idempotency, DeletedEvent)
    if known is not None:
        return Applied(DeleteResult(known.position, known.seq, known.time_unix_ms, replayed=True))
    log = checks.find_log(tables, command.target)
    checks.check_is_agent(log)
    check_unused_key(tables, log, command.idempotency)
    leases.check_epoch(tables, command.target, command.epoch)
    checks.check_expected_seq(command.expected_seq, log.seq)
    check_results_are_read(tables, log.target, {log.target.agent})
    events = remove_agent(tables, command, log)
    return Applied(DeleteResult(events[-1].position, log.seq, events[-1].time_unix_ms), events)


def check_results_are_read(tables: Tables, target: Target, agents: Container[str], *prefixes: str) -> None:
    """Refuse to delete a result that a parent still needs, unless that goes too, with these agents or prefixes."""
    for parent in tables.workflows.collectors(target):
        if not (parent.cancel or parent.agent in agents or parent.agent.startswith(prefixes)):
            raise Conflict(
                f"agent {target.agent!r} has a result that its parent, run {parent.id!r}, has yet to read in "
                "`agent.results`; delete the agent afterwards, or cancel that run",
                reason=Reason.RUN_CONFLICT,
            )


def apply_mutations(document: EditableState, mutations: tuple[Mutation, ...]) -> tuple[Mutation, ...]:
    """Apply mutations to a state, which the caller then commits or rolls back. Return them as they are stored.

    A stored mutation has a SET for each ADD that set a value, and a DELETE for each item that a TRIM removed. So no
    reader of a log needs to know these two, older clients included.

    Raises:
        Refused: an operation does not fit, or the state gets too large. The state may be partly changed.
    """
    resolved: dict[int, Mutation] = {}
    trimmed = 0
    for at, mutation in enumerate(mutations):
        try:
            if not mutation.pieces:
                for operation in mutation.operations:
                    apply_operation(document, operation)
                continue
            before, *pieces, after = mutation.pieces
            kept: list[Operation] = []
            serialized, size_bytes = list[bytes](), len(mutation.raw)
            for operation, piece in zip(mutation.operations, pieces, strict=True):
                stored, count = as_stored(document, operation)
                if count and operation.kind is OperationKind.TRIM:
                    trimmed, size_bytes = trimmed + count, size_bytes + count * len(piece)
                    _check_trimmed(count, trimmed, size_bytes)
                for _ in range(count):
                    apply_operation(document, stored)
                    kept.append(stored)
                    serialized.append(piece)
        except Refused as refused:
            refused.metadata.update(mutation=str(at), path=format_pointer(operation.tokens))
            raise
        resolved[at] = mutation._replace(raw=b"".join([before, *serialized, after]), operations=tuple(kept), pieces=())
    if document.size_bytes > limits.STATE_BYTES:
        raise QuotaExceeded(
            f"the state would have {document.size_bytes} bytes",
            metadata={"limit": str(limits.STATE_BYTES), "size_bytes": str(document.size_bytes)},
        )
    return tuple([resolved.get(at, each) for at, each in enumerate(mutations)]) if resolved else mutations


def _check_trimmed(count: int, trimmed: int, size_bytes: int) -> None:
    """Refuse a TRIM of `count` items if its write has trimmed too many by now, or its mutation gets too large."""
    if trimmed > limits.MUTATION_OPERATIONS or size_bytes > limits.MUTATION_BYTES:
        raise Invalid(
            f"a trim would remove {count} items, which is more than this write can record. Shorten the list in "
            "several writes, or set it to the items that you keep",
            reason=Reason.TOO_LARGE,
        )


def chain_mutations(
    log: LogRecord, position: int, time_unix_ms: int, actor: str, mutations: Sequence[Mutation]
) -> list[MutationEvent]:
    """Return the events of new mutations, which follow the log's last mutation and the newest `position`."""
    target, actor_bytes = log.target, actor.encode()
    time_unix_ms = max(log.time_unix_ms, time_unix_ms)
    seq, chained = log.seq, log.hash
    events = []
    for mutation in mutations:
        seq += 1
        position += 1
        raw = mutation.raw
        chained = hash_mutation(chained, seq, time_unix_ms, actor_bytes, raw)
        # Hot path: the constructor takes twice as long.
        events.append(tuple.__new__(MutationEvent, (position, target, seq, time_unix_ms, actor, chained, raw)))
    return events


def next_log_record(
    log: LogRecord, last: MutationEvent, mutations: Sequence[Mutation], document: EditableState
) -> LogRecord:
    """Return the log's record after an append; `last` is the event of the last mutation, `document` the new state."""
    log_bytes = log.log_bytes + sum([len(mutation.raw) for mutation in mutations])
    changed = last.seq, last.hash, last.time_unix_ms, last.position, log.checkpoint, log_bytes, document.size_bytes
    # `_replace` takes three times as long.
    return tuple.__new__(LogRecord, (log.number, log.target, *changed, *log[_FIRST_KEY:]))


def append_result(last: MutationEvent, mutations: int, *, replayed: bool = False) -> AppendResult:
    """Return the result of an append of `mutations` mutations that ended with `last`."""
    first_seq = last.seq - mutations + 1
    return AppendResult(last.position, first_seq, last.seq, last.hash, last.time_unix_ms, replayed)


def ensure_log(tables: Tables, target: Target, time_unix_ms: int, actor: str) -> Sequence[MutationEvent]:
    """Create an agent unless it exists. Its first mutation changes nothing, so no schema or lease applies to it."""
    if tables.log(target) is not None:
        return ()
    log, mutations, document = new_log(tables, target, None, time_unix_ms), (Mutation(b"", ()),), EditableState.empty()
    events = chain_mutations(log, tables.position, time_unix_ms, actor, mutations)
    tables.add_mutations(log.number, events)
    tables.save_log(next_log_record(log, events[-1], mutations, document), document)
    return events


def _replay_append(command: Append, event: MutationEvent | CheckpointEvent, known: RememberedKey) -> AppendResult:
    """Return the result of the first attempt. The key of an append with a checkpoint has the checkpoint's position.

    Raises:
        Invalid: `KEY_REUSED`, the first attempt took another checkpoint.
    """
    if isinstance(event, MutationEvent):
        return append_result(event, known.mutations, replayed=True)
    taken, wanted = (event.name, event.step, event.metadata, event.pending_calls), command.checkpoint
    is_same = wanted is None or (wanted.name, wanted.step, wanted.metadata, wanted.pending_calls) == taken
    if wanted is not None and not event.state_digest:  # it was deleted since
        is_same = (wanted.name, wanted.step) == (event.name, event.step)
    if not (known.mutations and is_same):
        raise key_reused(command.idempotency.key if command.idempotency is not None else "")
    return AppendResult(
        event.position - 1,
        event.seq - known.mutations + 1,
        event.seq,
        event.hash,
        event.time_unix_ms,
        replayed=True,
        checkpoint=event,
    )


def _is_plain(log: LogRecord, command: Append, new_versions: Sequence[object]) -> bool:
    """Return whether `_store_plain` may store an accepted append, as it may most of them.

    `new_versions` are the changes of the state's schema version. A test fails for each field of the command or its
    mutation that neither function names.
    """
    mutation = command.mutations[0]
    return (
        len(command.mutations) == 1
        and not new_versions
        and not mutation.payloads
        and not mutation.observed
        and mutation.merged is None
        and mutation.takes_back is None
        and command.checkpoint is None
        and not command.keeps_key
        and not must_forget_keys(log)
    )


def _store_plain(tables: Tables, log: LogRecord, command: Append, key: Idempotency, document: EditableState) -> Applied:
    """Store one mutation with an idempotency key, and nothing else. This is the end of `append` with fewer calls."""
    mutation = command.mutations[0]
    target, raw = log.target, mutation.raw
    seq, position, time_unix_ms = log.seq + 1, tables.position + 1, max(log.time_unix_ms, command.time_unix_ms)
    hash_ = hash_mutation(log.hash, seq, time_unix_ms, command.actor.encode(), raw)
    event = MutationEvent(position, target, seq, time_unix_ms, command.actor, hash_, raw)
    number, next_key = log.number, log.next_key
    tables.remember(number, next_key, key.key, RememberedKey(key.fingerprint, position, 1))
    tables.add_mutations(number, (event,))
    record = LogRecord(
        number,
        target,
        seq,
        hash_,
        time_unix_ms,
        position,
        log.checkpoint,
        log.log_bytes + len(raw),
        document.size_bytes,
        log.first_key,
        next_key + 1,
        log.parent,
        log.fork_seq,
        log.fork_position,
    )
    tables.save_log(record, document)
    return Applied(AppendResult(position, seq, seq, hash_, time_unix_ms), (event,))


def _add_checkpoint(tables: Tables, log: LogRecord, command: Checkpoint, document: EditableState) -> CheckpointEvent:
    taken = CheckpointEvent(
        position=tables.position + 1,
        target=command.target,
        seq=log.seq,
        time_unix_ms=max(log.time_unix_ms, command.time_unix_ms),
        actor=command.actor,
        hash=log.hash,
        name=command.name,
        step=command.step,
        metadata=command.metadata,
        pending_calls=command.pending_calls,
        state_digest=digest_json(document.root),
        observed=command.observed,
    )
    log = remember_key(tables, log, command.idempotency, taken.position)
    tables.add_checkpoint(log.number, taken)
    log = log._replace(time_unix_ms=taken.time_unix_ms, position=taken.position, checkpoint=taken.name)
    tables.save_log(log, document)
    payloads.add_references(tables, command.target.namespace, log.number, taken.seq, command.payloads)
    return taken


def remove_agent(tables: Tables, command: DeleteAgent, log: LogRecord) -> tuple[LeaseEvent | DeletedEvent, ...]:
    """Delete an agent whose conditions were checked. Return the events: ends of its leases, then the deletion."""
    ended = leases.end_leases_of_agent(tables, command)
    payloads.remove_references_of_agent(tables, command.target, command.time_unix_ms)
    time_unix_ms = max(log.time_unix_ms, command.time_unix_ms)
    deleted = DeletedEvent(tables.position + 1, command.target, log.seq, time_unix_ms, command.actor)
    tables.delete_agent(log, deleted, command.idempotency)
    return (*ended, deleted)
