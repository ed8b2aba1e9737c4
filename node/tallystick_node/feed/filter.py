"""Filters for watches, and batches of events."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from tallystick.errors import Invalid
from tallystick_node.core.access import AccessEvent
from tallystick_node.core.contexts import ContextEvent, WriterIdsEvent
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.payloads import PayloadEvent, PayloadsCollectedEvent
from tallystick_node.core.retention import RetentionEvent
from tallystick_node.core.schemas import SchemaEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.teams import TeamCheckpointDeletedEvent, TeamCheckpointEvent
from tallystick_node.storage.state.events import event_bytes

BATCH_EVENTS: Final = 500
"""Number of events in a batch."""

BATCH_BYTES: Final = 1024 * 1024
"""Size of the events in a batch. A single larger event still gets a batch."""

SCAN_EVENTS: Final = 2000
"""Number of events that are checked before other tasks run."""

_EVENT_OVERHEAD_BYTES: Final = 256  # estimated size of names, hashes and numbers


@dataclass(frozen=True, slots=True)
class EventFilter:
    """Selects the events of one agent, of agents with a name prefix, or of an entire namespace.

    Attributes:
        visible: is asked for each batch, and returns a further test of the events that match, or None.

    Raises:
        Invalid: agent and prefix are both given.
    """

    namespace: str
    agent: str | None = None
    prefix: str | None = None
    visible: Callable[[], Callable[[Event], bool] | None] | None = None

    def __post_init__(self) -> None:
        if self.agent is not None and self.prefix is not None:
            raise Invalid("give either an agent or a prefix", metadata={"field": "prefix"})

    def matches(self, event: Event) -> bool:
        """Return whether the filter selects this event.

        Events of contexts, teams, schemas and retention match only without agent and prefix. Events of writer ids and
        payloads never match.
        """
        if isinstance(
            event, (ContextEvent, TeamCheckpointEvent, TeamCheckpointDeletedEvent, RetentionEvent, SchemaEvent)
        ):
            return event.namespace == self.namespace and self.agent is None and self.prefix is None
        if isinstance(event, (WriterIdsEvent, PayloadEvent, PayloadsCollectedEvent, AccessEvent)):
            return False
        target = event.target
        if target.namespace != self.namespace:
            return False
        if self.agent is not None:
            return target.agent == self.agent
        return self.prefix is None or target.agent.startswith(self.prefix)


class Batch(NamedTuple):
    """Events in order, and the cursor after which to resume. A batch without events only advances the cursor."""

    events: tuple[Event, ...]
    cursor: int


def counted_bytes(event: Event) -> int:
    """Return the size of an event as it counts for limits."""
    return (len(event.raw) if type(event) is MutationEvent else event_bytes(event)) + _EVENT_OVERHEAD_BYTES


def select_events(events: Iterable[Event], wanted: EventFilter, cursor: int) -> Batch:
    """Return the matching events among the first of these, with the cursor after the last checked one."""
    taken: list[Event] = []
    left_bytes = BATCH_BYTES
    is_visible = None if wanted.visible is None else wanted.visible()
    for looked_at, event in enumerate(events):
        if looked_at >= SCAN_EVENTS:
            break
        if wanted.matches(event) and (is_visible is None or is_visible(event)):
            left_bytes -= counted_bytes(event)
            if taken and (left_bytes < 0 or len(taken) >= BATCH_EVENTS):
                break
            taken.append(event)
        cursor = event.position
    return Batch(tuple(taken), cursor)
