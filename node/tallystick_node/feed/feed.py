"""Deliver committed events to watchers, each event once and in order.

- Subscribers have no queues, only a cursor. They read the newest events from a shared ring in memory, and older ones in
  pages from the database. A slow reader needs no memory, and nothing can overflow.
- A batch's cursor includes events that were checked and did not match, so no event is checked again after a resume.
- A reader that has not caught up yields to other tasks between batches.
- Everything runs on one event loop. Applied events are published before the loop runs other tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from tallystick.errors import Compacted, Invalid, Overloaded, Reason, Unavailable
from tallystick_node.core.access import AccessEvent
from tallystick_node.core.checkpoint_deletions import CheckpointDeletedEvent
from tallystick_node.core.contexts import ContextEvent, WriterIdsEvent
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.payloads import PayloadEvent, PayloadsCollectedEvent
from tallystick_node.core.retention import RetentionEvent
from tallystick_node.core.schemas import SchemaEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.teams import TeamCheckpointDeletedEvent, TeamCheckpointEvent
from tallystick_node.core.workflows.records import WorkflowEvent
from tallystick_node.host import periodic
from tallystick_node.storage.state.events import event_bytes

MARK_AFTER_EVENTS: Final = 10_000
"""Number of events that do not match after which a reader gets its new cursor."""

BATCH_EVENTS: Final = 500
"""Number of events in a batch."""

BATCH_BYTES: Final = 1024 * 1024
"""Size of the events in a batch. A single larger event still gets a batch."""

SCAN_EVENTS: Final = 2000
"""Number of events that are checked before other tasks run."""

_EVENT_OVERHEAD_BYTES: Final = 256  # estimated size of names, hashes and numbers

_NAMESPACE_EVENTS: Final = (ContextEvent, TeamCheckpointEvent, TeamCheckpointDeletedEvent, RetentionEvent, SchemaEvent)
"""Events of no single agent, which only a watch of the entire namespace gets."""

_UNWATCHED_EVENTS: Final = (WriterIdsEvent, PayloadEvent, PayloadsCollectedEvent, AccessEvent, WorkflowEvent)

type _Waiter = asyncio.Future[int]

_SCAN_AGAIN: Final = 0
"""The new events are unknown: the watcher continues at its own cursor."""


class EventFilter(Struct, frozen=True):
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
        if isinstance(event, _NAMESPACE_EVENTS):
            return event.namespace == self.namespace and self.agent is None and self.prefix is None
        if isinstance(event, _UNWATCHED_EVENTS):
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


class EventHistory(Protocol):
    """The committed events of all namespaces in the database."""

    @property
    def position(self) -> int:
        """Position of the newest applied event, or 0."""
        ...

    def events(self, after_position: int, limit: int, max_bytes: int = ...) -> Sequence[Event]:
        """Return events after a position, oldest first. Empty only if there are none."""
        ...

    def newest_gone(self, namespace: str, agent: str | None, prefix: str | None) -> int:
        """Return the position of the newest event that retention removed, or 0.

        Only events of this agent, or of agents with this name prefix, or of the entire namespace count.
        """
        ...

    def may_have_events(
        self, namespace: str, agent: str | None, prefix: str | None, after_position: int, upto: int
    ) -> bool:
        """Return False if none of these events is after a position, up to another. True may mean that it is unknown."""
        ...


class Feed:
    """Publishes committed events to watchers.

    Args:
        history: source of events that are no longer in the ring. The feed starts at its `position`.
        ring_events: number of events kept in memory.
        ring_bytes: size of the events kept in memory.
        replay_limit_events: number of events that a cursor may be behind the newest one. An older cursor can be used if
            no event up to there matches.
        max_subscribers: number of concurrent watches.
        progress_s: seconds after which a watch gets its cursor at the latest.
    """

    def __init__(
        self,
        history: EventHistory,
        *,
        ring_events: int = 10_000,
        ring_bytes: int = 8 * 1024 * 1024,
        replay_limit_events: int = 1_000_000,
        max_subscribers: int = 1000,
        progress_s: float = 5.0,
    ) -> None:
        self._history = history
        self._ring = EventRing(history.position, ring_events, ring_bytes)
        self._replay_limit_events = replay_limit_events
        self._max_subscribers = max_subscribers
        self._progress_s = progress_s
        self._waiters = _WaitingWatchers()
        self._subscribers = 0
        self._closed = False

    @property
    def subscribers(self) -> int:
        """Number of active watches."""
        return self._subscribers

    def publish(self, events: Sequence[Event], position: int) -> None:
        """Publish the events that were applied, and the position of the newest one.

        Events that do not lead from the previous position to this one (because a snapshot was installed) are read from
        the database instead.

        Raises:
            ValueError: the position is lower than the previous one, which is a bug of the caller.
        """
        if position < self._ring.head:
            raise ValueError(f"position {position} was published after {self._ring.head}")
        if self._ring.extend(events, position):
            self._waiters.wake(events)
        else:
            self._waiters.wake_all()

    def drop_events(self) -> None:
        """Drop the events in memory. Watchers that lack some read them from the database, which has no erased ones."""
        self._ring.clear()

    def watch(
        self, wanted: EventFilter, after: int | None = None, report_at: int | None = None
    ) -> AsyncGenerator[Batch]:
        """Yield matching events after a position, or from now on, and a batch as soon as `report_at` is passed.

        Ends only with an error, or when the caller closes it (`contextlib.aclosing`). All errors are raised while
        iterating.

        Raises:
            Compacted: the cursor is too old, or retention removed matching events after it. `metadata["oldest"]` is the
                oldest possible cursor. Also raised later, if the reader falls too far behind.
            Invalid: `INVALID_REQUEST`, the cursor is ahead of the events that this node has applied.
            Overloaded: there are too many watches.
            Unavailable: `STOPPING`, the feed was closed.
        """
        return self._watch(wanted, self._ring.head if after is None else after, report_at)

    def close(self) -> None:
        """End all watches."""
        self._closed = True
        self._waiters.wake_all()

    async def _watch(self, wanted: EventFilter, cursor: int, report_at: int | None) -> AsyncGenerator[Batch]:
        self._check_cursor(cursor)
        self._subscribers += 1
        try:
            now_s = asyncio.get_running_loop().time
            reported, report_s = cursor, now_s() + self._progress_s
            while True:
                cursor = self._resumable_cursor(wanted, cursor)
                events, cursor = self._read_next(wanted, cursor)
                caught_up = cursor >= self._ring.head
                if not caught_up:
                    # A long replay, or a reader that never has to wait, must not block the event loop.
                    await asyncio.sleep(0)
                if report_at is not None and cursor >= report_at:
                    report_at, report_s = None, now_s()
                if events or cursor - reported >= MARK_AFTER_EVENTS or now_s() >= report_s:
                    yield Batch(events, cursor)
                    reported, report_s = cursor, now_s() + self._progress_s
                elif caught_up:
                    cursor = await self._wait(wanted, cursor, report_s)
        finally:
            self._subscribers -= 1

    def _check_cursor(self, cursor: int) -> None:
        if cursor > self._history.position:
            raise Invalid(
                f"the cursor {cursor} is ahead of {self._history.position}, the newest event of this node",
                metadata={"field": "after", "newest": str(self._history.position)},
            )
        if self._subscribers >= self._max_subscribers:
            raise Overloaded(
                f"this node already serves {self._subscribers} watches, the maximum",
                metadata={"limit": str(self._max_subscribers)},
            )

    def _resumable_cursor(self, wanted: EventFilter, cursor: int) -> int:
        """Return the cursor, or the oldest possible one if no event in between matches."""
        if self._closed:
            raise Unavailable("this node is stopping", reason=Reason.STOPPING)
        oldest = self._ring.head - self._replay_limit_events
        if cursor >= oldest:
            return cursor
        self._check_retained(wanted, cursor)
        if self._history.may_have_events(wanted.namespace, wanted.agent, wanted.prefix, cursor, oldest):
            raise Compacted(
                f"the cursor {cursor} is older than {oldest}, the oldest that this node can resume from",
                metadata={"oldest": str(oldest)},
            )
        return oldest

    def _check_retained(self, wanted: EventFilter, cursor: int) -> None:
        gone = self._history.newest_gone(wanted.namespace, wanted.agent, wanted.prefix)
        if cursor < gone:
            raise Compacted(
                f"the cursor {cursor} is older than {gone}: retention removed some events up to there",
                metadata={"oldest": str(gone)},
            )

    def _read_next(self, wanted: EventFilter, cursor: int) -> Batch:
        """Return the next events after the cursor, from the ring or from the database."""
        if cursor >= self._ring.floor:
            return select_events(self._ring.after(cursor), wanted, cursor)
        self._check_retained(wanted, cursor)
        page = self._history.events(cursor, BATCH_EVENTS, BATCH_BYTES)
        if not page:  # the events in between were removed with a deleted agent
            return Batch((), max(cursor, self._history.position))
        return select_events(page, wanted, cursor)

    async def _wait(self, wanted: EventFilter, cursor: int, ends_s: float) -> int:
        """Wait for a matching event until `ends_s`. Return the cursor at which to continue."""
        waiter = self._waiters.add(wanted)
        timer = asyncio.get_running_loop().call_at(ends_s, periodic.Tick(self._time_out), waiter)
        try:
            return max(cursor, await waiter)
        finally:
            timer.cancel()
            self._waiters.remove(wanted, waiter)

    def _time_out(self, waiter: _Waiter) -> None:
        """End a wait at the current head.

        `asyncio.wait_for` would cancel the waiter, and events published before the reader runs again would be missed.
        """
        if not waiter.done():
            waiter.set_result(self._ring.head)


class EventRing:
    """Events by position: the one at `position` is in slot `position % max_events`.

    It has every event with a position in (`floor`, `head`], without gaps. When it reaches its limit of events or bytes,
    the oldest are dropped. An event larger than the limit is not kept. A deleted checkpoint leaves an empty slot, so
    that no watch gets it afterwards.
    """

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


class _WaitingWatchers:
    """Waiters for one agent are indexed by its name, those for a prefix or an entire namespace by the namespace.

    A waiter has seen all events before its wait, so none that matches exists until it is woken. It is woken with the
    cursor at which to continue, or with `_SCAN_AGAIN`.
    """

    def __init__(self) -> None:
        self._by_agent: dict[tuple[str, str], dict[_Waiter, None]] = {}  # dicts keep the order in which they are woken
        self._by_namespace: dict[str, dict[_Waiter, str | None]] = {}

    def add(self, wanted: EventFilter) -> _Waiter:
        """Add a waiter, and return its future."""
        waiter: _Waiter = asyncio.get_running_loop().create_future()
        if wanted.agent is not None:
            self._by_agent.setdefault((wanted.namespace, wanted.agent), {})[waiter] = None
        else:
            self._by_namespace.setdefault(wanted.namespace, {})[waiter] = wanted.prefix
        return waiter

    def remove(self, wanted: EventFilter, waiter: _Waiter) -> None:
        """Remove a waiter, if it was not woken before."""
        if wanted.agent is not None:
            key = (wanted.namespace, wanted.agent)
            waiting = self._by_agent.get(key, {})
            waiting.pop(waiter, None)
            if not waiting:
                self._by_agent.pop(key, None)
        else:
            prefixes = self._by_namespace.get(wanted.namespace, {})
            prefixes.pop(waiter, None)
            if not prefixes:
                self._by_namespace.pop(wanted.namespace, None)

    def wake(self, events: Iterable[Event]) -> None:
        """Wake the waiters that match one of these events, with the position before the first match."""
        if not (self._by_agent or self._by_namespace):
            return
        for event in events:
            if isinstance(event, _NAMESPACE_EVENTS):
                self._wake_namespace(event.namespace, None, event.position)
            elif not isinstance(event, _UNWATCHED_EVENTS):
                namespace, agent = event.target.namespace, event.target.agent
                _wake(self._by_agent.pop((namespace, agent), {}), event.position - 1)
                self._wake_namespace(namespace, agent, event.position)

    def _wake_namespace(self, namespace: str, agent: str | None, position: int) -> None:
        """Wake the waiters for the entire namespace and, for an event of an agent, those with a prefix of its name."""
        prefixes = self._by_namespace.get(namespace)
        if prefixes:
            woken = [waiter for waiter, prefix in prefixes.items() if _wants(prefix, agent)]
            _wake(woken, position - 1)
            for waiter in woken:
                del prefixes[waiter]

    def wake_all(self) -> None:
        """Wake all waiters with `_SCAN_AGAIN`."""
        for waiting in self._by_agent.values():
            _wake(waiting, _SCAN_AGAIN)
        for prefixes in self._by_namespace.values():
            _wake(prefixes, _SCAN_AGAIN)
        self._by_agent.clear()
        self._by_namespace.clear()


def _wants(prefix: str | None, agent: str | None) -> bool:
    return prefix is None or (agent is not None and agent.startswith(prefix))


def _wake(waiters: Iterable[_Waiter], position: int) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(position)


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
