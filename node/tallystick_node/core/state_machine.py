"""The state machine: `apply` runs one command on the tables and returns its result and events.

- Every replica gets the same result. Time, ids and keys are part of the command.
- A refused command changes nothing. Its `Refusal` is a value, not an exception.
- A known idempotency key is found before any other check but that of `Checked`, so a retry succeeds even if the log
  has changed. A refused request does not use up its key.
- Any exception other than `Refused` means a bug or damaged data, and stops the node.
- Refusals, retries, renewals of leases and commands that change nothing have no events.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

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
    payloads,
    retention,
    schemas,
    steps,
    teams,
    transactions,
)
from tallystick_node.core.access import AccessEvent, AccessResult, Checked, OlderRules, SetAccess
from tallystick_node.core.agent_deletions import AgentsDeleteResult, DeleteAgents
from tallystick_node.core.branches import (
    BranchCommand,
    BranchDeletedEvent,
    DeleteBranch,
    Fork,
    ForkedEvent,
    ForkResult,
    ForkTeam,
)
from tallystick_node.core.checkpoint_deletions import CheckpointDeletedEvent, CheckpointsDeleteResult, DeleteCheckpoints
from tallystick_node.core.contexts import (
    AllocateWriters,
    ContextDeleteResult,
    ContextEvent,
    ContextResult,
    CreateContext,
    DeleteContext,
    ExtendContextSchema,
    SaveVersion,
    SealContext,
    StartEpoch,
    VersionResult,
    WriterIdsEvent,
    WriterIdsResult,
)
from tallystick_node.core.copies import CopyAgent, CopyResult
from tallystick_node.core.erasures import EraseAgent, EraseResult
from tallystick_node.core.leases import (
    AcquireLease,
    ExpireLease,
    LeaseCommand,
    LeaseEvent,
    LeaseResult,
    ReleaseLease,
    RenewLease,
)
from tallystick_node.core.logs import (
    Append,
    AppendResult,
    Checkpoint,
    CheckpointEvent,
    CheckpointResult,
    DeleteAgent,
    DeletedEvent,
    DeleteResult,
    MutationEvent,
    _append,
    _checkpoint,
    _delete_agent,
)
from tallystick_node.core.payloads import (
    AnyPayloadEvent,
    CollectPayloads,
    PayloadCommand,
    PayloadOutcome,
    PutChunks,
    PutPayload,
)
from tallystick_node.core.retention import (
    CompactedEvent,
    CompactLog,
    PinCheckpoint,
    PinnedEvent,
    RetentionCommand,
    RetentionEvent,
    RetentionOutcome,
    SetRetention,
)
from tallystick_node.core.schemas import RegisterSchema, SchemaEvent, SchemaResult
from tallystick_node.core.steps import BeginStep, BeginTurn, EndStep, EndTurn, StepCommand, StepResult, TurnResult
from tallystick_node.core.teams import (
    DeleteTeamCheckpoint,
    TakeTeamCheckpoint,
    TeamCheckpointDeletedEvent,
    TeamCheckpointDeleteResult,
    TeamCheckpointEvent,
    TeamCheckpointResult,
    TeamCommand,
)
from tallystick_node.core.transactions import Transact, TransactionResult
from tallystick_node.core.types import Applied, Refusal

if TYPE_CHECKING:
    from tallystick_node.core.tables import Tables


AgentCommand: TypeAlias = Append | Checkpoint | DeleteAgent
"""Commands on one agent's log. A retry is recognized by its idempotency key."""

ContextCommand: TypeAlias = (
    CreateContext | DeleteContext | AllocateWriters | SealContext | StartEpoch | SaveVersion | ExtendContextSchema
)
"""Commands on shared contexts. A retry is recognized by its content; `AllocateWriters` assigns new ids each time."""

ReceiptCommand: TypeAlias = DeleteAgents | DeleteCheckpoints | CopyAgent
"""Commands since version 3. A retry is recognized by its receipt (`receipts.py`)."""

Unchecked: TypeAlias = (
    AgentCommand
    | ReceiptCommand
    | LeaseCommand
    | StepCommand
    | ContextCommand
    | BranchCommand
    | TeamCommand
    | PayloadCommand
    | RetentionCommand
    | RegisterSchema
    | SetAccess
    | EraseAgent
)
"""A command without the position of the access rules."""

Command: TypeAlias = Unchecked | Checked


AgentEvent: TypeAlias = (
    MutationEvent
    | CheckpointEvent
    | DeletedEvent
    | ForkedEvent
    | BranchDeletedEvent
    | CompactedEvent
    | PinnedEvent
    | CheckpointDeletedEvent
)
"""Events that belong to a log."""

PlainEvent: TypeAlias = (
    LeaseEvent
    | ContextEvent
    | WriterIdsEvent
    | TeamCheckpointEvent
    | TeamCheckpointDeletedEvent
    | AnyPayloadEvent
    | RetentionEvent
    | SchemaEvent
    | AccessEvent
)
"""Events that belong to no log."""

Event: TypeAlias = AgentEvent | PlainEvent


Outcome: TypeAlias = (
    AppendResult
    | CheckpointResult
    | DeleteResult
    | AgentsDeleteResult
    | CheckpointsDeleteResult
    | CopyResult
    | ForkResult
    | TransactionResult
    | TeamCheckpointResult
    | TeamCheckpointDeleteResult
    | LeaseResult
    | StepResult
    | TurnResult
    | ContextResult
    | ContextDeleteResult
    | WriterIdsResult
    | VersionResult
    | PayloadOutcome
    | RetentionOutcome
    | SchemaResult
    | AccessResult
    | EraseResult
    | OlderRules
    | Refusal
)


def apply(tables: Tables, command: Command) -> Applied:
    """Apply one command and return its result and events."""
    if isinstance(command, Checked):
        if access.is_outdated(tables, command):
            return Applied(OlderRules(tables.access.position))
        return _decide(tables, command.command)
    return _decide(tables, command)


def _decide(tables: Tables, command: Unchecked) -> Applied:
    try:
        match command:
            case Append():
                return _append(tables, command)
            case Checkpoint():
                return _checkpoint(tables, command)
            case DeleteAgent():
                return _delete_agent(tables, command)
            case AcquireLease() | RenewLease() | ReleaseLease() | ExpireLease():
                return leases.decide(tables, command)
            case BeginStep() | EndStep() | BeginTurn() | EndTurn():
                return steps.decide(tables, command)
            case Fork() | ForkTeam() | DeleteBranch():
                return branches.decide(tables, command)
            case Transact():
                return transactions.decide(tables, command)
            case TakeTeamCheckpoint() | DeleteTeamCheckpoint():
                return teams.decide(tables, command)
            case PutChunks() | PutPayload() | CollectPayloads():
                return payloads.decide(tables, command)
            case SetRetention() | CompactLog() | PinCheckpoint():
                return retention.decide(tables, command)
            case DeleteAgents():
                return agent_deletions.decide(tables, command)
            case DeleteCheckpoints():
                return checkpoint_deletions.decide(tables, command)
            case CopyAgent():
                return copies.decide(tables, command)
            case RegisterSchema():
                return schemas.decide(tables, command)
            case SetAccess():
                return access.decide(tables, command)
            case EraseAgent():
                return erasures.decide(tables, command)
            case _:
                return contexts.decide(tables, command)
    except Refused as refused:
        return Applied(Refusal(refused.reason, refused.message, refused.metadata))
