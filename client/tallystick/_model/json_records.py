"""Converts the client's values to the JSON records of the command line and of the HTTP API."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from datetime import datetime
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, cast

from tallystick._model.events import (
    BranchDeletedEvent,
    CheckpointDeletedEvent,
    CheckpointEvent,
    CompactedEvent,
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
from tallystick._model.json import clock, to_time
from tallystick._model.log import OperationKind, Revision
from tallystick._model.schemas import Subject

if TYPE_CHECKING:
    from tallystick import (
        AgentInfo,
        BranchInfo,
        Checkpoint,
        DecidedMutation,
        Divergence,
        LeaseInfo,
        Observed,
        Operation,
        Question,
        RunInfo,
        ScheduleInfo,
        Schema,
        Snapshot,
        Step,
        TeamCheckpoint,
    )

Record = dict[str, object]


def fields(value: object, **renamed: str | None) -> Record:
    """Return all fields of a value of the client by name, as JSON values.

    `renamed` has other names for some fields, and None for those to leave out. `time_unix_ms` becomes `time`.
    """
    record: Record = {}
    for field in dataclasses.fields(cast("Any", value)):
        name, content = renamed.get(field.name, field.name), getattr(value, field.name)
        if name == "time_unix_ms":
            record["time"] = clock(to_time(content))
        elif name is not None:
            record[name] = _plain(content)
    return record


def _plain(content: object) -> object:
    if isinstance(content, bytes):
        return content.hex()
    if isinstance(content, datetime):
        return clock(content)
    return str(content) if isinstance(content, (Revision, Subject, Enum)) else content


def agent_info(info: AgentInfo) -> Record:
    """Convert an agent in a list."""
    leased = None if info.lease is None else lease(info.lease)
    return {**fields(info, name="agent"), "checkpoint": info.checkpoint or None, "lease": leased}


def branch_info(info: BranchInfo) -> Record:
    """Convert a branch in a list."""
    return {**fields(info, name="branch"), "parent": info.parent or None, "checkpoint": info.checkpoint or None}


def event(event: Event) -> Record:
    """Convert an event.

    Its `type` is mutation, checkpoint, deleted, forked, branch deleted, lease, context, team checkpoint, team
    checkpoint deleted, schema, or one of those of `record`.
    """
    if isinstance(event, MutationEvent):
        return {"type": "mutation", "agent": event.agent, "branch": event.branch, **mutation(event.mutation)}
    if isinstance(event, CheckpointEvent):
        return {"type": "checkpoint", "agent": event.agent, "branch": event.branch, **checkpoint(event.checkpoint)}
    if isinstance(event, CheckpointDeletedEvent):
        return {"type": "checkpoint deleted", **fields(event, name="checkpoint")}
    if isinstance(event, ContextEvent):
        return {"type": "context", **fields(event), "version": event.version or None}
    if isinstance(event, (CompactedEvent, PinnedEvent, RetentionEvent)):
        return record(event)
    return {"type": _TYPES[type(event)], **fields(event, name="cut")}


_TYPES: Final[Mapping[type[Event], str]] = {
    DeletedEvent: "deleted",
    ForkedEvent: "forked",
    BranchDeletedEvent: "branch deleted",
    LeaseEvent: "lease",
    TeamCheckpointEvent: "team checkpoint",
    TeamCheckpointDeletedEvent: "team checkpoint deleted",
    SchemaEvent: "schema",
}


def mutation(decided: DecidedMutation) -> Record:
    """Convert a mutation: with `operations` for a change of the state, `payload` for an event, or both for a step."""
    content: Record = {} if decided.kind == "state" else {"payload": decided.payload}
    if decided.kind == "state" or decided.operations:
        content["operations"] = [_operation(operation) for operation in decided.operations]
    return {
        "seq": decided.seq,
        "kind": decided.kind,
        **content,
        "cause": decided.cause,
        "trace_id": decided.mutation.trace_id,
        "schema_version": decided.mutation.schema_version,
        "actor": decided.actor,
        "time": clock(decided.time),
        "hash": decided.hash.hex(),
        "revision": str(decided.revision),
        **_observed(decided.mutation.observed),
    }


def _observed(observed: Observed | None) -> Record:
    """Convert the logs and contexts that the writer had read, if they were recorded."""
    if observed is None:
        return {}
    logs = [{"agent": each.agent, "branch": each.branch, "seq": each.seq} for each in observed.logs]
    return {"observed": {"logs": logs, "contexts": [each.name for each in observed.contexts]}}


def checkpoint(made: Checkpoint) -> Record:
    """Convert a checkpoint."""
    return {**fields(made, observed=None), **_observed(made.observed)}


def snapshot(snapshot: Snapshot) -> Record:
    """Convert a state with its position in the log."""
    return {
        "seq": snapshot.seq,
        "hash": snapshot.hash.hex(),
        "time": None if snapshot.time is None else clock(snapshot.time),
        "revision": str(snapshot.revision),
        "checkpoint": None if snapshot.checkpoint is None else checkpoint(snapshot.checkpoint),
        "state_version": snapshot.state_version,
        "state": snapshot.state,
    }


def step(found: Step) -> Record:
    """Convert a step with its newest attempt."""
    error = found.error
    return {
        "step": found.name,
        "status": str(found.status),
        "attempt": found.attempt,
        "effect_key": found.effect_key,
        "actor": found.actor,
        "epoch": found.epoch,
        "begun_seq": found.begun_seq,
        "begun": clock(found.begun),
        "ended_seq": found.ended_seq or None,
        "ended": None if found.ended is None else clock(found.ended),
        "revision": str(found.revision),
        "result": found.result,
        "error": None if error is None else {"type": error.type, "message": error.message},
        "refused_change": found.refused_change,
    }


def question(found: Question) -> Record:
    """Convert an open question."""
    record = fields(found, asked_unix_ms=None, problem=None, dropped_answers=None)
    problem = {"problem": found.problem} if found.problem else {}
    return {**record, "asked": clock(found.asked), "tag": found.tag, **problem}


def run(info: RunInfo) -> Record:
    """Convert a run in a list."""
    names = {"parent": info.parent and info.parent._asdict(), "awaited": [each._asdict() for each in info.awaited]}
    record = fields(info, arguments=None, result=None, error=None, warnings=None, versions=None)
    hold = {"divergence": divergence(info.divergence), "resolve_commands": list(info.resolve_commands)}
    return {**record, **names, **hold}


def divergence(found: Divergence | None) -> Record | None:
    """Convert the reason for a hold."""
    if found is None:
        return None
    return {**fields(found), "arguments": list(found.arguments), "fingerprint": found.fingerprint}


def whole_run(info: RunInfo) -> Record:
    """Convert a run with its arguments, and its result or error."""
    outcome = {"result": info.result, "error": info.error or None, "warnings": list(info.warnings)}
    return {**run(info), "arguments": info.arguments, **outcome, "versions": list(info.versions)}


def schedule(info: ScheduleInfo) -> Record:
    """Convert a schedule."""
    return {**fields(info), "last_run": info.last_run or None} | ({"due": None} if info.is_paused else {})


def _operation(operation: Operation) -> Record:
    made: Record = {"kind": str(operation.kind), "path": operation.path}
    return made if operation.kind is OperationKind.DELETE else {**made, "value": operation.value}


def lease(info: LeaseInfo) -> Record:
    """Convert a lease."""
    return {
        "agent": info.agent,
        "branch": info.branch,
        "epoch": info.epoch,
        "holder": info.holder,
        "ttl_ms": info.ttl_ms,
        "change": None if info.change is None else str(info.change),
        "is_held": info.is_held,
        "since": clock(info.since) if info.change else None,
        "revision": str(info.revision),
    }


def team_checkpoint(cut: TeamCheckpoint) -> Record:
    """Convert a team checkpoint. `members` is empty in a list."""
    return {
        **fields(cut, name="cut"),
        "branch": cut.branch or None,
        "members": [fields(member) for member in cut.members],
        "contexts": sorted(cut.contexts),
    }


def schema(schema: Schema) -> Record:
    """Convert a version of a schema. `document` is null in a list."""
    return {**fields(schema, document_json=None, replayed=None), "document": schema.document}


type Retained = CompactedEvent | PinnedEvent | RetentionEvent


def record(event: Retained) -> dict[str, object]:
    """Convert an event of retention. Its `type` is compacted, pinned or retention."""
    if isinstance(event, RetentionEvent):
        return {"type": "retention", **fields(event), "archive": event.archive or None}
    if isinstance(event, PinnedEvent):
        return {"type": "pinned", **fields(event, name="checkpoint")}
    return {"type": "compacted", **fields(event, state_digest=None)}
