"""Converts stored values to messages of `tallystick.v1`.

Enums of `core` have the same numbers as those of the messages.
"""

from __future__ import annotations

from typing import Final

from tallystick._model.fields import Fields
from tallystick.v1 import common_pb2, context_pb2, lease_pb2, schema_pb2, state_pb2
from tallystick_node.api.headers import revision as revision
from tallystick_node.core.branches import ForkedEvent
from tallystick_node.core.contexts import ContextRecord, VersionRecord
from tallystick_node.core.leases import LeaseChange, LeaseRecord
from tallystick_node.core.logs import CheckpointEvent, MutationEvent
from tallystick_node.core.retention import Anchor
from tallystick_node.core.schemas import Subject, SubjectKind
from tallystick_node.core.types import MAIN, LogRecord, Target


def target(ref: common_pb2.AgentRef) -> Target:
    """Return the log that a reference names."""
    return Target(ref.namespace, ref.agent, ref.branch or MAIN)


def parse_observed(read: bytes) -> common_pb2.Observed | None:
    """Return the message of serialized reads, or None if there are none."""
    return common_pb2.Observed.FromString(read) if read else None


def schema_subject(subject: Subject) -> schema_pb2.SchemaSubject:
    """Return the message of a schema's subject: an event kind or a prefix of agent names."""
    if subject.of is SubjectKind.EVENT:
        return schema_pb2.SchemaSubject(event_kind=subject.name)
    return schema_pb2.SchemaSubject(state_prefix=subject.name)


agent_ref: Final = Fields()(Target, common_pb2.AgentRef, omit=("owner",))
fields: Final = Fields(
    agent=("target", agent_ref),
    revision=("position", revision),
    subject=schema_subject,
    compatibility=int,
    observed=parse_observed,
)
"""Converts values of `core` to messages for clients."""


def lease_change(change: LeaseChange) -> int:
    """Return the kind of change that clients know."""
    return int(LeaseChange.RELEASED if change is LeaseChange.DONE else change)


_mutation: Final = fields(MutationEvent, state_pb2.DecidedMutation, given=("mutation", "raw"), omit=("target",))
checkpoint: Final = fields(CheckpointEvent, state_pb2.CheckpointInfo, omit=("target", "is_pinned"))
forked: Final = fields(ForkedEvent, state_pb2.BranchForked, fork_seq="seq", omit=("target",))
lease: Final = fields(LeaseRecord, lease_pb2.LeaseInfo, change=lease_change, omit=("mark",))
context_info: Final = fields(
    ContextRecord,
    context_pb2.ContextInfo,
    context=("", lambda record: context_pb2.ContextRef(namespace=record.namespace, name=record.name)),
    omit=("namespace", "name", "seal", "changed_unix_ms", "fingerprint"),
)
version_info: Final = fields(
    VersionRecord, context_pb2.VersionInfo, cursor=context_pb2.Cursor.FromString, omit=("guid", "epoch", "digest")
)
_agent: Final = fields(
    LogRecord,
    state_pb2.AgentInfo,
    given=("log_bytes", "lease", "first_seq", "state_version"),
    omit=("number", "state_bytes", "first_key", "next_key", "parent", "fork_seq", "fork_position"),
)


def mutation(decided: MutationEvent, *, raw: bool = False) -> state_pb2.DecidedMutation:
    """Return the message of a mutation.

    Args:
        raw: whether to return the serialized mutation, whose hash the log contains, instead of a message.
    """
    read = None if raw else state_pb2.Mutation.FromString(decided.raw)
    return _mutation(decided, mutation=read, raw=decided.raw if raw else b"")


def agent(
    log: LogRecord, held: LeaseRecord | None = None, anchor: Anchor | None = None, state_version: int = 0
) -> state_pb2.AgentInfo:
    """Return the message of an agent with its lease, oldest mutation and schema version."""
    return _agent(
        log,
        log_bytes=log.log_bytes - (anchor.size_bytes if anchor is not None else 0),
        lease=lease(held) if held is not None else None,
        first_seq=(anchor.point.seq if anchor is not None else 0) + 1,
        state_version=state_version,
    )


def no_lease(named: Target) -> lease_pb2.LeaseInfo:
    """Return the message for a log whose lease was never acquired."""
    return lease_pb2.LeaseInfo(agent=agent_ref(named))
