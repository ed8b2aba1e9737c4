"""Tallystick is a replicated state store for AI agents, with durable execution.

`connect` returns a `Client`, and `Client.agent` returns an `Agent`, which has a JSON state and a log of its changes.
`Agent.run` calls a function so that it can continue after a crash, without repeating the steps that had finished.

Example:
    import asyncio

    import tallystick

    @tallystick.step
    async def draft(text):
        return f"About '{text}': we are on it."  # Ask a model here.

    @tallystick.workflow
    async def support(agent, tickets):
        return [await draft(text) for text in tickets]

    async def main():
        async with tallystick.connect("./agents") as client:
            print(await client.agent("support").run(support, ["Where is my parcel?"]))

    asyncio.run(main())

The client uses asyncio. For code without an event loop, `tallystick.sync.connect` returns a blocking client with the
same methods.

A method with the parameter `timeout_s` is retried at all known nodes until that many seconds have passed, unless its
description gives the parameter another meaning. The default is the `timeout_s` of `connect`, which the calls that start
and manage workflows always use. Reads take `consistency`, whose default also comes from `connect`.

Most writes take `idempotency_key` and `expected_seq`. Writes with the same idempotency key are applied only once, and
the client makes a key if you pass none. With `expected_seq`, a write is refused unless the last mutation of the log has
this sequence number (seq). Pass 0 to require an empty log.

Failures of the store are raised as subclasses of `TallystickError`. The values that calls return are immutable.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

from tallystick import errors as errors
from tallystick._version import __version__ as __version__

# A public name has a line here, for type checkers and editors, and is in `_EXPORTS`. A test compares the two.
if TYPE_CHECKING:
    from tallystick import contexts as contexts
    from tallystick import history as history
    from tallystick import ops as ops
    from tallystick import schemas as schemas
    from tallystick import secrets as secrets
    from tallystick import steps as steps
    from tallystick import sync as sync
    from tallystick._client import Client as Client
    from tallystick._cluster.members import Members as Members
    from tallystick._connect import connect as connect
    from tallystick._connection.tls import TLS as TLS
    from tallystick._current_run import CurrentRun as CurrentRun
    from tallystick._current_run import current_run as current_run
    from tallystick._model.causality import CausalRelation as CausalRelation
    from tallystick._model.causality import ChangedContext as ChangedContext
    from tallystick._model.causality import ChangedLog as ChangedLog
    from tallystick._model.causality import ChangeKind as ChangeKind
    from tallystick._model.causality import Changes as Changes
    from tallystick._model.causality import Comparison as Comparison
    from tallystick._model.causality import Evidence as Evidence
    from tallystick._model.causality import LogPoint as LogPoint
    from tallystick._model.causality import Observed as Observed
    from tallystick._model.causality import ObservedContext as ObservedContext
    from tallystick._model.causality import ObservedLog as ObservedLog
    from tallystick._model.cursor import Cursor as Cursor
    from tallystick._model.divergence import Divergence as Divergence
    from tallystick._model.events import BranchDeletedEvent as BranchDeletedEvent
    from tallystick._model.events import CheckpointDeletedEvent as CheckpointDeletedEvent
    from tallystick._model.events import CheckpointEvent as CheckpointEvent
    from tallystick._model.events import CompactedEvent as CompactedEvent
    from tallystick._model.events import ContextChange as ContextChange
    from tallystick._model.events import ContextEvent as ContextEvent
    from tallystick._model.events import DeletedEvent as DeletedEvent
    from tallystick._model.events import Event as Event
    from tallystick._model.events import ForkedEvent as ForkedEvent
    from tallystick._model.events import LeaseEvent as LeaseEvent
    from tallystick._model.events import MutationEvent as MutationEvent
    from tallystick._model.events import PinnedEvent as PinnedEvent
    from tallystick._model.events import RetentionEvent as RetentionEvent
    from tallystick._model.events import SchemaEvent as SchemaEvent
    from tallystick._model.events import TeamCheckpointDeletedEvent as TeamCheckpointDeletedEvent
    from tallystick._model.events import TeamCheckpointEvent as TeamCheckpointEvent
    from tallystick._model.json import JSON as JSON
    from tallystick._model.json import JSONLike as JSONLike
    from tallystick._model.json import PayloadRef as PayloadRef
    from tallystick._model.json import pointer as pointer
    from tallystick._model.json import split_pointer as split_pointer
    from tallystick._model.limit import Limit as Limit
    from tallystick._model.limit import PermitInfo as PermitInfo
    from tallystick._model.listings import AgentInfo as AgentInfo
    from tallystick._model.listings import BranchInfo as BranchInfo
    from tallystick._model.listings import ContextInfo as ContextInfo
    from tallystick._model.listings import LeaseChange as LeaseChange
    from tallystick._model.listings import LeaseInfo as LeaseInfo
    from tallystick._model.listings import NamedState as NamedState
    from tallystick._model.log import Appended as Appended
    from tallystick._model.log import Checkpoint as Checkpoint
    from tallystick._model.log import Consistency as Consistency
    from tallystick._model.log import DecidedMutation as DecidedMutation
    from tallystick._model.log import MergedBranch as MergedBranch
    from tallystick._model.log import Mutation as Mutation
    from tallystick._model.log import Operation as Operation
    from tallystick._model.log import OperationKind as OperationKind
    from tallystick._model.log import Revision as Revision
    from tallystick._model.log import SeqRange as SeqRange
    from tallystick._model.log import Snapshot as Snapshot
    from tallystick._model.log import StateDigest as StateDigest
    from tallystick._model.names import quote as quote
    from tallystick._model.names import unquote as unquote
    from tallystick._model.overview import Activity as Activity
    from tallystick._model.overview import AgentSummary as AgentSummary
    from tallystick._model.overview import Overview as Overview
    from tallystick._model.overview import StopReason as StopReason
    from tallystick._model.schemas import Schema as Schema
    from tallystick._model.secret import Secret as Secret
    from tallystick._model.status import ContextsStatus as ContextsStatus
    from tallystick._model.status import EndpointStatus as EndpointStatus
    from tallystick._model.status import Member as Member
    from tallystick._model.status import MemberInfo as MemberInfo
    from tallystick._model.status import NodeStatus as NodeStatus
    from tallystick._model.status import RetentionStatus as RetentionStatus
    from tallystick._model.status import Role as Role
    from tallystick.access import Access as Access
    from tallystick.access import AccessRules as AccessRules
    from tallystick.access import Caller as Caller
    from tallystick.agents.agent import Agent as Agent
    from tallystick.agents.append_stream import AppendStream as AppendStream
    from tallystick.agents.append_stream import PendingAppend as PendingAppend
    from tallystick.agents.timeline import Timeline as Timeline
    from tallystick.agents.timeline import TimelineCheckpoint as TimelineCheckpoint
    from tallystick.agents.timeline import TimelineFork as TimelineFork
    from tallystick.agents.timeline import TimelineLease as TimelineLease
    from tallystick.agents.timeline import TimelineSample as TimelineSample
    from tallystick.agents.timeline import TimelineStep as TimelineStep
    from tallystick.agents.timeline import TimelineTurn as TimelineTurn
    from tallystick.contexts.context import Context as Context
    from tallystick.erasure import Erasure as Erasure
    from tallystick.erasure import Leftover as Leftover
    from tallystick.errors import AlreadyExists as AlreadyExists
    from tallystick.errors import Compacted as Compacted
    from tallystick.errors import Conflict as Conflict
    from tallystick.errors import Corrupt as Corrupt
    from tallystick.errors import Denied as Denied
    from tallystick.errors import Invalid as Invalid
    from tallystick.errors import NoLeader as NoLeader
    from tallystick.errors import NotFound as NotFound
    from tallystick.errors import Overloaded as Overloaded
    from tallystick.errors import QuotaExceeded as QuotaExceeded
    from tallystick.errors import Reason as Reason
    from tallystick.errors import Refused as Refused
    from tallystick.errors import StaleOwner as StaleOwner
    from tallystick.errors import TallystickError as TallystickError
    from tallystick.errors import Unavailable as Unavailable
    from tallystick.errors import Undecided as Undecided
    from tallystick.history.apply_merge import MergeResult as MergeResult
    from tallystick.history.history import History as History
    from tallystick.leases.lease import Lease as Lease
    from tallystick.payloads.payloads import Payloads as Payloads
    from tallystick.payloads.values import PayloadInfo as PayloadInfo
    from tallystick.payloads.values import PayloadProgress as PayloadProgress
    from tallystick.retention import CompactedLog as CompactedLog
    from tallystick.retention import RetainedLog as RetainedLog
    from tallystick.retention import Retention as Retention
    from tallystick.retention import RetentionHeld as RetentionHeld
    from tallystick.retention import RetentionHold as RetentionHold
    from tallystick.retention import RetentionInfo as RetentionInfo
    from tallystick.retention import RetentionPlan as RetentionPlan
    from tallystick.retention import RetentionPolicy as RetentionPolicy
    from tallystick.runs.errors.http_errors import is_transient as is_transient
    from tallystick.runs.pause import Pause as Pause
    from tallystick.runs.questions import Question as Question
    from tallystick.runs.retry import GiveUp as GiveUp
    from tallystick.runs.step_decorator import model_call as model_call
    from tallystick.runs.step_decorator import step as step
    from tallystick.runs.step_values import Happened as Happened
    from tallystick.runs.step_values import Step as Step
    from tallystick.runs.step_values import StepStatus as StepStatus
    from tallystick.runs.steps import Steps as Steps
    from tallystick.runs.turn import Turn as Turn
    from tallystick.schemas.registry import Schemas as Schemas
    from tallystick.teams.team import Team as Team
    from tallystick.teams.transaction import TeamTransaction as TeamTransaction
    from tallystick.teams.values import TeamCheckpoint as TeamCheckpoint
    from tallystick.teams.values import TeamState as TeamState
    from tallystick.teams.values import Transacted as Transacted
    from tallystick.workflows.decorator import Workflow as Workflow
    from tallystick.workflows.decorator import workflow as workflow
    from tallystick.workflows.emit import emit as emit
    from tallystick.workflows.emit import usage as usage
    from tallystick.workflows.handle import RunHandle as RunHandle
    from tallystick.workflows.run_calls import RunCall as RunCall
    from tallystick.workflows.run_claims import RunClaim as RunClaim
    from tallystick.workflows.tagging import workflow_named as workflow_named
    from tallystick.workflows.values import Cancelled as Cancelled
    from tallystick.workflows.values import OutputEvent as OutputEvent
    from tallystick.workflows.values import RunCancelled as RunCancelled
    from tallystick.workflows.values import RunCheck as RunCheck
    from tallystick.workflows.values import RunInfo as RunInfo
    from tallystick.workflows.values import RunName as RunName
    from tallystick.workflows.values import RunStatus as RunStatus
    from tallystick.workflows.values import ScheduleInfo as ScheduleInfo
    from tallystick.workflows.values import StepEnded as StepEnded
    from tallystick.workflows.values import Suspended as Suspended
    from tallystick.workflows.values import TrialStopped as TrialStopped
    from tallystick.workflows.values import WorkerInfo as WorkerInfo
    from tallystick.workflows.values import WorkersLost as WorkersLost
    from tallystick.workflows.worker import Worker as Worker

# Each is imported on first use, so that programs that need only the errors, such as the node, do not load gRPC.
_SUBMODULES: Final = frozenset({"contexts", "history", "ops", "schemas", "secrets", "steps", "sync"})
_EXPORTS: Final = (
    ("tallystick._client", "Client"),
    ("tallystick._cluster.members", "Members"),
    ("tallystick._connect", "connect"),
    ("tallystick._model.divergence", "Divergence"),
    ("tallystick._model.causality", "CausalRelation ChangedContext ChangedLog ChangeKind Changes Comparison Evidence"),
    ("tallystick._model.causality", "LogPoint Observed ObservedContext ObservedLog"),
    ("tallystick._model.cursor", "Cursor"),
    ("tallystick._model.events", "BranchDeletedEvent CheckpointDeletedEvent CheckpointEvent CompactedEvent"),
    ("tallystick._model.events", "ContextChange ContextEvent DeletedEvent Event ForkedEvent LeaseEvent MutationEvent"),
    ("tallystick._model.events", "PinnedEvent RetentionEvent SchemaEvent TeamCheckpointDeletedEvent"),
    ("tallystick._model.events", "TeamCheckpointEvent"),
    ("tallystick._model.json", "JSON JSONLike PayloadRef pointer split_pointer"),
    ("tallystick._model.limit", "Limit PermitInfo"),
    ("tallystick._model.listings", "AgentInfo BranchInfo ContextInfo LeaseChange LeaseInfo NamedState"),
    ("tallystick._model.log", "Appended Checkpoint Consistency DecidedMutation MergedBranch Mutation Operation"),
    ("tallystick._model.log", "OperationKind Revision SeqRange Snapshot StateDigest"),
    ("tallystick._model.names", "quote unquote"),
    ("tallystick._model.overview", "Activity AgentSummary Overview StopReason"),
    ("tallystick._model.schemas", "Schema"),
    ("tallystick._model.secret", "Secret"),
    ("tallystick._model.status", "ContextsStatus EndpointStatus Member MemberInfo NodeStatus RetentionStatus Role"),
    ("tallystick._connection.tls", "TLS"),
    ("tallystick.access", "Access AccessRules Caller"),
    ("tallystick.agents.agent", "Agent"),
    ("tallystick.agents.append_stream", "AppendStream PendingAppend"),
    ("tallystick.agents.timeline", "Timeline TimelineCheckpoint TimelineFork TimelineLease TimelineSample"),
    ("tallystick.agents.timeline", "TimelineStep TimelineTurn"),
    ("tallystick.contexts.context", "Context"),
    ("tallystick.erasure", "Erasure Leftover"),
    ("tallystick.errors", "AlreadyExists Compacted Conflict Corrupt Denied Invalid NoLeader NotFound Overloaded"),
    ("tallystick.errors", "QuotaExceeded Reason Refused StaleOwner TallystickError Unavailable Undecided"),
    ("tallystick.history.apply_merge", "MergeResult"),
    ("tallystick.history.history", "History"),
    ("tallystick.leases.lease", "Lease"),
    ("tallystick.payloads.payloads", "Payloads"),
    ("tallystick.payloads.values", "PayloadInfo PayloadProgress"),
    ("tallystick.retention", "CompactedLog RetainedLog Retention RetentionHeld RetentionHold RetentionInfo"),
    ("tallystick.retention", "RetentionPlan RetentionPolicy"),
    ("tallystick.runs.step_decorator", "model_call step"),
    ("tallystick.runs.pause", "Pause"),
    ("tallystick.runs.questions", "Question"),
    ("tallystick.runs.errors.http_errors", "is_transient"),
    ("tallystick.runs.retry", "GiveUp"),
    ("tallystick.schemas.registry", "Schemas"),
    ("tallystick.runs.steps", "Steps"),
    ("tallystick.runs.turn", "Turn"),
    ("tallystick.runs.step_values", "Happened Step StepStatus"),
    ("tallystick.teams.team", "Team"),
    ("tallystick.teams.transaction", "TeamTransaction"),
    ("tallystick.teams.values", "TeamCheckpoint TeamState Transacted"),
    ("tallystick.workflows.decorator", "Workflow workflow"),
    ("tallystick._current_run", "CurrentRun current_run"),
    ("tallystick.workflows.emit", "emit usage"),
    ("tallystick.workflows.handle", "RunHandle"),
    ("tallystick.workflows.run_calls", "RunCall"),
    ("tallystick.workflows.run_claims", "RunClaim"),
    ("tallystick.workflows.tagging", "workflow_named"),
    ("tallystick.workflows.values", "Cancelled OutputEvent RunCancelled RunCheck RunInfo RunName RunStatus"),
    ("tallystick.workflows.values", "ScheduleInfo StepEnded Suspended TrialStopped WorkerInfo WorkersLost"),
    ("tallystick.workflows.worker", "Worker"),
)
_HOMES: Final = {name: module for module, names in _EXPORTS for name in names.split()}

if not TYPE_CHECKING:  # Type checkers cannot compute this list, and use the imports above instead.
    __all__ = sorted([*_HOMES, *_SUBMODULES, "__version__"])


def __getattr__(name: str) -> object:
    if name in _SUBMODULES:
        return importlib.import_module(f"tallystick.{name}")
    if name not in _HOMES:
        raise AttributeError(f"module 'tallystick' has no attribute {name!r}")
    value: object = getattr(importlib.import_module(_HOMES[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    """Return all names, also of what was not used yet and is not loaded."""
    return sorted({*globals(), *_HOMES, *_SUBMODULES})
