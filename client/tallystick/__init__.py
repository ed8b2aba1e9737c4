"""Tallystick: a replicated state store for AI agents.

Example:
    import tallystick
    from tallystick import ops

    async with tallystick.connect("127.0.0.1:7420,127.0.0.1:7430,127.0.0.1:7440", namespace="demo") as client:
        agent = client.agent("migrator")
        snap = await agent.rehydrate()
        await agent.append(ops.set("/next_batch", 2), ops.append("/done", 1), cause="tool:copy#17")
        await agent.checkpoint("batch-1", metadata={"step": 1})
        async for event in client.watch(agent="migrator", after=snap.revision):
            ...

`tallystick.sync.connect` returns a blocking client with the same methods. `tallystick.errors` has the exceptions.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

from tallystick._moved_modules import add_moved_modules
from tallystick._version import __version__
from tallystick.errors import (
    AlreadyExists,
    Compacted,
    Conflict,
    Corrupt,
    Denied,
    Invalid,
    NoLeader,
    NotFound,
    Overloaded,
    QuotaExceeded,
    Reason,
    Refused,
    StaleOwner,
    TallystickError,
    Unavailable,
    Undecided,
)

if TYPE_CHECKING:
    from tallystick import contexts, history, ops, schemas, secrets, steps, sync
    from tallystick._client import Client, connect
    from tallystick._cluster.members import Members
    from tallystick._model.causality import (
        CausalRelation,
        ChangedContext,
        ChangedLog,
        ChangeKind,
        Changes,
        Comparison,
        Evidence,
        LogPoint,
        Observed,
        ObservedContext,
        ObservedLog,
    )
    from tallystick._model.cursor import Cursor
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
    from tallystick._model.json import JSON, JSONLike, PayloadRef, pointer, split_pointer
    from tallystick._model.listings import AgentInfo, BranchInfo, ContextInfo, LeaseChange, LeaseInfo, NamedState
    from tallystick._model.log import (
        Appended,
        Checkpoint,
        Consistency,
        DecidedMutation,
        MergedBranch,
        Mutation,
        Operation,
        OperationKind,
        Revision,
        SeqRange,
        Snapshot,
        StateDigest,
    )
    from tallystick._model.names import quote, unquote
    from tallystick._model.overview import Activity, AgentSummary, Overview, StopReason
    from tallystick._model.schemas import Schema
    from tallystick._model.secret import Secret
    from tallystick._model.status import (
        ContextsStatus,
        EndpointStatus,
        Member,
        MemberInfo,
        NodeStatus,
        RetentionStatus,
        Role,
    )
    from tallystick._rpc.tls import TLS
    from tallystick.access import Access, AccessRules, Caller
    from tallystick.agents.agent import Agent
    from tallystick.agents.append_stream import AppendStream, PendingAppend
    from tallystick.agents.supervisor import Supervisor, supervise
    from tallystick.agents.timeline import (
        Timeline,
        TimelineCheckpoint,
        TimelineFork,
        TimelineLease,
        TimelineSample,
        TimelineStep,
        TimelineTurn,
    )
    from tallystick.contexts.context import Context
    from tallystick.erasure import Erasure, Leftover
    from tallystick.history.apply_merge import MergeResult
    from tallystick.history.history import History
    from tallystick.leases.lease import Lease
    from tallystick.payloads.payloads import Payloads
    from tallystick.payloads.values import PayloadInfo, PayloadProgress
    from tallystick.retention import (
        CompactedLog,
        RetainedLog,
        Retention,
        RetentionHeld,
        RetentionHold,
        RetentionInfo,
        RetentionPlan,
        RetentionPolicy,
    )
    from tallystick.runs.decorator import step
    from tallystick.runs.pause import Pause
    from tallystick.runs.question import Question
    from tallystick.runs.retry import GiveUp
    from tallystick.schemas.registry import Schemas
    from tallystick.steps.steps import Steps
    from tallystick.steps.turn import Turn
    from tallystick.steps.values import Happened, Step, StepStatus
    from tallystick.teams.team import Team
    from tallystick.teams.transaction import TeamTransaction
    from tallystick.teams.values import TeamCheckpoint, TeamState, Transacted

# Imported on first use, so that programs that need only the errors, such as the node, do not load gRPC.
_SUBMODULES: Final = frozenset({"contexts", "history", "ops", "schemas", "secrets", "steps", "sync"})
_NAMES: Final = {
    "_client": ("Client", "connect"),
    "_cluster.members": ("Members",),
    "access": ("Access", "AccessRules", "Caller"),
    "_model.cursor": ("Cursor",),
    "_model.events": (
        "BranchDeletedEvent",
        "CheckpointDeletedEvent",
        "CheckpointEvent",
        "CompactedEvent",
        "ContextChange",
        "ContextEvent",
        "DeletedEvent",
        "Event",
        "ForkedEvent",
        "LeaseEvent",
        "MutationEvent",
        "PinnedEvent",
        "RetentionEvent",
        "SchemaEvent",
        "TeamCheckpointDeletedEvent",
        "TeamCheckpointEvent",
    ),
    "_model.json": ("JSON", "JSONLike", "PayloadRef", "pointer", "split_pointer"),
    "_model.names": ("quote", "unquote"),
    "_model.listings": ("AgentInfo", "BranchInfo", "ContextInfo", "LeaseChange", "LeaseInfo", "NamedState"),
    "_model.overview": ("Activity", "AgentSummary", "Overview", "StopReason"),
    "agents.timeline": (
        "Timeline",
        "TimelineCheckpoint",
        "TimelineFork",
        "TimelineLease",
        "TimelineSample",
        "TimelineStep",
        "TimelineTurn",
    ),
    "_model.log": (
        "Appended",
        "Checkpoint",
        "Consistency",
        "DecidedMutation",
        "MergedBranch",
        "Mutation",
        "Operation",
        "OperationKind",
        "Revision",
        "SeqRange",
        "Snapshot",
        "StateDigest",
    ),
    "_model.causality": (
        "CausalRelation",
        "ChangedContext",
        "ChangedLog",
        "ChangeKind",
        "Changes",
        "Comparison",
        "Evidence",
        "LogPoint",
        "Observed",
        "ObservedContext",
        "ObservedLog",
    ),
    "_model.schemas": ("Schema",),
    "_model.secret": ("Secret",),
    "_model.status": (
        "ContextsStatus",
        "EndpointStatus",
        "Member",
        "MemberInfo",
        "NodeStatus",
        "RetentionStatus",
        "Role",
    ),
    "_rpc.tls": ("TLS",),
    "agents.agent": ("Agent",),
    "agents.append_stream": ("AppendStream", "PendingAppend"),
    "agents.supervisor": ("Supervisor", "supervise"),
    "contexts.context": ("Context",),
    "history.apply_merge": ("MergeResult",),
    "history.history": ("History",),
    "leases.lease": ("Lease",),
    "payloads.payloads": ("Payloads",),
    "payloads.values": ("PayloadInfo", "PayloadProgress"),
    "erasure": ("Erasure", "Leftover"),
    "retention": (
        "CompactedLog",
        "RetainedLog",
        "Retention",
        "RetentionHeld",
        "RetentionHold",
        "RetentionInfo",
        "RetentionPlan",
        "RetentionPolicy",
    ),
    "runs.decorator": ("step",),
    "runs.retry": ("GiveUp",),
    "runs.pause": ("Pause",),
    "runs.question": ("Question",),
    "schemas.registry": ("Schemas",),
    "steps.steps": ("Steps",),
    "steps.turn": ("Turn",),
    "steps.values": ("Happened", "Step", "StepStatus"),
    "teams.team": ("Team",),
    "teams.transaction": ("TeamTransaction",),
    "teams.values": ("TeamCheckpoint", "TeamState", "Transacted"),
}
_HOMES: Final = {name: module for module, names in _NAMES.items() for name in names}

add_moved_modules()


def __getattr__(name: str) -> object:
    if name in _SUBMODULES:
        return importlib.import_module(f"tallystick.{name}")
    if name not in _HOMES:
        raise AttributeError(f"module 'tallystick' has no attribute {name!r}")
    value: object = getattr(importlib.import_module(f"tallystick.{_HOMES[name]}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    """Return all names, also of what was not used yet and is not loaded."""
    return sorted({*globals(), *__all__, *_SUBMODULES})


__all__ = [
    "JSON",
    "TLS",
    "Access",
    "AccessRules",
    "Activity",
    "Agent",
    "AgentInfo",
    "AgentSummary",
    "AlreadyExists",
    "AppendStream",
    "Appended",
    "BranchDeletedEvent",
    "BranchInfo",
    "Caller",
    "CausalRelation",
    "ChangeKind",
    "ChangedContext",
    "ChangedLog",
    "Changes",
    "Checkpoint",
    "CheckpointDeletedEvent",
    "CheckpointEvent",
    "Client",
    "Compacted",
    "CompactedEvent",
    "CompactedLog",
    "Comparison",
    "Conflict",
    "Consistency",
    "Context",
    "ContextChange",
    "ContextEvent",
    "ContextInfo",
    "ContextsStatus",
    "Corrupt",
    "Cursor",
    "DecidedMutation",
    "DeletedEvent",
    "Denied",
    "EndpointStatus",
    "Erasure",
    "Event",
    "Evidence",
    "ForkedEvent",
    "GiveUp",
    "Happened",
    "History",
    "Invalid",
    "JSONLike",
    "Lease",
    "LeaseChange",
    "LeaseEvent",
    "LeaseInfo",
    "Leftover",
    "LogPoint",
    "Member",
    "MemberInfo",
    "Members",
    "MergeResult",
    "MergedBranch",
    "Mutation",
    "MutationEvent",
    "NamedState",
    "NoLeader",
    "NodeStatus",
    "NotFound",
    "Observed",
    "ObservedContext",
    "ObservedLog",
    "Operation",
    "OperationKind",
    "Overloaded",
    "Overview",
    "Pause",
    "PayloadInfo",
    "PayloadProgress",
    "PayloadRef",
    "Payloads",
    "PendingAppend",
    "PinnedEvent",
    "Question",
    "QuotaExceeded",
    "Reason",
    "Refused",
    "RetainedLog",
    "Retention",
    "RetentionEvent",
    "RetentionHeld",
    "RetentionHold",
    "RetentionInfo",
    "RetentionPlan",
    "RetentionPolicy",
    "RetentionStatus",
    "Revision",
    "Role",
    "Schema",
    "SchemaEvent",
    "Schemas",
    "Secret",
    "SeqRange",
    "Snapshot",
    "StaleOwner",
    "StateDigest",
    "Step",
    "StepStatus",
    "Steps",
    "StopReason",
    "Supervisor",
    "TallystickError",
    "Team",
    "TeamCheckpoint",
    "TeamCheckpointDeletedEvent",
    "TeamCheckpointEvent",
    "TeamState",
    "TeamTransaction",
    "Timeline",
    "TimelineCheckpoint",
    "TimelineFork",
    "TimelineLease",
    "TimelineSample",
    "TimelineStep",
    "TimelineTurn",
    "Transacted",
    "Turn",
    "Unavailable",
    "Undecided",
    "__version__",
    "connect",
    "contexts",
    "history",
    "ops",
    "pointer",
    "quote",
    "schemas",
    "secrets",
    "split_pointer",
    "step",
    "steps",
    "supervise",
    "sync",
    "unquote",
]
