"""Converts committed events to messages for watches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from tallystick._model.fields import Converter
from tallystick.v1 import lease_pb2, retention_pb2, schema_pb2, state_pb2
from tallystick_node.api import messages
from tallystick_node.api.headers import revision
from tallystick_node.api.messages import agent_ref, fields, lease_change
from tallystick_node.api.retention import policy
from tallystick_node.core.branches import BranchDeletedEvent, ForkedEvent
from tallystick_node.core.checkpoint_deletions import CheckpointDeletedEvent
from tallystick_node.core.contexts import ContextEvent
from tallystick_node.core.leases import LeaseEvent
from tallystick_node.core.logs import CheckpointEvent, DeletedEvent, MutationEvent
from tallystick_node.core.retention import CompactedEvent, PinnedEvent, RetentionEvent
from tallystick_node.core.schemas import SchemaEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.teams import TeamCheckpointDeletedEvent, TeamCheckpointEvent

_EVENTS: Final[Mapping[type[Event], tuple[str, Converter[Any, Any]]]] = {
    CheckpointEvent: ("checkpoint", messages.checkpoint),
    DeletedEvent: ("deleted", fields(DeletedEvent, state_pb2.AgentDeleted, last_seq="seq", omit=("target",))),
    ForkedEvent: ("forked", messages.forked),
    BranchDeletedEvent: (
        "branch_deleted",
        fields(BranchDeletedEvent, state_pb2.BranchDeleted, last_seq="seq", omit=("target",)),
    ),
    LeaseEvent: ("lease", fields(LeaseEvent, lease_pb2.LeaseDecided, change=lease_change, omit=("target",))),
    ContextEvent: ("context", fields(ContextEvent, state_pb2.ContextDecided, omit=("hash",))),
    SchemaEvent: ("schema_registered", fields(SchemaEvent, schema_pb2.SchemaRegistered)),
    TeamCheckpointEvent: ("team_checkpoint", fields(TeamCheckpointEvent, state_pb2.TeamCheckpointTaken)),
    TeamCheckpointDeletedEvent: (
        "team_checkpoint_deleted",
        fields(TeamCheckpointDeletedEvent, state_pb2.TeamCheckpointDeleted, taken=revision),
    ),
    CompactedEvent: (
        "compacted",
        fields(CompactedEvent, retention_pb2.LogCompacted, anchor_seq="seq", omit=("target",)),
    ),
    PinnedEvent: ("checkpoint_pinned", fields(PinnedEvent, retention_pb2.CheckpointPinned, omit=("target",))),
    CheckpointDeletedEvent: (
        "checkpoint_deleted",
        fields(CheckpointDeletedEvent, retention_pb2.CheckpointDeleted, taken=revision, omit=("target",)),
    ),
    RetentionEvent: ("retention_set", fields(RetentionEvent, retention_pb2.RetentionSet, policy=policy)),
}
"""The field of `WatchEvent` for each event, and its converter. No filter wants the events that are missing here."""


def event_messages(decided: Iterable[Event]) -> list[state_pb2.WatchEvent]:
    """Return the messages of events."""
    return [_event(each) for each in decided]


def _event(decided: Event) -> state_pb2.WatchEvent:
    if isinstance(decided, MutationEvent):
        return state_pb2.WatchEvent(agent=agent_ref(decided.target), mutation=messages.mutation(decided))
    field, convert = _EVENTS[type(decided)]
    target = getattr(decided, "target", None)
    agent = agent_ref(target) if target is not None else None
    return state_pb2.WatchEvent(agent=agent, **{field: convert(decided)})
