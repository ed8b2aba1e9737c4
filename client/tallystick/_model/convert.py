"""Convert protobuf messages to values and back. Nothing here imports gRPC."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from google.protobuf.message import DecodeError

from tallystick._model.causality import observed, observed_message
from tallystick._model.events import (
    BranchDeletedEvent,
    CheckpointDeletedEvent,
    CheckpointEvent,
    CompactedEvent,
    ContextChange,
    ContextEvent,
    DeletedEvent,
    Event,
    ForkedEvent,
    LeaseEvent,
    MutationEvent,
    PinnedEvent,
    RetentionEvent,
    SchemaEvent,
    TeamCheckpointDeletedEvent,
    TeamCheckpointEvent,
)
from tallystick._model.fields import Converter, Fields
from tallystick._model.json import JSON, check_text, decode
from tallystick._model.listings import AgentInfo, BranchInfo, ContextInfo, LeaseChange, LeaseInfo
from tallystick._model.log import (
    MAIN,
    Appended,
    Checkpoint,
    DecidedMutation,
    MergedBranch,
    Mutation,
    Operation,
    OperationKind,
    SeqRange,
    Snapshot,
    StateDigest,
)
from tallystick._model.log import revision as revision
from tallystick._model.log import revision_message as revision_message
from tallystick._model.schemas import compatibility_of, subject_of
from tallystick.errors import Corrupt, Invalid
from tallystick.v1 import branch_pb2, context_pb2, lease_pb2, retention_pb2, schema_pb2, state_pb2

_KINDS: Final = {
    OperationKind.SET: state_pb2.OPERATION_KIND_SET,
    OperationKind.DELETE: state_pb2.OPERATION_KIND_DELETE,
    OperationKind.MERGE: state_pb2.OPERATION_KIND_MERGE,
    OperationKind.APPEND: state_pb2.OPERATION_KIND_APPEND,
    OperationKind.INSERT: state_pb2.OPERATION_KIND_INSERT,
    OperationKind.INCREMENT: state_pb2.OPERATION_KIND_INCREMENT,
    OperationKind.REPLACE: state_pb2.OPERATION_KIND_REPLACE,
    OperationKind.ADD: state_pb2.OPERATION_KIND_ADD,
    OperationKind.TRIM: state_pb2.OPERATION_KIND_TRIM,
}
_KINDS_BACK: Final = {number: kind for kind, number in _KINDS.items()}

_CHANGES: Final = {
    state_pb2.CONTEXT_CHANGE_CREATED: ContextChange.CREATED,
    state_pb2.CONTEXT_CHANGE_DELETED: ContextChange.DELETED,
    state_pb2.CONTEXT_CHANGE_SEALED: ContextChange.SEALED,
    state_pb2.CONTEXT_CHANGE_UNSEALED: ContextChange.UNSEALED,
    state_pb2.CONTEXT_CHANGE_EPOCH_STARTED: ContextChange.EPOCH_STARTED,
    state_pb2.CONTEXT_CHANGE_VERSION_SAVED: ContextChange.VERSION_SAVED,
    state_pb2.CONTEXT_CHANGE_SCHEMA_EXTENDED: ContextChange.SCHEMA_EXTENDED,
}

_LEASE_CHANGES: Final = {
    lease_pb2.LEASE_CHANGE_ACQUIRED: LeaseChange.ACQUIRED,
    lease_pb2.LEASE_CHANGE_RELEASED: LeaseChange.RELEASED,
    lease_pb2.LEASE_CHANGE_EXPIRED: LeaseChange.EXPIRED,
}


def mutation_message(mutation: Mutation) -> state_pb2.Mutation:
    """Convert a mutation to its message."""
    message = state_pb2.Mutation()
    _fill_mutation(message, mutation)
    return message


def add_mutations(request: state_pb2.AppendRequest, mutations: Iterable[Mutation]) -> None:
    """Add mutations to a request. This takes a third of the time of copying their messages."""
    add = request.mutations.add
    for mutation in mutations:
        _fill_mutation(add(), mutation)


def _fill_mutation(message: state_pb2.Mutation, mutation: Mutation) -> None:
    """Fill a message. Raises `Invalid` if a text of the mutation is not valid."""
    try:
        _set_fields(message, mutation)
    except UnicodeEncodeError:
        check_text(kind=mutation.kind, cause=mutation.cause, trace_id=mutation.trace_id)
        for operation in mutation.operations:
            check_text(path=operation.path)
        raise
    except AttributeError:
        if not hasattr(mutation, "operations"):
            kind = type(mutation).__name__
            raise Invalid(f"not a mutation but a {kind}; write for example Mutation.of(ops.set('/n', 1))") from None
        for operation in mutation.operations:
            if not hasattr(operation, "kind"):
                kind = type(operation).__name__
                raise Invalid(f"not an operation but a {kind}; write for example ops.set('/goal', 'tidy')") from None
        raise


def _set_fields(message: state_pb2.Mutation, mutation: Mutation) -> None:
    """Fill a message. Only fields with a value are set, since setting a field costs more than checking it."""
    message.kind = mutation.kind
    for operation in mutation.operations:
        added = message.operations.add()  # keyword arguments are slower
        added.kind, added.path, added.value = _KINDS[operation.kind], operation.path, operation.value_json
    if mutation.payload_json:
        message.payload = mutation.payload_json
    if mutation.cause:
        message.cause = mutation.cause
    if mutation.trace_id:
        message.trace_id = mutation.trace_id
    if mutation.schema_version:
        message.schema_version = mutation.schema_version
    if mutation.reverts:
        message.reverts = mutation.reverts
    if mutation.id:
        message.id = mutation.id
    if mutation.observed is not None:
        message.observed.CopyFrom(observed_message(mutation.observed))
    if mutation.merged is not None:
        merged = mutation.merged
        message.merged.branch, message.merged.seq, message.merged.hash = merged.branch, merged.seq, merged.hash
    if mutation.takes_back is not None:
        message.takes_back.first, message.takes_back.last = mutation.takes_back.first, mutation.takes_back.last


def operation(message: state_pb2.Operation) -> Operation:
    """Convert the message of an operation.

    Raises:
        Corrupt: the kind is unknown to this client version.
    """
    kind = _KINDS_BACK.get(message.kind)
    if kind is None:
        raise Corrupt(f"unknown kind of operation {message.kind}: upgrade this client to the version of the cluster")
    return Operation(kind, message.path, message.value)


def json_object(text: bytes) -> dict[str, JSON]:
    """Decode a JSON object; any other value is an empty one."""
    value = decode(text)
    return value if isinstance(value, dict) else {}


def json_list(text: bytes) -> list[JSON]:
    """Decode a JSON list; any other value is an empty one."""
    value = decode(text)
    return value if isinstance(value, list) else []


def _lease_change(number: lease_pb2.LeaseChange.ValueType) -> LeaseChange:
    change = _LEASE_CHANGES.get(number)
    if change is None:
        raise Corrupt(f"unknown lease event {number}: upgrade this client to the version of the cluster")
    return change


def _context_change(number: state_pb2.ContextChange.ValueType) -> ContextChange:
    change = _CHANGES.get(number)
    if change is None:
        raise Corrupt(f"unknown context event {number}: upgrade this client to the version of the cluster")
    return change


_fields: Final = Fields(revision=revision, observed=observed, subject=subject_of, compatibility=compatibility_of)

_merged_branch: Final = _fields(state_pb2.MergedBranch, MergedBranch)
_seq_range: Final = _fields(state_pb2.SeqRange, SeqRange)
mutation: Final = _fields(
    state_pb2.Mutation,
    Mutation,
    kind=lambda kind: kind or "state",
    operations=operation,
    payload_json="payload",
    merged=_merged_branch,
    takes_back=_seq_range,
    omit=("payloads", "append_index", "transaction_offset"),
)
_decided_mutation: Final = _fields(state_pb2.DecidedMutation, DecidedMutation, given=("mutation", "append_index"))
checkpoint: Final = _fields(state_pb2.CheckpointInfo, Checkpoint, metadata=json_object, pending_calls=json_list)
appended: Final = _fields(state_pb2.AppendResponse, Appended, seq="last_seq", checkpoint=checkpoint, omit=("header",))


def decided_mutation(message: state_pb2.DecidedMutation) -> DecidedMutation:
    """Convert the message of a committed mutation.

    Raises:
        Corrupt: its bytes are not a mutation.
    """
    try:
        inner = state_pb2.Mutation.FromString(message.raw) if message.raw else message.mutation
    except DecodeError as error:
        raise Corrupt(f"cannot decode the mutation at seq {message.seq}: {error}") from error
    return _decided_mutation(message, mutation=mutation(inner), append_index=inner.append_index)


snapshot: Final = _fields(
    state_pb2.ReadResponse,
    Snapshot,
    state=decode,
    revision=("header.revision", revision),
    checkpoint=checkpoint,
    tail=decided_mutation,
    age_ms="header.age_ms",
    given_version="state_version",
    omit=("state_digest", "can_expect_hash"),
)


def state_digest(message: state_pb2.ReadResponse) -> StateDigest:
    """Convert the response to a read of only the digest."""
    return StateDigest(message.seq, message.state_digest, message.hash, revision(message.header.revision))


lease_info: Final = _fields(
    lease_pb2.LeaseInfo, LeaseInfo, agent="agent.agent", branch="agent.branch", change=_LEASE_CHANGES.get
)
agent_info: Final = _fields(
    state_pb2.AgentInfo, AgentInfo, name="agent.agent", log_size_bytes="log_bytes", lease=lease_info
)
branch_info: Final = _fields(
    branch_pb2.BranchInfo, BranchInfo, agent="agent.agent", name="agent.branch", log_size_bytes="log_bytes"
)
context_info: Final = _fields(context_pb2.ContextInfo, ContextInfo, name="context.name", schema_json="schema")

forked_event: Final = _fields(state_pb2.BranchForked, ForkedEvent, given=("agent", "branch"))
_EVENTS: Final[Mapping[str, Converter[Any, Event]]] = {
    "deleted": _fields(state_pb2.AgentDeleted, DeletedEvent, given=("agent",)),
    "forked": forked_event,
    "branch_deleted": _fields(state_pb2.BranchDeleted, BranchDeletedEvent, given=("agent", "branch")),
    "lease": _fields(lease_pb2.LeaseDecided, LeaseEvent, given=("agent", "branch"), change=_lease_change),
    "context": _fields(
        state_pb2.ContextDecided, ContextEvent, context="name", change=_context_change, omit=("namespace",)
    ),
    "team_checkpoint": _fields(state_pb2.TeamCheckpointTaken, TeamCheckpointEvent, omit=("namespace",)),
    "team_checkpoint_deleted": _fields(
        state_pb2.TeamCheckpointDeleted, TeamCheckpointDeletedEvent, taken=revision, omit=("namespace",)
    ),
    "schema_registered": _fields(schema_pb2.SchemaRegistered, SchemaEvent, omit=("namespace",)),
    "compacted": _fields(retention_pb2.LogCompacted, CompactedEvent, given=("agent", "branch")),
    "checkpoint_pinned": _fields(retention_pb2.CheckpointPinned, PinnedEvent, given=("agent", "branch")),
    "checkpoint_deleted": _fields(
        retention_pb2.CheckpointDeleted, CheckpointDeletedEvent, given=("agent", "branch"), taken=revision
    ),
    "retention_set": _fields(
        retention_pb2.RetentionSet,
        RetentionEvent,
        max_age_s="policy.max_age_s",
        max_mutations="policy.max_mutations",
        max_log_bytes="policy.max_log_bytes",
        archive="policy.archive",
        omit=("namespace",),
    ),
}

EVENT_VERSION: Final = 3
"""Version of the events and operations that this client reads. Nodes of 0.4.0 send it no newer kinds."""
READS: Final = (("tallystick-event-version", str(EVENT_VERSION)),)
"""Metadata for calls whose answers contain events or operations."""


def event(message: state_pb2.WatchEvent) -> Event:
    """Convert an event of a watch.

    Raises:
        Corrupt: the kind is unknown to this client version.
    """
    kind: str = message.WhichOneof("event") or ""
    log = {"agent": message.agent.agent, "branch": message.agent.branch or MAIN}
    if kind == "mutation":
        decided = decided_mutation(message.mutation)
        return MutationEvent(mutation=decided, revision=decided.revision, **log)
    if kind == "checkpoint":
        taken = checkpoint(message.checkpoint)
        return CheckpointEvent(checkpoint=taken, revision=taken.revision, **log)
    convert = _EVENTS.get(kind)
    if convert is None:
        raise Corrupt("unknown kind of event: upgrade this client to the version of the cluster")
    return convert(getattr(message, kind), **{name: log[name] for name in convert.given})
