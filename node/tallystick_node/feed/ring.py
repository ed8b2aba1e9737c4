"""Ring buffer with the newest events, shared by all watchers.

It has every event with a position in (`floor`, `head`], without gaps. When it reaches its limit of events or bytes, the
oldest are dropped. An event larger than the limit is not kept. A deleted checkpoint leaves an empty slot, so that no
watch gets it afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tallystick_node.core.checkpoint_deletions import CheckpointDeletedEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.feed.filter import counted_bytes


class EventRing:
    """Events by position: the one at `position` is in slot `position % max_events`."""

    def __init__(self, position: int, max_events: int, max_bytes: int) -> None:
        self._slots: list[Event | None] = [None] * max_events
        self._sizes = [0] * max_events  # of the events in the slots
        self._max_bytes = max_bytes
        self._size_bytes = 0
        self._floor = position
        self._head = position

    @property
    def head(self) -> int:
        """Position of the newest published event."""
        return self._head

    @property
    def floor(self) -> int:
        """Position after which all events are in the ring."""
        return self._floor

    @property
    def size_bytes(self) -> int:
        """Size of the events in the ring."""
        return self._size_bytes

    def extend(self, events: Sequence[Event], position: int) -> bool:
        """Add events up to `position`. If they do not continue the ring without a gap, empty it and return False."""
        if not self._leads_to(events, position):
            self._drop_to(self._head)
            self._floor = self._head = position
            return False
        slots, sizes, count = self._slots, self._sizes, len(self._slots)
        for event in events:
            slot, size_bytes = event.position % count, counted_bytes(event)
            self._size_bytes += size_bytes - sizes[slot]
            slots[slot], sizes[slot] = event, size_bytes
            if type(event) is CheckpointDeletedEvent and event.taken > max(self._floor, event.position - count):
                self._drop(event.taken)
        self._floor, self._head = max(self._floor, position - count), position
        while self._size_bytes > self._max_bytes:
            self._drop_to(self._floor + 1)
        return True

    def clear(self) -> None:
        """Drop all events."""
        self._drop_to(self._head)

    def after(self, cursor: int) -> Iterator[Event]:
        """Yield the events after a cursor that is not before the floor. Stop iterating before the next `extend`."""
        for position in range(cursor + 1, self._head + 1):
            event = self._slots[position % len(self._slots)]
            if event is not None:
                yield event

    def _leads_to(self, events: Sequence[Event], position: int) -> bool:
        if len(events) != position - self._head:
            return False
        return [event.position for event in events] == list(range(self._head + 1, position + 1))

    def _drop_to(self, floor: int) -> None:
        for position in range(self._floor + 1, floor + 1):
            self._drop(position)
        self._floor = floor

    def _drop(self, position: int) -> None:
        slot = position % len(self._slots)
        self._size_bytes -= self._sizes[slot]
        self._slots[slot], self._sizes[slot] = None, 0
